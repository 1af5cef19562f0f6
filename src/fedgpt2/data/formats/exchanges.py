"""Read conversations whose messages have no roles, or are one text. No I/O.

Each function returns the messages as objects with `role` and `content`, or None for a value of another form.
"""

import re
from itertools import cycle

from fedgpt2.data.formats.column_names import ANSWERS, CONTEXTS, QUESTIONS, SYSTEM
from fedgpt2.data.formats.messages import MARKS
from fedgpt2.data.formats.record_values import Record, as_text, first_named, given, is_missing, parsed

_ANSWERS = (*ANSWERS, "bot", "gpt")
_GLAIVE = re.compile(r"(?:\A\s*|\n\s*)(USER|ASSISTANT|FUNCTION RESPONSE):")
_ROLES = {"USER": "user", "ASSISTANT": "assistant", "FUNCTION RESPONSE": "tool"}


def in_exchanges(value: object) -> list[Record] | None:
    """Read a list of [question, answer], as Alpaca's history is, or of objects such as Firefly's and XTuner's.

    >>> in_exchanges([{"human": "Hi", "assistant": "Hello"}])
    [{'role': 'user', 'content': 'Hi'}, {'role': 'assistant', 'content': 'Hello'}]
    """
    exchanges = parsed(value)
    if not isinstance(exchanges, list):
        return None
    turns: list[Record] = []
    for exchange in exchanges:
        named = dict(zip(("user", "assistant"), exchange, strict=True)) if is_pair(exchange) else exchange
        if not isinstance(named, dict):
            return None
        rest = {str(key): each for key, each in named.items()}
        if not first_named(rest, QUESTIONS):
            return None
        system, question, context, answer = (
            rest.pop(first_named(rest, names), None) for names in (SYSTEM, QUESTIONS, CONTEXTS, _ANSWERS)
        )
        if not is_missing(system):
            turns.append({"role": "system", "content": system})
        turns.append({"role": "user", "content": "\n\n".join(map(as_text, given([question, context])))})
        turns.append({"role": "assistant", "content": answer} | {key: rest[key] for key in MARKS if key in rest})
    return turns


def in_turn(value: object) -> list[Record] | None:
    """Read a list of texts, of which the user writes the first and every second one, as in LIMA and UltraChat."""
    texts = parsed(value)
    if not isinstance(texts, list) or not all(isinstance(text, str) for text in texts):
        return None
    return [{"role": role, "content": text} for role, text in zip(cycle(("user", "assistant")), texts)]


def in_glaive_text(value: object) -> list[Record] | None:
    """Read "USER: ... ASSISTANT: ... <|endoftext|>". Calls stay in the words that the system message describes."""
    if not isinstance(value, str) or not _GLAIVE.match(value):
        return None
    parts = _GLAIVE.split(value)
    return [
        {"role": _ROLES[speaker], "content": text.strip().removesuffix("<|endoftext|>").rstrip()}
        for speaker, text in zip(parts[1::2], parts[2::2], strict=True)
    ]


def is_pair(value: object) -> bool:
    """Whether a value is a list of two."""
    return isinstance(value, list | tuple) and len(value) == 2
