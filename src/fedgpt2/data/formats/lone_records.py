"""Read one record of a protected site without the rest of its file. No I/O.

The functions get nothing but that record and the flags, and keep only caches of pure functions. So their guesses, right
or wrong, cannot carry anything from one record to another.
"""

import io
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import lru_cache
from typing import NamedTuple

from fedgpt2.config import DataSource
from fedgpt2.data.formats import layout_choice
from fedgpt2.data.formats.column_names import LISTS, SYSTEM, USUAL_NAMES, words_in
from fedgpt2.data.formats.column_paths import ColumnPath
from fedgpt2.data.formats.columns import without_person
from fedgpt2.data.formats.layouts import Layout, Turns, request_in
from fedgpt2.data.formats.messages import role_of
from fedgpt2.data.formats.open_file import Document, FileRow, OpenFile, is_marked_held_out
from fedgpt2.data.formats.own_words import Wording
from fedgpt2.data.formats.record_values import (
    Columns,
    Record,
    as_text,
    first_named,
    is_missing,
    named_columns,
    parsed,
    truth,
)
from fedgpt2.data.formats.records import conversation_of, documents_of
from fedgpt2.data.formats.split_column import is_split_key, may_name_sides, side_named
from fedgpt2.data.reading_rules import Rules
from fedgpt2.errors import UnreadableTextError
from fedgpt2.model.chat.messages import Chat
from fedgpt2.model.chat.template import ChatTemplate

_OF_MESSAGES = ("tool_calls", "tool_call_id", "reasoning_content")  # the further keys that templates read
_REMEMBERED = 1024  # sets of names
_STRUCTURED = re.compile(r"\s*([\[{]|(Human|Assistant|USER|ASSISTANT|FUNCTION RESPONSE):)")  # JSON, or a transcript

_Path = tuple[str, ...]  # keys from a record down to a value, in lower case and without the places in lists


class MessageIds(NamedTuple):
    """The ids in a row that is one message; each is empty if the row has none."""

    conversation: str
    own: str
    parent: str


class LoneRecord(NamedTuple):
    """What a record is by itself."""

    document: Document
    has_reasoning: bool  # whether a column of reasoning is read
    is_held_out: bool  # by a column such as `split`
    unread: Sequence[str]  # the columns and nested keys, such as `meta.user`, that have a value and are not read


def message_ids(row: object, config: DataSource) -> MessageIds | None:
    """Return the ids of a row that is one message of a conversation; None for any other row."""
    if config.wanted or not isinstance(row, dict):
        return None
    turns = layout_choice.turns_named(tuple(row))
    speaker = row.get(turns.speaker)
    has_role = turns.speaker and (role_of(speaker) or str(speaker).lower() in config.role_names)
    if not has_role or not (turns.content or "tool_calls" in row or "function_call" in row):
        return None
    return MessageIds(*(as_text(row[name]).strip() if name else "" for name in (turns.group, turns.own, turns.parent)))


def read_alone(name: str, rows: Sequence[FileRow], config: DataSource, rules: Rules) -> LoneRecord:
    """Read one row, or the messages of one conversation. `name`: their file's. Raises UnreadableTextError."""
    file = _LoneFile(name, rows, config, rules)
    records = [row.value for row in rows if isinstance(row.value, dict)]
    if not records:
        ((document,),) = documents_of(file, [[rows[0].value]])
        return LoneRecord(document, has_reasoning=False, is_held_out=False, unread=_message_keys(document, ""))
    how: Layout | Turns | str
    try:
        if message_ids(records[0], config):
            how = layout_choice.turns_named(tuple(dict.fromkeys(key for record in records for key in record)))
        else:
            cells = tuple((key, _outline(value)) for key, value in records[0].items())
            is_flat = all(isinstance(value, str) for _, value in cells)
            how = (_flat_layout if is_flat else _layout)(cells, config, rules.template, rows[0].has_only_text)
        if isinstance(how, str):
            document = file.with_records(as_text(records[0].get(how)), "", (how,), records[0])
        else:
            document = conversation_of(file, how, records)
    except ValueError as error:
        raise UnreadableTextError(f"{name}: {rows[0].place}: {error}; mend or remove it") from error
    read = _read_paths(how, records[0])
    unread = [key for record in records for key in _unread(record, read)]
    if isinstance(how, Layout):
        unread += _message_keys(document, f"{next((column for column, role in how.roles if not role), how.answer)}.")
    has_reasoning = isinstance(how, Layout) and bool(how.reasoning)
    return LoneRecord(document, has_reasoning, is_marked_held_out(document), [*dict.fromkeys(unread)])


class _LoneFile(OpenFile):
    """An empty file that names the places of some rows of another."""

    def __init__(self, name: str, rows: Sequence[FileRow], config: DataSource, rules: Rules) -> None:
        super().__init__("", io.BytesIO(), config, rules)
        self.name = name
        self._places = [row.place for row in rows]

    def place(self, number: int, line: int = 0) -> str:
        return self._places[number - 1]


