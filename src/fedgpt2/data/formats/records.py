"""Make a document of each record of a file: a text, or a conversation. What a record has beside it is counted."""

import io
import tempfile
from collections.abc import Container, Iterable, Iterator, Sequence
from itertools import chain, count, islice, repeat, starmap
from typing import TypeVar

from msgspec.structs import replace

from fedgpt2.data.formats.chat_exports import records_in
from fedgpt2.data.formats.column_names import USUAL_NAMES
from fedgpt2.data.formats.columns import SAMPLE_ROWS, choose_column, find_layout
from fedgpt2.data.formats.layout_choice import worded_layout
from fedgpt2.data.formats.layouts import Layout, Turns
from fedgpt2.data.formats.message_trees import Roots, branches
from fedgpt2.data.formats.messages import joined, role_of
from fedgpt2.data.formats.open_file import Document, FileRow, Numbered, OpenFile
from fedgpt2.data.formats.other_columns import others_of
from fedgpt2.data.formats.record_values import Columns, Record, as_text, is_missing
from fedgpt2.data.formats.single_messages import Conversations, Turn, position_of
from fedgpt2.errors import Remedy, UnreadableTextError
from fedgpt2.model.chat.messages import ROLES, Chat, Conversation, Message
from fedgpt2.terminal import shell_flags

_BARE = "lists of messages"  # as the column of a record that is such a list
_MOST_SHAPES = 1000  # sets of keys whose layout is remembered
_ONE_CONVERSATION = 100  # most messages of a file that is taken for one
_MOST_IN_A_ROW = 50  # messages of one role with which a file may begin
_BATCH_CONVERSATIONS = 256
_GROUPING = "a column conversation_id tells where your conversations begin"
_BRANCHES = "conversations are further branches of a tree, in which each reply follows its parent"
_JOINED = f"files of single messages are read as one conversation each; {_GROUPING}"
_BY_SYSTEM = f"conversations are begun at a system message; {_GROUPING}"
_BY_EXCHANGE = f"conversations are begun at a new question; {_GROUPING}"


_Record = TypeVar("_Record")
_Place = tuple[int, int]  # the number of a record and of its line, from 1; the line is 0 where it is unknown


def documents_of(file: OpenFile, batches: Iterable[Sequence[object]]) -> Iterator[list[Document]]:
    """Yield the documents of JSON records: objects, strings or lists of messages. Raises UnreadableTextError."""
    rest = _placed(batches)
    if not file.config.column or file.rules.rows_apart:
        rest = ([(place, each) for place, record in batch for each in _unfolded(file, place, record)] for batch in rest)
    for placed in rest:
        batch = list(placed)
        if len(batch) < SAMPLE_ROWS:  # the last line of a short file comes in a batch of its own
            batch += next(rest, ())
        if sample := [*islice((each for _, each in batch if isinstance(each, dict)), SAMPLE_ROWS)]:
            yield from _objects(file, _columns(sample), chain([batch], rest))
            return
        yield [_bare(file, place, value) for place, value in batch]


def conversations_of(
    file: OpenFile, layout: Layout | Turns, batches: Iterable[Sequence[Record]]
) -> Iterator[list[Document]]:
    """Yield the conversations of a table's rows, which have the columns of `layout`. Raises UnreadableTextError."""
    if isinstance(layout, Turns):
        yield from _grouped(file, layout, _placed(batches))
        return
    read = frozenset(layout.columns)
    for batch in _placed(batches):
        yield [_conversation(file, layout, place, row, read) for place, row in batch]


def conversation_of(file: OpenFile, layout: Layout | Turns, rows: Sequence[Record]) -> Document:
    """Return the conversation of one row, or of the messages with one id. Raises UnreadableTextError."""
    if isinstance(layout, Layout):
        return _conversation(file, layout, (1, 0), rows[0], layout.columns)
    batches = _by_id(file, layout, _placed([rows]), is_one=True)
    documents = [document for batch in batches for document in batch]
    if len(documents) > 1:
        raise _without_ids(file)
    return documents[0] if documents else ""


