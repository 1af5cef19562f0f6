"""JSON: a list of records, read one at a time, or records one after another."""

import json
import re
from collections.abc import Container, Iterator, Sequence
from itertools import chain, islice
from typing import Any

from fedgpt2.data.formats import framing, layout_choice
from fedgpt2.data.formats.column_names import USUAL_NAMES
from fedgpt2.data.formats.columns import SAMPLE_ROWS
from fedgpt2.data.formats.messages import as_turns
from fedgpt2.data.formats.open_file import AS_TEXT, LONGEST, Document, Format, Numbered, OpenFile, is_too_long
from fedgpt2.data.formats.records import documents_of
from fedgpt2.errors import Remedy, UnreadableTextError

_SUFFIXES = (".json", ".jsonl", ".ndjson", ".jsonlines")
_STRING = r'"(?:[^"\\\n]|\\.)*+"'
_START = re.compile(rf'\s*(?:(?:\[\s*)?\{{\s*{_STRING}\s*:|\[\s*{_STRING}\s*,\s*")')
_SPACE = re.compile(r"\s*")
_DECODER = json.JSONDecoder(strict=False)
_BATCH_CHARACTERS = 1 << 20


def _without_repeats(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    """Return an object. Raises ValueError if it has a key twice, since one record could then replace another."""
    found = dict(pairs)
    if len(found) < len(pairs):
        raise ValueError("an object has a key twice")
    return found


_PROTECTED_DECODER = json.JSONDecoder(strict=False, object_pairs_hook=_without_repeats)


class _Values:
    """Parses the values of a file one at a time, so that only one is in memory."""

    def __init__(self, file: OpenFile) -> None:
        self.read = 0  # characters of all values
        self._decoder = _PROTECTED_DECODER if file.rules.rows_apart else _DECODER
        self._name, self._parts = file.name, file.text()
        self._text, self._place, self._line = "", 0, 1  # `_line`: the number of the line in which `_text` begins
        self.first_line = 1  # of the last value
        self._counted = 0  # the place in `_text` that lies in `_counted_line`
        self._counted_line = 1

    def peek(self) -> str:
        """Skip white space; return the next character, "" at the end of the file."""
        while True:
            space = _SPACE.match(self._text, self._place)
            self._place = space.end() if space else self._place
            if self._place < len(self._text) or not self._more():
                return self._text[self._place : self._place + 1]

    def skip(self, character: str) -> bool:
        """Skip `character` if it comes next; return whether it did."""
        found = self.peek() == character
        self._place += found
        return found

    def value(self) -> object:
        """Parse the next value. Raises UnreadableTextError."""
        self.peek()
        self._counted_line += self._text.count("\n", self._counted, self._place)
        self._counted = self._place
        self.first_line = self._counted_line
        while True:
            try:
                value, end = self._decoder.raw_decode(self._text, self._place)
            except json.JSONDecodeError as error:
                cut = error.msg.startswith("Unterminated") or error.pos > len(self._text) - len("-Infinity")
                if cut and self._more():
                    continue
                raise self.error(error.msg, error.pos) from error
            except (ValueError, RecursionError) as error:
                raise self.error(str(error), self._place) from error
            self.read, self._place = self.read + end - self._place, end
            return value

    def error(self, why: str, place: int | None = None) -> UnreadableTextError:
        """Return the error for a place in the text, by default the current one."""
        line = self._line + self._text.count("\n", 0, self._place if place is None else place)
        return UnreadableTextError(f"{self._name}: line {line} is not JSON ({why}); mend it", remedies=[AS_TEXT])

    def _more(self) -> bool:
        if is_too_long(self._text[self._place :]):
            raise UnreadableTextError(
                f"{self._name}: a JSON value has more than {LONGEST:,} characters, the limit; "
                "write a list of shorter records, or JSON Lines"
            )
        part = next(self._parts, None)
        if part is not None:
            self._line += self._text.count("\n", 0, self._place)
            self._text, self._place = self._text[self._place :] + part, 0
            self._counted = 0
            self._counted_line = self._line
        return part is not None


def _recognises(file: OpenFile) -> bool:
    return file.suffix in _SUFFIXES or bool(_START.match(file.start))


def _read(file: OpenFile) -> Iterator[list[Document]]:
    return documents_of(file, _batches(file))


def _batches(file: OpenFile) -> Iterator[list[object]]:
    values = _Values(file)
    batch: list[object] = []
    lines: list[int] = []
    for record in (_protected_records if file.rules.rows_apart else _records)(values, file):
        batch.append(record)
        lines.append(values.first_line)
        if len(batch) >= SAMPLE_ROWS * 50 or values.read > _BATCH_CHARACTERS:
            yield _numbered(batch, lines)
            batch = []
            lines = []
            values.read = 0
    yield _numbered(batch, lines)


def _numbered(records: list[object], lines: list[int]) -> list[object]:
    """Return the records with their lines, unless they stand in one line or in one object."""
    return Numbered(records, lines) if lines and lines[-1] > 1 else records


def _records(values: _Values, file: OpenFile) -> Iterator[object]:
    first = True
    while values.peek():
        if values.skip("["):
            yield from _elements(values)
        else:
            value = values.value()
            alone = first and not values.peek() and isinstance(value, dict)
            yield from _table(value, file) if alone else [value]
            values.skip(",")
        first = False


def _protected_records(values: _Values, file: OpenFile) -> Iterator[object]:
    """Do as `_records`, but refuse a file whose records would be others if it had one more or one less."""
    first = True
    while values.peek():
        if values.skip("["):
            yield from _elements(values)
            is_table = True
        else:
            value = values.value()
            values.skip(",")
            records = framing.records_of_object(value, file.config.wanted) if isinstance(value, dict) else None
            is_table = records is not None
            if first and not values.peek() and isinstance(value, dict):
                framing.check_same(file, _table(value, file), [value] if records is None else records)
            yield from [value] if records is None else records
        if is_table and (not first or values.peek()):
            raise UnreadableTextError(
                f"{file.name}: a protected site takes no list or table beside other JSON values; write one list",
                remedies=[Remedy("format", "jsonl", "if each line is one record, say so with {}")],
            )
        first = False


def _elements(values: _Values) -> Iterator[object]:
    while not values.skip("]"):
        yield values.value()
        if not values.skip(",") and values.peek() != "]":
            raise values.error("the list does not go on or end")


def _table(whole: Any, file: OpenFile) -> Sequence[object]:  # noqa: ANN401
    """Return the records of an object that is a whole file: one record, or a table as pandas or an API writes it."""
    column = file.config.wanted
    for name, value in whole.items():
        named = name == column if column else name.lower() in USUAL_NAMES
        if named and (isinstance(value, str) or _holds(value, str)):
            return [whole] if isinstance(value, str) else _chosen(file, whole, [name], _rows({name: value}))
    if _is_conversation(whole):
        file.further_rules = True
        return [whole]
    if isinstance(whole.get("columns"), list) and _holds(whole.get("data"), list):
        return [dict(zip(map(str, whole["columns"]), row, strict=False)) for row in whole["data"]]
    if _holds(whole, dict):  # by column, if the inner keys are the numbers of rows; else by row
        numbered = all(key.isdecimal() for key in islice(chain.from_iterable(whole.values()), SAMPLE_ROWS))
        return _rows(whole) if numbered else list(whole.values())
    return _wrapped(whole, file)


def _is_conversation(whole: dict[str, Any]) -> bool:
    """Whether an object is one conversation; with lists of questions and of answers, it is a table by column."""
    layout = layout_choice.layout_of({name: [value] for name, value in whole.items()})
    if layout is None:
        return False
    values = [whole[name] for name in layout.text_columns if name != "system"]
    if any(isinstance(value, str) or _are_messages(value) for value in values):
        return True
    question = next((name for name, role in layout.roles if role != "system"), "")
    return not any(isinstance(whole[name], list | dict) for name in (question, layout.answer) if name)


def _are_messages(value: object) -> bool:
    """Whether a value is a list of messages with text. Gemini's, which have parts, are read as single messages."""
    turns = as_turns(value, any_role=True) if isinstance(value, list) else None
    return bool(turns and turns[0].keys() & {"content", "value", "text", "message"})


def _wrapped(whole: dict[str, Any], file: OpenFile) -> Sequence[object]:
    """Return the list of records, or the columns, that make up most of an object; else it is the only record."""
    least = len(str(whole)) / 20
    lists = {name: value for name, value in whole.items() if isinstance(value, list) and len(str(value)) > least}
    records = [value for value in lists.values() if _holds(value, dict)]
    if len(lists) > 1 and (records or len({len(value) for value in lists.values()}) > 1):
        raise UnreadableTextError(
            f"{file.name}: has the lists {', '.join(lists)[:300]}; save each in a file of its own"
        )
    rows = records[0] if records else _rows(lists)
    return _chosen(file, whole, lists, rows) if rows else [whole]


def _chosen(file: OpenFile, whole: dict[str, Any], keys: Container[str], rows: Sequence[object]) -> Sequence[object]:
    """Return the `rows` that were made of some `keys` of an object, and count the values of its other keys."""
    for name, value in whole.items():
        if name not in keys:
            file.unread[name] += len(value) if isinstance(value, list | dict) else 1
            file.outside[name] += 1
            file.around[name] = value
    return rows


def _rows(columns: dict[str, Any]) -> list[object]:
    cells = [values.values() if isinstance(values, dict) else values for values in columns.values()]
    if len({len(values) for values in cells}) != 1:
        return [columns] if columns else []
    return [dict(zip(columns, row, strict=True)) for row in zip(*cells, strict=True)]


def _holds(values: object, kind: type) -> bool:
    """Whether `values` is a list or an object whose values, but for nulls, are of this kind."""
    items = values.values() if isinstance(values, dict) else values if isinstance(values, list) else ()
    return {type(each) for each in items} - {type(None)} == {kind} and (kind is str or None not in items)


FORMAT = Format("JSON", _recognises, _read)