def _outline(value: object) -> object:
    """Return as much of a cell as bears on the layout: any ordinary text or number is the same few words."""
    if isinstance(value, list | dict):
        return value
    text = "" if is_missing(value) else str(value)
    return text if not text or truth(text) is not None or _STRUCTURED.match(text) else "a few words"


def _layout(
    cells: tuple[tuple[str, object], ...], config: DataSource, template: ChatTemplate | None, has_only_text: bool
) -> Layout | str:
    """Return the layout of a record, or the column with its text; "" if it has none. Raises ValueError."""
    record = dict(cells)
    columns = without_person(config, {name: [value] for name, value in record.items()})
    if config.has_wording:
        wordings = _wordings(tuple(record), config, has_only_text=has_only_text)
        layout: Layout | None = layout_choice.worded_layout(wordings, columns)
    elif config.column:
        if config.column not in record and not named_columns(config.column, record):
            columns = {name.strip(): [None] for name in config.column.split(",")} | dict(columns)
        layout = layout_choice.named_layout(config.column, columns)
    else:
        layout = layout_choice.layout_of(columns)
        if not layout and not first_named(columns, USUAL_NAMES) and (turns := first_named(columns, LISTS)):
            layout = layout_choice.named_layout(turns, columns)
    if layout is None:
        return config.column or _text_column(columns)
    return layout_choice.with_reasoning(layout, columns, template, is_named=bool(config.wanted))


_flat_layout = lru_cache(maxsize=_REMEMBERED)(_layout)


@lru_cache(maxsize=_REMEMBERED)
def _wordings(names: tuple[str, ...], config: DataSource, *, has_only_text: bool) -> tuple[Wording, ...]:
    """Return `--data.question` and `--data.answer` for a record with these columns. Raises ValueError."""
    paths = [part.path for parts in config.wordings for part in parts if not isinstance(part, str)]
    # A JSON record may lack a key that others have, and that is an empty value.
    lacking = [re.split(r"[.\[]", path)[0].strip() for path in paths if not ColumnPath.among(path, names)]
    columns = dict.fromkeys([*names, *lacking], ())
    return tuple(Wording.of(parts, columns, spelt=names if has_only_text else ()) for parts in config.wordings)


def _text_column(columns: Columns) -> str:
    """Return the column with a usual name, or else the first that has a value and may be a text."""
    filled = [name for name, (value,) in columns.items() if not is_missing(value)]
    usual = first_named(filled, USUAL_NAMES) or first_named(columns, (*USUAL_NAMES, *LISTS))
    if usual:
        return usual if columns[usual][0] not in ([], "[]") or usual.lower() in USUAL_NAMES else ""
    others = (name for name in filled if not (may_name_sides(name) or name.lower() in SYSTEM or "id" in words_in(name)))
    return next(others, "")


def _read_paths(how: Layout | Turns | str, record: Record) -> set[_Path]:
    """Return the paths of the values that are read whole."""
    if isinstance(how, str):
        return {(how.lower(),)}
    if isinstance(how, Turns):
        return {(name.lower(),) for name in how.columns}
    read: set[_Path] = set()
    for name in replace(how, wordings=()).columns if how.wordings else how.columns:
        within = [("messages",), ("tools",)] if request_in(record.get(name)) else [()]
        read.update((name.lower(), *keys) for keys in within)
    for wording in how.wordings:
        read.update(each for path in wording.paths for each in _keys_of(path))
    return read


def _keys_of(path: ColumnPath) -> Iterator[_Path]:
    keys: list[str] = []
    for step in path.steps:
        if step.column:  # its value chooses among all that lies below
            break
        keys += [] if step.key.lstrip("-").isdecimal() else [step.key.lower()]
    yield from ((name.lower(), *keys) for name in path.alike or [path.start])
    yield from ((step.column.lower(),) for step in path.steps if step.column)


def _unread(value: object, read: set[_Path], above: tuple[str, ...] = ()) -> Iterator[str]:
    """Yield the names of the values within `value`, which lies at `above`, that no path in `read` covers."""
    path = tuple(map(str.lower, above))
    if path in read:
        return
    is_entered = any(each[: len(path)] == path for each in read)
    nested = parsed(value)
    if isinstance(nested, Mapping):
        for key, each in nested.items():
            yield from _unread(each, read, (*above, str(key)))
    elif isinstance(nested, list) and (is_entered or not nested):
        for each in nested:
            yield from _unread(each, read, above)
    elif not is_missing(value):
        name = ".".join(above)
        if not (side_named(value) and (may_name_sides(name) or is_split_key(name))):
            yield name


def _message_keys(document: Document, prefix: str) -> list[str]:
    """Return the further keys of a conversation's messages, such as `user_id`. The name of a tool is none."""
    messages = document.messages if isinstance(document, Chat) else ()
    keys = ((each.role, key) for each in messages for key in each.further if key not in _OF_MESSAGES)
    return [prefix + key for role, key in keys if (role, key) != ("tool", "name")]
