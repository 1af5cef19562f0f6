"""JSON Lines: each line is an object, a string, or a list of messages."""

import json
import re
from collections.abc import Iterator

import msgspec

from fedgpt2.data.formats.open_file import AS_TEXT, Document, Format, Numbered, OpenFile
from fedgpt2.data.formats.records import documents_of
from fedgpt2.errors import UnreadableTextError

_SUFFIXES = (".jsonl", ".ndjson", ".jsonlines")
_TWO_OBJECTS = re.compile(r'\s*\{\s*".*\}[ \t]*\n\s*\{\s*"')
_ONE_VALUE = re.compile(r"\s*(\[|\{[ \t]*\n)")  # a list, or an object on many lines
_TWO_CONVERSATIONS = re.compile(r'\s*\[\s*\{.*"(role|from)" *:.*\}\s*\][ \t]*\n\s*\[')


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
    try:
        return msgspec.json.Decoder().decode_lines(text)
    except (msgspec.DecodeError, RecursionError):  # Python's parser also takes NaN, raw tabs and lone surrogates
        return [_record(file, number, line) for number, line in enumerate(text.split("\n"), first) if line.strip()]


def _record(file: OpenFile, number: int, line: str) -> object:
    try:
        return json.loads(line, strict=False)
    except (ValueError, RecursionError) as error:
        why = f"{error.msg}, column {error.colno}" if isinstance(error, json.JSONDecodeError) else error
        message = f"{file.name}: line {number} is not JSON ({why}); mend or remove it"
        raise UnreadableTextError(message, remedies=[AS_TEXT] if number == 1 else []) from error


FORMAT = Format("JSON Lines", _recognises, _read)
