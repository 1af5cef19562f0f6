"""The layouts of conversations as scheme 3 reads them. Frozen: stored runs and released peers depend on it. No I/O."""

import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass

import msgspec

from fedgpt2.data.formats.cells import Columns, Record, parsed
from fedgpt2.data.formats.frozen import FrozenLayout, FrozenTurns
from fedgpt2.model.chat.template import Conversation, Message

__all__ = ["Layout", "Turns", "layout_of", "named_layout", "turns_of"]

# Names of columns and keys, in any case; of several, the first counts.
_LISTS = ("messages", "conversations", "conversation", "chat", "dialogue", "dialog", "turns")
_SYSTEM = ("system", "system_prompt")
_QUESTIONS = ("instruction", "prompt", "question", "query", "problem", "input", "inputs", "user", "human")
_CONTEXTS = ("input", "context")
_ANSWERS = ("output", "response", "completion", "answer", "solution", "target", "targets", "assistant")
_SPEAKERS = ("role", "from", "speaker")
_CONTENTS = ("content", "value", "text", "message")
_GROUPS = ("conversation_id", "dialog_id", "dialogue_id", "chat_id", "thread_id", "session_id", "conv_id")
_ROLES = {
    **dict.fromkeys(("user", "human", "prompter"), "user"),
    **dict.fromkeys(("assistant", "gpt", "chatgpt", "bot", "model", "ai"), "assistant"),
    **{name: name for name in ("system", "developer", "tool")},
}
_BETWEEN = "\n\n"  # an instruction and its input


@dataclass(frozen=True)
class Layout(FrozenLayout):
    """Each record is a conversation. A column holds the text of one message, or a list of messages."""

    roles: tuple[tuple[str, str], ...]  # each column, in order, with the role of its text

    @property
    def columns(self) -> list[str]:
        """The columns that it reads."""
        return [column for column, _ in self.roles]

    def conversation(self, record: Record) -> Conversation:
        """Return the messages of a record; none if it has no text. Raises ValueError for a value of another kind."""
        messages: list[Message] = []
        joins = ""  # the role of the last message, if a further text of that role belongs to it
        for column, role in self.roles:
            value = record.get(column)
            if (turns := _as_turns(value)) is not None:
                messages += (_message(turn) for turn in turns)
                joins = ""
            elif not (text := _text(value, column)).strip():
                continue
            elif not role:
                raise ValueError(f"{column} is no list of messages, but {value!r:.40}")
            elif role == joins:
                messages[-1] = Message(role, messages[-1].content + _BETWEEN + text)
            else:
                messages.append(Message(role, text))
                joins = role
        return messages if any(message.content.strip() or message.further for message in messages) else []


@dataclass(frozen=True)
class Turns(FrozenTurns):
    """Each record is one message."""

    speaker: str
    content: str
    group: str  # the column that tells conversations apart; empty if there is none

    @property
    def columns(self) -> list[str]:
        """The columns that it reads."""
        return [column for column in (self.group, self.speaker, self.content) if column]

    def messages(self, records: Iterable[Record]) -> Iterator[tuple[object, Message]]:
        """Yield the value of `group` and the message of each record but blank ones. Raises ValueError."""
        for record in records:
            turn = {"role": record.get(self.speaker), "content": record.get(self.content)}
            if any(turn.values()):
                yield record.get(self.group), _message(turn)


def layout_of(columns: Columns) -> Layout | None:
    """Return the usual layout that these columns have; None if there is none."""
    lists = [name for name, values in columns.items() if _holds_turns(values)]
    usable = [name for name, values in columns.items() if name in lists or all(map(_is_cell, values))]
    system = [(name, "system") for name in _first(usable, _SYSTEM)]
    question, answer = _first(usable, _QUESTIONS), _first(usable, _ANSWERS)
    if whole := _first(lists, _LISTS) or (lists if len(lists) == 1 and not (question and answer) else []):
        return Layout((*system, (whole[0], "")))
    if not question or not answer:
        return None
    context = _first([name for name in usable if name not in question], _CONTEXTS)
    return Layout((*system, *((name, "user") for name in question + context), (answer[0], "assistant")))