def _unfolded(file: OpenFile, place: _Place, record: object) -> list[object]:
    """Return the rows that a JSON value holds; at a protected site, tell them to `file`."""
    rows = [record] if file.config.column else records_in(record, keeps_keys=file.rules.rows_apart)
    if file.rules.rows_apart:
        file.rows += [FileRow(file.place(*place), row, place[0] if len(rows) > 1 else 0) for row in rows]
    return rows


def _placed(batches: Iterable[Sequence[_Record]]) -> Iterator[Iterable[tuple[_Place, _Record]]]:
    before = 0
    for batch in batches:
        places = zip(count(before + 1), batch.lines if isinstance(batch, Numbered) else repeat(0))
        yield zip(places, batch, strict=False)
        before += len(batch)


def _columns(records: Sequence[Record]) -> Columns:
    names = dict.fromkeys(name for record in records for name in record)
    return {name: [record.get(name) for record in records] for name in names}


def _objects(
    file: OpenFile, columns: Columns, batches: Iterable[Iterable[tuple[_Place, object]]]
) -> Iterator[list[Document]]:
    layout = find_layout(file, columns)
    if isinstance(layout, Turns):
        yield from _grouped(file, layout, (_turns(file, layout, batch) for batch in batches))
        return
    reader = _Reader(file, layout or choose_column(file, _without_alternative(file, columns)), columns)
    for batch in batches:
        yield [reader.document(place, record) for place, record in batch]


def _without_alternative(file: OpenFile, columns: Columns) -> Columns:
    """If no record has both usual columns, as in joined files, leave the second to `_Reader`."""
    usual = [name for name in columns if name.lower() in USUAL_NAMES and any(columns[name])]
    if len(usual) != 2 or file.config.column or any(map(all, zip(*(columns[name] for name in usual), strict=True))):
        return columns
    file.further_rules = True
    return {name: values for name, values in columns.items() if name != usual[1]}


class _Reader:
    """Reads records as the first ones are read; but one with other keys by its own, as joined files need."""

    def __init__(self, file: OpenFile, first: Layout | str, sample: Columns) -> None:
        self._file = file
        self._first = first
        self._sample = sample
        # Beside named columns too, tools and marks may first appear in a later record.
        self._fixed = bool(file.config.column) and not isinstance(first, Layout)
        self._shapes: dict[tuple[str, ...], Layout | str] = {}

    def document(self, place: _Place, record: object) -> Document:
        """Return the document of a record; "" if it has none. Raises UnreadableTextError."""
        if not isinstance(record, dict):
            return _bare(self._file, place, record)
        file, how = self._file, self._first
        if isinstance(how, str) and (text := record.get(how)) and isinstance(text, str):  # the usual case, kept fast
            if len(record) == 1:
                return text
        elif isinstance(how := how if self._fixed else self._own(record), Layout):
            read = how.columns
            file.leave_out(record, read)
            return _conversation(file, how, place, record, read)
        else:
            text = _text(file, f"{how} of record {place[0]}", record.get(how))
        file.leave_out(record, (how,))
        return file.with_records(text, file.place(*place), (how,), record)

    def _own(self, record: Record) -> Layout | str:
        """Return the usual column or layout that this record has; else that of the first records."""
        keys = tuple(name for name, value in record.items() if not is_missing(value))
        if isinstance(self._first, str) and self._first in keys:
            return self._first
        if keys not in self._shapes:
            if len(self._shapes) >= _MOST_SHAPES:
                self._shapes.clear()
            self._shapes[keys] = self._choose({name: [record[name]] for name in keys})
        return self._shapes[keys]

    def _choose(self, columns: Columns) -> Layout | str:
        usual = [name for name in columns if name.lower() in USUAL_NAMES and isinstance(columns[name][0], str)]
        # One record cannot show what a column such as `label` means.
        rows = zip(*(self._sample.get(name, ()) for name in columns), strict=False)
        alike = [row for row in rows if None not in row]
        columns = {name: [*columns[name], *(row[i] for row in alike)] for i, name in enumerate(columns)}
        if isinstance(self._first, Layout) and self._first.wordings:
            return worded_layout(self._first.wordings, columns)
        if isinstance(layout := find_layout(self._file, columns), Layout):
            return layout
        if usual and not self._file.config.column:
            self._file.further_rules = True
            self._file.columns.setdefault(usual[0])
            return usual[0]
        return self._first


