"""Write records in each format as pandas and `datasets` do, read them, and follow the advice of a refusal."""

import csv
import io
import json
import re
import shlex

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from fedgpt2.errors import UnreadableTextError
from fedgpt2.model.chat.messages import Use
from tests.data.writers import chats_in

FORMS = ("jsonl", "parquet", "json.csv", "python.csv", "numpy.csv")
_FLAGS = re.compile(r"(?:--data\.\w+ (?:'[^']*'|\S*[^\s,;]) ?)+")


def _as_numpy(value):
    if isinstance(value, dict):
        return {key: _as_numpy(each) for key, each in value.items()}
    if isinstance(value, list):
        is_numeric = value and all(isinstance(each, int | float) for each in value)
        return np.array(value) if is_numeric else np.fromiter(map(_as_numpy, value), dtype=object)
    return value


def written(folder, records, form="jsonl"):
    """Return the path of a file with these records, in one of the `FORMS`."""
    path = folder / f"rows.{form}"
    names = [*dict.fromkeys(name for record in records for name in record)]
    if form == "jsonl":
        path.write_text("".join(json.dumps(record) + "\n" for record in records))
    elif form == "parquet":
        pq.write_table(pa.table({name: [record.get(name) for record in records] for name in names}), path)
    else:
        spell = {"json.csv": json.dumps, "python.csv": str, "numpy.csv": lambda value: str(_as_numpy(value))}[form]
        text = io.StringIO()
        cells = ([record.get(name) for name in names] for record in records)
        rows = ([spell(cell) if isinstance(cell, list | dict) else cell for cell in row] for row in cells)
        csv.writer(text).writerows([names, *rows])
        path.write_bytes(text.getvalue().encode())
    return path


def said(path, **settings):
    """Return the messages of each conversation as "role: text", with "learnt" as the role of an answer to learn."""
    return [
        [
            f"{'learnt' if each.role == 'assistant' and each.use is Use.LEARNT else each.role}: {each.content}"
            for each in chat.messages
        ]
        for chat in chats_in(path, path.parent, **settings)
    ]


def refusal(path, **settings):
    """Return the one line with which a file is refused."""
    with pytest.raises(UnreadableTextError) as caught:
        said(path, **settings)
    assert "\n" not in str(caught.value)
    return str(caught.value)


def advised(path, **settings):
    """Return the settings of each advice in the refusal of a file, as a shell would pass them."""
    ways = [shlex.split(flags) for flags in _FLAGS.findall(refusal(path, **settings).partition("; ")[2])]
    return [dict(zip((flag.removeprefix("--data.") for flag in way[::2]), way[1::2], strict=True)) for way in ways]
