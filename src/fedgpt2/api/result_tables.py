"""Write texts of users and models as a table, in CSV for a spreadsheet or exactly in JSON Lines."""

import csv
import io
import json
import os
import re
from collections.abc import Mapping, Sequence
from pathlib import Path

from fedgpt2.config import path_of
from fedgpt2.errors import UsageError
from fedgpt2.system.storage.files import disk_errors, write_durably
from fedgpt2.terminal import escaped

Row = Mapping[str, str | bool]

_FORMULA = r"\s*[-=+@\uff0d\uff1d\uff0b\uff20]"  # also in their wide forms
_MONTH = r"(?:jan|feb|mar|apr|may|jun|jul|aug|sep|oct|nov|dec)[a-z]*"
# What a spreadsheet computes, or shows as something else: 007, 1.50, 1/2, 12:30, 5 PM, 1e5, Jan 5, TRUE or #N/A.
_CONVERTED = re.compile(
    rf"{_FORMULA}|\t|(?!0$|[1-9]\d{{0,10}}$)[\s($€£.]*\d[\d\s.,/:%)e+-]*(?:[ap]m?\s*)?$"
    rf"|\s*(?:true|false|#[\w/]+[!?]?)\s*$|(?=\D*\d)[\d\s./-]*{_MONTH}[\d\s.,/-]*$",
    re.IGNORECASE,
)
_FURTHER_FORMULA = re.compile(
    r"(?<=[;\t\n])(?=[ \"]*[-=+@\uff0d\uff1d\uff0b\uff20])"
)  # where such a sign separates cells
_HEAD_BYTES = 1 << 20


def table_path(out: str | os.PathLike[str], columns: Sequence[str]) -> Path:
    """Return the path of a table that begins with these `columns`. Raises UsageError if it could not be written.

    An existing file is replaced only if it is such a table, so that a slip does not destroy a data set.
    """
    path = path_of("--out", os.fspath(out))
    if path.suffix.lower() not in (".csv", ".jsonl"):
        raise UsageError(f"--out {out}: name a file that ends in .csv or .jsonl")
    if not (path.parent.is_dir() and os.access(path.parent, os.W_OK)):
        raise UsageError(f"--out {out}: {path.parent} is no folder in which you may write; name another file")
    if path.exists() and not (path.is_file() and _has_columns(path, columns)):
        raise UsageError(f"--out {out}: exists, and this command has not written it; name another file")
    return path


def _has_columns(path: Path, columns: Sequence[str]) -> bool:
    with disk_errors(path), path.open("rb") as file:
        line = file.readline(_HEAD_BYTES).decode("utf-8-sig", errors="replace")
    names = re.findall(r'(?:^\{|, )"(\w+)": ', line) or line.strip().split(",")
    return not line or names[: len(columns)] == list(columns)


def write_table(path: Path, rows: Sequence[Row]) -> None:
    """Write rows with the same columns, in the format that the suffix of `path` names. Raises SetupError."""
    if path.suffix.lower() == ".jsonl":
        text = "".join(f"{json.dumps(row, ensure_ascii=False)}\n" for row in rows)
    else:
        table = io.StringIO()
        writer = csv.writer(table)
        writer.writerow(rows[0])
        writer.writerows(map(_cell, row.values()) for row in rows)
        text = table.getvalue()
        if not text.isascii():
            text = f"\ufeff{text}"  # without it, Excel does not expect UTF-8
    write_durably(path, text.encode(errors="backslashreplace"))  # which is JSON's form of a lone surrogate


def _cell(value: str | bool) -> str:
    """Return a cell that a spreadsheet neither computes nor converts: an apostrophe marks such a text."""
    if isinstance(value, bool):
        return str(value).lower()
    text = _FURTHER_FORMULA.sub("'", escaped(value, keep="\n\t"))
    return f"'{text}" if _CONVERTED.match(text) else text
