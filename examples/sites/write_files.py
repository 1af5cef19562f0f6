"""Write the three sites' files of docs/sites.md: `python examples/sites/write_files.py`.

The tickets in tickets.json and test.csv are made up: they are model-written and model-labelled. Protected sites need
hundreds of rows, so each ticket comes from several made-up customers.
"""

import csv
import json
import random
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq

FOLDER = Path(__file__).parent
GREETINGS = (
    "",
    "Hello. ",
    "Hi! ",
    "Good morning. ",
    "Dear team, ",
    "Sorry to ask. ",
    "A question: ",
    "Urgent: ",
)
ENDINGS = ("", "", " Thanks.", " Thank you!", " Regards, Anna", " Ben", " Yours, Clara", " Thanks, David")


def rows_of(*categories: str) -> list[tuple[str, str]]:
    """Return the question and the answer of each row of a site."""
    tickets = json.loads((FOLDER / "tickets.json").read_text(encoding="utf-8"))
    draw = random.Random(0)  # noqa: S311
    rows = [
        (greeting + ticket + draw.choice(ENDINGS), category)
        for category in categories
        for ticket in tickets[category]
        for greeting in GREETINGS
    ]
    return draw.sample(rows, len(rows))


def write_files(folder: Path) -> None:
    """Write each site's file in another format. The third has column names that `fedgpt2` does not know."""
    with (folder / "office.csv").open("w", encoding="utf-8", newline="") as file:
        csv.writer(file, lineterminator="\n").writerows([("question", "answer"), *rows_of("billing", "account")])

    records = [{"question": question, "answer": answer} for question, answer in rows_of("shipping", "returns")]
    (folder / "depot.jsonl").write_text("".join(json.dumps(each) + "\n" for each in records), encoding="utf-8")

    records = [{"ticket": question, "team": answer} for question, answer in rows_of("repair", "advice")]
    pq.write_table(pa.Table.from_pylist(records), folder / "workshop.parquet")


if __name__ == "__main__":
    write_files(FOLDER)
