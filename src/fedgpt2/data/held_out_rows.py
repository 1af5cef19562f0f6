"""Which rows are held out, and which a model has been trained on. No I/O.

A conversation's *draw* is a hash of its question, read as a fraction. It is held out if that is below `HELD_OUT_SHARE`,
so it keeps its side in any file, beside any other rows, and with any answer. `preparation.held_out_conversations` has
the exceptions, as for tiny files, so a run also remembers the `Keys` of its rows. They could confirm a guess of the
text, so never send them.
"""

from collections.abc import Iterable
from enum import StrEnum
from functools import cached_property
from typing import NamedTuple

import blake3
import numpy as np
from msgspec import Struct
from numpy.typing import NDArray

from fedgpt2.model.chat.messages import Chat

HELD_OUT_SHARE = 0.1
_GREETING = 20  # characters; a shorter first message may be that of all conversations, so the next ones count too


class SplitRule(StrEnum):
    """How the held-out conversations are drawn. Plain text gives about a tenth of each data set, except by `DRAW`."""

    QUESTION = "question"  # by their draws, but at least two, and not too many
    SITE = "site"  # by their draws alone, since other sites may have the same rows
    DRAW = "draw"  # the same, and the side of plain text too follows from its own document alone
    TEXT = "text"  # a tenth, by the hashes of their texts, where a manifest lacks `SPLIT_BY_QUESTION`


class Keys(NamedTuple):
    """The hashes by which a row is known, of 64 bits each. For plain text, both are its `text_key`."""

    question: int
    whole: int


def text_key(text: bytes) -> int:
    """Return the hash of a text without the white space at its ends."""
    return int.from_bytes(blake3.blake3(text.strip()).digest(8), "little")


def keys_of(chat: Chat) -> Keys:
    """Return the keys of a conversation, which depend neither on its file nor on a template."""
    whole = "\0".join(f"{each.role}\0{each.content.strip()}{each.calls or ''}" for each in chat.messages)
    question = ""
    for message in chat.messages:
        if message.role == "user" and len(question) < _GREETING:
            question = " ".join([*question.split(), *message.content.casefold().split()])
    return Keys(*(text_key(text.encode(errors="replace")) for text in (question or whole, whole)))


def draw_of(key: int) -> float:
    """Return a key as a fraction from 0 to 1."""
    return key / 2**64


def to_bytes(*keys: NDArray[np.uint64]) -> bytes:
    """Return the different keys of some arrays, in ascending order."""
    return np.unique(np.concatenate([each.ravel() for each in keys])).astype("<u8").tobytes()


class Seen(Struct, frozen=True, dict=True):
    """The rows that a model may have been trained on."""

    keys: bytes = b""  # see `to_bytes`
    lowest_draw: float = HELD_OUT_SHARE  # no conversation among them has a lower one; this may be published
    is_complete: bool = True  # if not, keys are missing, and every row from `lowest_draw` on counts

    @classmethod
    def from_draw(cls, draw: float) -> "Seen":
        """Return all rows that have at least this draw."""
        return cls(lowest_draw=draw, is_complete=False)

    def has(self, row: Keys) -> bool:
        """Whether the row, or another with its question, is among them."""
        if not self.is_complete and draw_of(row.question) >= self.lowest_draw:
            return True
        wanted = np.array(row, np.uint64)
        return bool((self._sorted.searchsorted(wanted, "left") < self._sorted.searchsorted(wanted, "right")).any())

    def __bool__(self) -> bool:
        """Whether there are any."""
        return bool(self.keys) or not self.is_complete

    def __or__(self, other: "Seen") -> "Seen":
        """Return the rows of both."""
        lowest = min(self.lowest_draw, other.lowest_draw)
        return Seen(to_bytes(self._sorted, other._sorted), lowest, self.is_complete and other.is_complete)

    @cached_property
    def _sorted(self) -> NDArray[np.uint64]:
        return np.frombuffer(self.keys, "<u8")


class Sides(Struct, frozen=True, dict=True):
    """The rows of a data set on each side of its split."""

    trained: Seen = Seen()
    held_out: dict[int, Keys] = {}  # by the `text_key` of each as it is rendered
    earlier: Seen = Seen()  # the rows of the runs from which this one goes on

    @property
    def seen(self) -> Seen:
        """All rows that the run's model has been trained on."""
        return self.trained | self.earlier

    def reported(self, chats: Iterable[Chat]) -> list[Chat]:
        """Return the different `chats` that are held out, also with an edited answer, and were never trained on."""
        rows = {keys_of(chat): chat for chat in chats}
        return [chat for keys, chat in rows.items() if self._is_reported(keys)]

    def _is_reported(self, row: Keys) -> bool:
        is_edited = row.question in self._held_out_keys and not self.trained.has(row)
        return (row.whole in self._held_out_keys or is_edited) and not self.earlier.has(row)

    @cached_property
    def _held_out_keys(self) -> set[int]:
        return {key for keys in self.held_out.values() for key in keys}
