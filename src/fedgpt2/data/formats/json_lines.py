"""JSON Lines: each line is an object, a string, or a list of messages."""

import json
import re
from collections.abc import Iterator
from contextlib import suppress

import msgspec

from fedgpt2.data.formats.open_file import AS_TEXT, Document, Format, Numbered, OpenFile
from fedgpt2.data.formats.records import documents_of
from fedgpt2.errors import Remedy, UnreadableTextError

_SUFFIXES = (".jsonl", ".ndjson", ".jsonlines")
_TWO_OBJECTS = re.compile(r'\s*\{\s*".*\}[ \t]*\n\s*\{\s*"')
_ONE_VALUE = re.compile(r"\s*(\[|\{[ \t]*\n)")  # a list, or an object on many lines
_TWO_CONVERSATIONS = re.compile(r'\s*\[\s*\{.*"(role|from)" *:.*\}\s*\][ \t]*\n\s*\[')
_AS_JSON = Remedy("format", "json", "if its records have several lines, read it with {}")


def _recognises(file: OpenFile) -> bool:
    if _TWO_CONVERSATIONS.match(file.start):
        file.further_rules = True
        return True
    return bool(_TWO_OBJECTS.match(file.start)) or (file.suffix in _SUFFIXES and not _ONE_VALUE.match(file.start))


def _read(file: OpenFile) -> Iterator[list[Document]]:
    return documents_of(file, (_numbered_lines(file, first, text) for first, text in file.whole_lines()))


def _numbered_lines(file: OpenFile, first: int, text: str) -> list[object]:
    records = _line_records(file, first, text)
    if len(records) == text.count("\n"):
        return Numbered(records, range(first, first + len(records)))
    lines = [number for number, line in enumerate(text.split("\n"), first) if line.strip()]
    return Numbered(records, lines) if len(lines) == len(records) else records


def _line_records(file: OpenFile, first: int, text: str) -> list[object]:
    """Parse whole lines; `first`: the number of the first."""
    if not file.rules.rows_apart:  # where no line may choose the parser of the others, or go on in the next
        # Python's parser also takes NaN, raw tabs and lone surrogates.
        with suppress(msgspec.DecodeError, RecursionError):
            return msgspec.json.Decoder().decode_lines(text)
    return [_record(file, number, line) for number, line in enumerate(text.split("\n"), first) if line.strip()]


def _record(file: OpenFile, number: int, line: str) -> object:
    try:
        return json.loads(line, strict=False)
    except (ValueError, RecursionError) as error:
        why = f"{error.msg}, column {error.colno}" if isinstance(error, json.JSONDecodeError) else error
        message = f"{file.name}: line {number} is not JSON ({why}); mend or remove it"
        raise UnreadableTextError(
            message, remedies=[_AS_JSON if file.rules.rows_apart else AS_TEXT] * (number == 1)
        ) from error


FORMAT = Format("JSON Lines", _recognises, _read)
