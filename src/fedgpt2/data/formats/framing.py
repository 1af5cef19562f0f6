"""Where the records of a protected site's file begin and end. No I/O.

That must follow from the file's name, its header and the flags, and never from a record. The readers guess as they
always do, and the file is refused unless their guess is what these rules say.
"""

import re
from collections import Counter
from collections.abc import Sequence
from itertools import accumulate
from typing import Any

from fedgpt2.config import DataSource
from fedgpt2.data.formats.column_names import ANSWERS, CHOSEN, LISTS, QUESTIONS, USUAL_NAMES
from fedgpt2.data.formats.column_paths import has_columns
from fedgpt2.data.formats.messages import CONTENTS
from fedgpt2.data.formats.open_file import AS_TEXT, OpenFile
from fedgpt2.errors import Remedy, UnreadableTextError
from fedgpt2.terminal import shell_flags

FORMAT_OF_SUFFIX = {
    **dict.fromkeys((".jsonl", ".ndjson", ".jsonlines"), "jsonl"),
    **{".json": "json", ".csv": "csv", ".tsv": "tsv", ".tab": "tsv"},
}
_BINARY = ("parquet", "arrow", "xlsx", "tokens")  # their first bytes belong to no record
_OF_TEXTS = {*USUAL_NAMES, *QUESTIONS, *ANSWERS, *CHOSEN}
_KNOWN = {*_OF_TEXTS, *LISTS, *CONTENTS}
_ID = re.compile(r"(\w+[ _])?id")
_DELIMITERS = {"tsv": re.compile("\t"), "csv": re.compile(r"[,;|](?!\s|\d{3}\b)")}  # unlike the commas of prose
_MIN_LINES = 3  # of a table in a text file
_REGULAR = 0.9  # least share of them that have the same number of delimiters


def format_by_name(file: OpenFile, recognised: str) -> str:
    """Return the format that a file's name says. `recognised`: the one that its first bytes suggest.

    Raises UnreadableTextError if the name says plain text, and the file looks like a table.
    """
    if recognised in _BINARY:
        return recognised
    if file.suffix in FORMAT_OF_SUFFIX:
        return FORMAT_OF_SUFFIX[file.suffix]
    if recognised == "text" and file.config.record:
        recognised = next((name for name, mark in _DELIMITERS.items() if _has_cells(file.start, mark)), "text")
    if recognised != "text":
        raise UnreadableTextError(
            f"{file.name}: looks like {recognised.upper()}, but a protected site tells formats only by their suffixes",
            remedies=[Remedy("format", recognised, "read it so with {}"), AS_TEXT],
        )
    return "text"


def _has_cells(text: str, delimiter: re.Pattern[str]) -> bool:
    counts = Counter(len(delimiter.findall(line)) for line in text.split("\n") if line.strip())
    return any(cells and lines >= max(_MIN_LINES, _REGULAR * counts.total()) for cells, lines in counts.items())


def header_among(rows: Sequence[Sequence[str]], config: DataSource) -> int | None:
    """Return the place of the first row that has the columns which the flags name, or without these, a usual name.

    No row below it has a say, so no record can become the header or a title.
    """
    person = config.person_column.strip().lower()
    for place, row in enumerate(rows):
        if config.wanted:
            if has_columns(config.wanted, [cell.strip() for cell in row]):
                return place
        elif any(name in _KNOWN or name == person or _ID.fullmatch(name) for name in _filled(row)):
            return place
    return None


def _filled(row: Sequence[str]) -> list[str]:
    return [cell.strip().lower() for cell in row if cell.strip()]


def unsure_header(file: OpenFile, *, has_header: bool) -> UnreadableTextError:
    """Return the refusal of a table that has been read with another header than `header_among` finds, or with none."""
    if not has_header:
        advice = "add a first row with the names of its columns, such as text, or question and answer"
    elif file.config.wanted:
        advice = "delete the rows above it, and any row that repeats its names"
    elif file.columns:
        advice = f"confirm it with {shell_flags({'--data.column': next(iter(file.columns))})}"
    else:
        advice = "delete the rows above it, or name its columns with --data.column"
    return UnreadableTextError(f"{file.name}: a protected site does not guess which row is the header; {advice}")


def check_quotes(file: OpenFile, number: int, lines: Sequence[str]) -> None:
    """Raise UnreadableTextError unless a row of a CSV file ends with the first of its `lines` that closes all quotes.

    A record with a stray quote then cannot swallow others, since the quotes of the whole file would not pair up.
    `number`: that of the first line.
    """
    *inner, last = accumulate(line.count('"') for line in lines)
    if last % 2 or not all(count % 2 for count in inner):
        raise UnreadableTextError(
            f"{file.name}: line {number} has a quote without its pair, which could join rows at a protected site; "
            'put that cell into double quotes, and write a quote within it as ""'
        )


def records_of_object(whole: dict[str, Any], wanted: str) -> list[Any] | None:
    """Return the records of a JSON object that is a table; None if it is one record. `wanted`: see `DataSource`.

    Only its keys and the kinds of their values decide, and a record of the table changes neither.
    """
    if all(map(str.isdecimal, whole)):
        return [*whole.values()]
    named = {*_OF_TEXTS, *wanted.lower().split(",")}
    if any(key.lower() in LISTS or (key.lower() in named and isinstance(whole[key], str)) for key in whole):
        return None
    lists = {key: value for key, value in whole.items() if isinstance(value, list)}
    if lists.keys() >= {"columns", "data"}:
        names = [*map(str, whole["columns"])]
        return [dict(zip(names, row, strict=False)) if isinstance(row, list) else row for row in whole["data"]]
    if len(lists) == 1 and (key := next(iter(lists))).lower() not in named:
        return lists[key]
    if all(isinstance(value, dict) and all(map(str.isdecimal, value)) for value in whole.values()):
        numbers = dict.fromkeys(number for value in whole.values() for number in value)
        return [{key: value.get(number) for key, value in whole.items()} for number in numbers]
    if len(lists) == len(whole) and len({*map(len, lists.values())}) == 1:
        return [dict(zip(lists, row, strict=True)) for row in zip(*lists.values(), strict=True)]
    return None


def check_same(file: OpenFile, guessed: Sequence[object], records: Sequence[object]) -> None:
    """Raise UnreadableTextError unless the `guessed` records of a JSON object are those of `records_of_object`."""
    if records and guessed != records:
        raise UnreadableTextError(
            f"{file.name}: a protected site does not guess where the records of this JSON object are; "
            "write them as a list of objects, or as JSON Lines"
        )