def _bare(file: OpenFile, place: _Place, value: object) -> Document:
    """Return the document of a record that is no object."""
    if isinstance(value, list) and isinstance(layout := find_layout(file, {_BARE: [value]}), Layout):
        return file.with_records(_chat(file, layout, place, {_BARE: value}), file.place(*place), ())
    return _text(file, f"record {place[0]}", value)


def _text(file: OpenFile, what: str, value: object) -> str:
    if isinstance(value, str):
        return value
    if is_missing(value):
        return ""
    if file.columns and type(value) in (int, float):  # spreadsheets make a number of a text such as "1984"
        return as_text(value)
    raise UnreadableTextError(
        f"{file.name}: {what} is no string, but {value!r:.40}; write one string for each document"
    )


def _conversation(file: OpenFile, layout: Layout, place: _Place, record: Record, read: Container[str]) -> Document:
    return file.with_records(_chat(file, layout, place, record), file.place(*place), read, record)


def _chat(file: OpenFile, layout: Layout, place: _Place, record: Record) -> Document:
    changes: set[str] = set()
    try:
        chat = layout.chat(record, changes)
    except (ValueError, RecursionError) as error:
        raise _refusal(file, place, error) from error
    file.changes.update(sorted(changes))
    if all(message.is_empty for message in chat.messages):
        return ""
    return replace(chat, messages=[_with_known_role(file, place, each) for each in chat.messages])


def _with_known_role(file: OpenFile, place: _Place, message: Message) -> Message:
    """Apply `--data.roles`. Raises UnreadableTextError for a role that neither it nor the chat template names."""
    role = message.role
    if role in ROLES:
        return message
    if meant := file.config.role_names.get(role.lower()):
        return replace(message, role=role_of(meant) or meant)
    template = file.rules.template
    if template is None or any(f"{quote}{role}{quote}" in template.source for quote in "'\""):
        return message
    answers, asks = (
        shell_flags({"--data.roles": f"{file.config.roles},{role[:40]}={meant}".lstrip(",")})
        for meant in ("assistant", "user")
    )
    raise UnreadableTextError(
        f"{file.name}: {file.place(*place)} has the unknown role {role[:40]}; learn its messages with {answers}, "
        f"or only read them with {asks}"
    )


def _refusal(file: OpenFile, place: _Place, error: Exception) -> UnreadableTextError:
    return UnreadableTextError(f"{file.name}: {file.place(*place)}: {error}; mend or remove it")


def _turns(file: OpenFile, layout: Turns, batch: Iterable[tuple[_Place, object]]) -> list[tuple[_Place, Record]]:
    records: list[tuple[_Place, Record]] = []
    for place, record in batch:
        if not isinstance(record, dict):
            raise UnreadableTextError(f"{file.name}: has other values among its messages; remove them")
        file.leave_out(record, layout.columns)
        records.append((place, record))
    return records


def _grouped(
    file: OpenFile, layout: Turns, batches: Iterable[Iterable[tuple[_Place, Record]]]
) -> Iterator[list[Document]]:
    """Join single messages to conversations."""
    if layout.group or layout.parent:
        return _by_id(file, layout, batches)
    if file.rules.rows_apart:
        raise _without_ids(file)
    return _by_roles(file, layout, batches)


def _without_ids(file: OpenFile) -> UnreadableTextError:
    return UnreadableTextError(
        f"{file.name}: has a message in each row, so a protected site needs the id of each one's conversation; "
        "add a column conversation_id"
    )