def named_layout(wanted: str, columns: Columns) -> Layout | None:
    """Return the layout that `--data.column` names: a column of messages, or several, the last with the answer."""
    if wanted in columns:
        return Layout(((wanted, ""),)) if _holds_turns(columns[wanted]) else None
    *asking, answer = (name.strip() for name in wanted.split(","))
    if not asking or not {*asking, answer} <= columns.keys():
        return None
    roles = ((name, "system" if name.lower() in _SYSTEM else "user") for name in asking)
    return Layout((*roles, (answer, "assistant")))


def turns_of(columns: Columns) -> Turns | None:
    """Return the columns of records that are single messages of a user and an assistant; None for other records."""
    speaker, content = _first(columns, _SPEAKERS), _first(columns, _CONTENTS)
    if not speaker or not content:
        return None
    if not {"user", "assistant"} <= {_ROLES.get(str(value).lower()) for value in columns[speaker[0]]}:
        return None
    return Turns(speaker[0], content[0], "".join(_first(columns, _GROUPS)))


def _has_speaker(value: object) -> bool:
    return isinstance(value, dict) and any(isinstance(value.get(key), str) for key in _SPEAKERS)


def _first(names: Iterable[str], usual: Sequence[str]) -> list[str]:
    """Return the name that comes first in `usual`, if there is one."""
    return sorted((name for name in names if name.lower() in usual), key=lambda name: usual.index(name.lower()))[:1]


def _holds_turns(values: Sequence[object]) -> bool:
    """Whether some value is a list of messages. One with a content is needed, since people in a list have roles too."""
    firsts = (turns[0] for value in values if (turns := _as_turns(value)))
    return any(key in turn for turn in firsts for key in _CONTENTS)


def _as_turns(value: object) -> list[Record] | None:
    """Return a list of messages, which a table's cell has as JSON or as pandas prints it; None for another value."""
    if isinstance(value, str) and value.startswith("[") and value[1:20].lstrip().startswith("{"):
        value = parsed(value)
    if not isinstance(value, list) or (value and not _has_speaker(value[0])):
        return None
    return value


def _is_cell(value: object) -> bool:
    return value is None or isinstance(value, str | int | float)


def _message(turn: object) -> Message:
    if not isinstance(turn, dict) or not (speaker := next((key for key in _SPEAKERS if turn.get(key)), None)):
        raise ValueError(f"a message has no role: {turn!r:.40}")
    content = next((key for key in _CONTENTS if turn.get(key) is not None), _CONTENTS[0])
    role = str(turn[speaker])
    further = {str(key): value for key, value in turn.items() if key not in (speaker, content) and value is not None}
    try:  # tables have dates and bytes, which JSON lacks
        plain = further and msgspec.to_builtins(further, enc_hook=str, str_keys=True)
    except TypeError as error:
        raise ValueError(f"a message has a key that is no string: {further!r:.40}") from error
    return Message(_ROLES.get(role.lower(), role), _content(turn.get(content)), plain)


def _content(value: object) -> str:
    """Return the text of a message, which OpenAI's format may give in parts."""
    if not isinstance(value, list):
        return _text(value, "a message's content")
    parts = [part.get("text") if isinstance(part, dict) else part for part in value]
    if not all(isinstance(part, str) for part in parts):
        raise ValueError("a message has a part that is no text, such as an image")
    return "".join(map(str, parts))


def _text(value: object, what: str) -> str:
    if value is None or (isinstance(value, float) and math.isnan(value)):
        return ""
    if not _is_cell(value):
        raise ValueError(f"{what} is no string, but {value!r:.40}")
    return str(value)
