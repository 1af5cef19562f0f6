"""Make a document of each record of a file: a text, or a conversation. What a record has beside it is counted."""

import math
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, islice

from fedgpt2.chat.template import Conversation, Message
from fedgpt2.data.formats.base import Document, OpenFile
from fedgpt2.data.formats.columns import SAMPLE_ROWS, USUAL_NAMES, choose_column, find_layout
from fedgpt2.data.formats.layouts import Columns, Layout, Record, Turns
from fedgpt2.errors import UnreadableTextError

__all__ = ["conversations_of", "documents_of"]

_MESSAGES = Layout((("", ""),))  # of a record that is a list of messages
_MOST_SHAPES = 1000  # sets of keys whose layout is remembered
_ONE_CONVERSATION = 100  # most messages of a file that is taken for one
_GROUPING = "a column conversation_id tells where your conversations begin"
_JOINED = f"files of single messages are read as one conversation each; {_GROUPING}"
_BY_SYSTEM = f"conversations are begun at a system message; {_GROUPING}"
_BY_EXCHANGE = f"conversations are begun at a new question; {_GROUPING}"


def documents_of(file: OpenFile, batches: Iterable[Sequence[object]]) -> Iterator[list[Document]]:
    """Yield the documents of JSON records: objects, strings or lists of messages. Raises UnreadableTextError."""
    rest, before = iter(batches), 0
    for batch in rest:
        if sample := [*islice((each for each in batch if isinstance(each, dict)), SAMPLE_ROWS)]:
            yield from _objects(file, _columns(sample), chain([batch], rest), before)
            return
        yield [_bare(file, number, value) for number, value in enumerate(batch, before + 1)]
        before += len(batch)


def conversations_of(
    file: OpenFile, layout: Layout | Turns, batches: Iterable[Sequence[Record]]
) -> Iterator[list[Document]]:
    """Yield the conversations of a table's rows, which have the columns of `layout`. Raises UnreadableTextError."""
    if isinstance(layout, Turns):
        yield from _grouped(file, layout, batches)
        return
    before = 0
    for batch in batches:
        yield [_conversation(file, layout, number, row) for number, row in enumerate(batch, before + 1)]
        before += len(batch)


def _columns(records: Sequence[Record]) -> Columns:
    names = dict.fromkeys(name for record in records for name in record)
    return {name: [record.get(name) for record in records] for name in names}


def _objects(
    file: OpenFile, columns: Columns, batches: Iterable[Sequence[object]], before: int
) -> Iterator[list[Document]]:
    layout = find_layout(file, columns)
    if isinstance(layout, Turns):
        yield from _grouped(file, layout, (_turns(file, layout, batch) for batch in batches))
        return
    reader = _Reader(file, layout or choose_column(file, _without_alternative(file, columns)))
    for batch in batches:
        yield [reader.document(number, record) for number, record in enumerate(batch, before + 1)]
        before += len(batch)


def _without_alternative(file: OpenFile, columns: Columns) -> Columns:
    """If no record has both usual columns, as in joined files, leave the second to `_Reader`."""
    usual = [name for name in columns if name.lower() in USUAL_NAMES and any(columns[name])]
    if len(usual) != 2 or file.config.column or any(map(all, zip(*(columns[name] for name in usual), strict=True))):
        return columns
    return {name: values for name, values in columns.items() if name != usual[1]} if file.new_rule() else columns