def _by_id(
    file: OpenFile, layout: Turns, batches: Iterable[Iterable[tuple[_Place, Record]]], *, is_one: bool = False
) -> Iterator[list[Document]]:
    """Join messages by their ids. `is_one`: whether they are one conversation, which is small and may have one role."""
    rows = count()
    read = frozenset(layout.columns)

    def document(turns: Sequence[Turn], changes: set[str]) -> Document:
        file.changes.update(sorted(changes))
        chat = Chat(joined(message for turn in turns for message in turn.messages))
        return file.with_records(chat, turns[0].place, read, *(turn.others for turn in turns))

    with io.BytesIO() if is_one else tempfile.TemporaryFile() as spare:
        conversations = Conversations(spare, layout.order)
        roots = Roots()
        for batch in batches:
            for place, record in batch:
                changes: set[str] = set()
                if messages := _messages(file, layout, place, record, changes):
                    position = position_of(record.get(layout.order), layout.order)
                    ids = (as_text(record.get(name)).strip() if name else "" for name in (layout.own, layout.parent))
                    others = others_of(record, read)
                    turn = Turn(next(rows), file.place(*place), messages, sorted(changes), position, others, *ids)
                    try:
                        conversations.add(layout.conversation(record) if layout.group else roots.of(turn), turn)
                    except ValueError as error:
                        raise _refusal(file, place, error) from error
            yield []  # a trial reads only the beginning of a file
        if len(conversations.roles) == 1 and not is_one:
            raise _one_role(file, layout, f"all rows have the role {min(conversations.roles)[:40]}")
        documents = starmap(document, _branches(file, conversations))
        yield from iter(lambda: list(islice(documents, _BATCH_CONVERSATIONS)), [])


def _branches(file: OpenFile, conversations: Conversations) -> Iterator[tuple[list[Turn], set[str]]]:
    """Yield the turns of each branch of the conversations, with what the user should know of it."""
    try:
        for turns, changes in conversations:
            for number, branch in enumerate(branches(turns)):
                if number and file.rules.rows_apart:  # their common rows would count in each
                    raise ValueError(f"{branch[-1].place}: a protected site takes no second reply to one parent")
                yield branch, changes | {_BRANCHES} if number else changes
    except ValueError as error:
        raise UnreadableTextError(f"{file.name}: {error}; mend or remove it") from error


def _one_role(file: OpenFile, layout: Turns, cause: str) -> UnreadableTextError:
    as_plain = Remedy("column", layout.content, "learn them as plain text with {}")
    return UnreadableTextError(f"{file.name}: {cause}", remedies=[as_plain])


def _by_roles(
    file: OpenFile, layout: Turns, batches: Iterable[Iterable[tuple[_Place, Record]]]
) -> Iterator[list[Document]]:
    """Join messages that have no id of a conversation; `_begins` tells where."""
    rest = iter(batches)
    first: list[tuple[_Place, Record]] = []
    while len(first) <= _ONE_CONVERSATION and (batch := next(rest, None)) is not None:
        first += batch
    speakers = {as_text(record.get(layout.speaker)) for _, record in first[:_MOST_IN_A_ROW]}
    if len(first) >= _MOST_IN_A_ROW and len(speakers) == 1:
        cause = f"its first rows all have the role {min(speakers)[:40]}; if they are sorted by role, {_GROUPING}"
        raise _one_role(file, layout, cause)
    few = len(first) <= _ONE_CONVERSATION
    file.changes[_JOINED] += few

    current: list[Message] = []
    counted: set[str] = set()  # its changes
    records: list[Record] = []
    start = (0, 0)

    def finished() -> Document:
        file.changes.update(sorted(counted))
        counted.clear()
        return file.with_records(Chat(joined(current)), file.place(*start), layout.columns, *records)

    for batch in chain([first], rest):
        ended: list[Document] = []
        for place, record in batch:
            changes: set[str] = set()
            for message in _messages(file, layout, place, record, changes):
                if current and not few and _begins(file, current, message):
                    ended.append(finished())
                    current = []
                    records = []
                start = start if current else place
                current.append(message)
                records.append(record)
                counted.update(changes)
        yield ended
    yield [finished()] if current else []


def _messages(file: OpenFile, layout: Turns, place: _Place, record: Record, changes: set[str]) -> list[Message]:
    try:
        return [_with_known_role(file, place, each) for each in layout.messages(record, changes)]
    except (ValueError, RecursionError) as error:
        raise _refusal(file, place, error) from error


def _begins(file: OpenFile, current: Conversation, message: Message) -> bool:
    """Whether a message begins a conversation: a system's does; where there is none, each new question."""
    if message.role == "system":
        file.changes[_BY_SYSTEM] += current[-1].role != "system"
        return current[-1].role != "system"
    if current[0].role == "system" or (current[-1].role, message.role) != ("assistant", "user"):
        return False
    file.changes[_BY_EXCHANGE] += 1
    return True
