"""A data set of conversations about sums."""

import json


def write_conversations(path, count=600):
    """Write short sums as questions and answers; returns `path`."""
    with path.open("w") as file:
        for number in range(count):
            question = {"role": "user", "content": f"What is {number} plus {number % 7}?"}
            answer = {"role": "assistant", "content": f"It is {number + number % 7}."}
            print(json.dumps({"messages": [question, answer]}), file=file)
    return path