class _Reader:
    """Reads records as the first ones are read; but one with other keys by its own, as joined files need."""

    def __init__(self, file: OpenFile, first: Layout | str) -> None:
        self._file, self._first = file, first
        self._shapes: dict[tuple[str, ...], Layout | str] = {}

    def document(self, number: int, record: object) -> Document:
        """Return the document of a record; "" if it has none. Raises UnreadableTextError."""
        if not isinstance(record, dict):
            return _bare(self._file, number, record)
        how = self._first
        if isinstance(how, str) and (text := record.get(how)) and isinstance(text, str):  # the usual case, kept fast
            if len(record) > 1:
                self._file.leave_out(record, (how,))
            return text
        how = how if self._file.config.column or self._file.rules.former else self._own(record)
        if isinstance(how, Layout):
            self._file.leave_out(record, how.columns)
            return _conversation(self._file, how, number, record)
        self._file.leave_out(record, (how,))
        return _text(self._file, f"{how} of record {number}", record.get(how))

    def _own(self, record: Record) -> Layout | str:
        """Return the usual column or layout that this record has; else that of the first records."""
        keys = tuple(name for name, value in record.items() if not _is_missing(value))
        if isinstance(self._first, str) and self._first in keys:
            return self._first
        if keys not in self._shapes:
            if len(self._shapes) >= _MOST_SHAPES:
                self._shapes.clear()
            self._shapes[keys] = self._choose({name: [record[name]] for name in keys})
        return self._shapes[keys]

    def _choose(self, columns: Columns) -> Layout | str:
        usual = [name for name in columns if name.lower() in USUAL_NAMES and isinstance(columns[name][0], str)]
        if usual and self._file.new_rule():
            self._file.columns.setdefault(usual[0])
            return usual[0]
        layout = find_layout(self._file, columns)
        return layout if isinstance(layout, Layout) else self._first


def _is_missing(value: object) -> bool:
    return value is None or value == "" or (isinstance(value, float) and math.isnan(value))  # NaN: as pandas writes it


def _bare(file: OpenFile, number: int, value: object) -> Document:
    """Return the document of a record that is no object."""
    if isinstance(value, list) and find_layout(file, {"": [value]}):
        return _conversation(file, _MESSAGES, number, {"": value})
    return _text(file, f"record {number}", value)


def _text(file: OpenFile, what: str, value: object) -> str:
    if isinstance(value, str):
        return value
    if _is_missing(value):
        return ""
    if file.columns and type(value) in (int, float):  # spreadsheets make a number of a text such as "1984"
        return str(value)
    raise UnreadableTextError(
        f"{file.name}: {what} is no string, but {value!r:.40}; write one string for each document"
    )


def _conversation(file: OpenFile, layout: Layout, number: int, record: Record) -> Document:
    try:
        return layout.conversation(record) or ""
    except ValueError as error:
        raise UnreadableTextError(f"{file.name}: record {number}: {error}; mend or remove it") from error


def _turns(file: OpenFile, layout: Turns, batch: Sequence[object]) -> list[Record]:
    records = [record for record in batch if isinstance(record, dict)]
    if len(records) < len(batch):
        raise UnreadableTextError(f"{file.name}: has other values among its messages; remove them")
    for record in records:
        file.leave_out(record, layout.columns)
    return list(records)


def _grouped(file: OpenFile, layout: Turns, batches: Iterable[Sequence[Record]]) -> Iterator[list[Document]]:
    """Join single messages to conversations; `_begins` tells where."""
    current: list[Message] = []
    group: object = None
    rest = iter(batches)
    first: list[Record] = []
    while len(first) <= _ONE_CONVERSATION and (batch := next(rest, None)) is not None:
        first += batch
    few = len(first) <= _ONE_CONVERSATION
    file.changes[_JOINED] += few and not layout.group
    for batch in chain([first], rest):
        ended: list[Document] = []
        try:
            for its_group, message in layout.messages(batch):
                if current and (its_group != group if layout.group else not few and _begins(file, current, message)):
                    ended.append(current)
                    current = []
                current.append(message)
                group = its_group
        except ValueError as error:
            raise UnreadableTextError(f"{file.name}: {error}; mend or remove it") from error
        yield ended
    yield [current] if current else []


def _begins(file: OpenFile, current: Conversation, message: Message) -> bool:
    """Whether a message begins a conversation: a system's does; where there is none, each new question."""
    if message.role == "system":
        file.changes[_BY_SYSTEM] += current[-1].role != "system"
        return current[-1].role != "system"
    if current[0].role == "system" or (current[-1].role, message.role) != ("assistant", "user"):
        return False
    file.changes[_BY_EXCHANGE] += 1
    return True
