"""Gather single messages by the ids of their conversations, wherever their rows are in a file. Blocking.

Any conversation may go on in the last row, so the messages wait in a temporary file.
"""

import json
import math
from array import array
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from itertools import pairwise
from typing import IO, Any

import msgspec

from fedgpt2.data.formats.record_values import as_text
from fedgpt2.model.chat.messages import Message

_APART = "conversations have rows that are apart, and are joined by their id"
_SORTED = "conversations have their rows in another order, and are sorted by the column {}"
_ROLE_ORDER = {"system": 0, "user": 1}  # of messages with the same number; all others follow
_ONLY_TIMES = ("time", "date")  # in these columns, a number may be a duration


class Turn(msgspec.Struct, frozen=True, array_like=True):
    """The messages of one row."""

    row: int  # from 0, among the rows that have messages
    place: str  # in its file, such as "line 7"
    messages: Sequence[Message]
    changes: Sequence[str]  # see `messages_of`
    position: float | None  # see `position_of`
    others: dict[str, Any]  # see `Chat`
    own: str = ""  # its id,
    parent: str = ""  # and that of the message to which it replies

    @property
    def role(self) -> str:
        """That of its first message."""
        return self.messages[0].role


def position_of(value: object, column: str) -> float | None:
    """Return the value of a column that orders messages as a number; None unless it is a number or an ISO time.

    >>> position_of("3", "turn"), position_of("1970-01-01 00:01", "time"), position_of("noon", "time")
    (3.0, 60.0, None)
    """
    text = as_text(value).strip()
    with suppress(ValueError):
        number = float(text)
        return number if math.isfinite(number) and column.lower() not in _ONLY_TIMES else None
    with suppress(ValueError, OverflowError):
        time = datetime.fromisoformat(text)
        return time.replace(tzinfo=time.tzinfo or UTC).timestamp()
    return None


class Conversations:
    """Collects the turns of a file. The methods may raise OSError."""

    def __init__(self, spare: IO[bytes], order: str) -> None:
        """`spare`: an empty file. `order`: the column of the positions."""
        self._spare = spare
        self._order = order
        self._offsets: defaultdict[str, array[int]] = defaultdict(partial(array, "q"))
        self._last = ""
        self._roles: list[str] = []  # as they follow each other, up to the first that comes back
        self._positions: dict[str, float] = {}  # the latest of each conversation
        self._is_in_order = True  # whether no position so far is below an earlier one of its conversation

    def add(self, conversation: str, turn: Turn) -> None:
        """Add the turn of the next row. Without an id, it belongs to the conversation of the row above."""
        self._last = conversation or self._last
        if self._roles[-1:] != [turn.role] and len(self._roles) == len({*self._roles}):
            self._roles.append(turn.role)
        if turn.position is not None:
            self._is_in_order &= turn.position >= self._positions.get(self._last, turn.position)
            self._positions[self._last] = turn.position
        self._offsets[self._last].append(self._spare.tell())
        self._spare.write(json.dumps(msgspec.to_builtins(turn)).encode() + b"\n")

    @property
    def roles(self) -> set[str]:
        """The first roles that it has met; more than one, if the file has."""
        return {*self._roles}

    def __iter__(self) -> Iterator[tuple[list[Turn], set[str]]]:
        """Yield the conversations in the order of their first rows, each with what the user should know of it.

        Raises ValueError if the rows are sorted by their roles, and nothing tells the order of a conversation.
        """
        is_by_role = len(self._offsets) > 1 and len(self._roles) == len(self.roles)
        for offsets in self._offsets.values():
            for turns in _without_reused_id([self._read(offset) for offset in offsets]):
                changes = {change for turn in turns for change in turn.changes}
                if turns[-1].row - turns[0].row >= len(turns):
                    changes.add(_APART)
                ordered = turns if self._is_in_order else _ordered(turns)
                if ordered != turns:
                    changes.add(_SORTED.format(self._order[:40]))
                elif is_by_role and not any(turn.parent for turn in turns):
                    ordered = _by_role(turns)
                yield ordered, changes

    def _read(self, offset: int) -> Turn:
        self._spare.seek(offset)
        return msgspec.convert(json.loads(self._spare.readline()), Turn)


def _without_reused_id(turns: list[Turn]) -> Iterator[list[Turn]]:
    """Divide the turns of an id where it comes back with a second system message, as in files that were joined."""
    start = 0
    for place, (before, turn) in enumerate(pairwise(turns), 1):
        if turn.row > before.row + 1 and turns[0].role == turn.role == "system" != before.role:
            yield turns[start:place]
            start = place
    yield turns[start:]


def _by_role(turns: list[Turn]) -> list[Turn]:
    """Sort the turns of a file whose own order says nothing. Raises ValueError if that is in doubt."""
    if all(turn.position is not None for turn in turns):
        return _ordered(turns)
    roles = [turn.role for turn in turns]
    if len({*roles}) < len(roles) and len({*roles}) > 1:
        raise ValueError(f"{turns[0].place}: the rows are sorted by role, and no column turn orders this conversation")
    return sorted(turns, key=lambda turn: _ROLE_ORDER.get(turn.role, 2))


def _ordered(turns: list[Turn]) -> list[Turn]:
    """Sort the turns by their positions, unless these are missing, or leave their order open."""
    positions = [turn.position for turn in turns if turn.position is not None]
    if len(positions) < len(turns):
        return turns
    keys = [(position, _ROLE_ORDER.get(turn.role, 2)) for position, turn in zip(positions, turns, strict=True)]
    if len(set(keys)) == len(keys):
        return [turns[place] for place in sorted(range(len(turns)), key=keys.__getitem__)]
    is_reversed = positions[0] > positions[-1] and positions == sorted(positions, reverse=True)
    return turns[::-1] if is_reversed else turns
