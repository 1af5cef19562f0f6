"""A protected site's data as units, of which none has any effect on another (data scheme 6). No I/O.

A *unit* is what the guarantee hides: one whole record, or all records of one person. Its key and its side follow from
its own text or id. The hashes here could confirm a guess of a text, so they never leave the site.
"""

import json
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from functools import cached_property

import blake3
import msgspec

from fedgpt2.data.held_out_rows import draw_of, keys_of, text_key
from fedgpt2.model.chat.messages import Chat

PERSON = "person"
PROTECTED_SHARE = 0.05  # of the units are held out; they decide nothing, and all that train help against the noise


@dataclass(frozen=True)
class Record:
    """A plain text or a conversation, with all that a run reads of it."""

    content: str | Chat  # without its place and its other columns
    has_reasoning_column: bool = False  # see `Layout.reasoning`
    place: str = field(default="", compare=False)  # in its file, for the owner's screen alone

    @cached_property
    def digest(self) -> bytes:
        """A hash that two records share only if every run reads them alike."""
        return _hash([self.content, self.has_reasoning_column])


@dataclass(frozen=True)
class Unit:
    """Records that are clipped together, count once, and lie on one side of the split."""

    key: bytes
    records: Sequence[Record]  # different ones, in the order of their digests
    is_held_out: bool = False


@dataclass(frozen=True)
class SealedSet:
    """All that a run knows of a site's files."""

    noun: str  # what a unit is: "record", "conversation", "file", "line", "paragraph" or `PERSON`
    units: Sequence[Unit]  # in the order of their keys

    @cached_property
    def digest(self) -> str:
        """A hash that changes with any unit."""
        units = [[unit.key, unit.is_held_out, [each.digest for each in unit.records]] for unit in self.units]
        return _hash([self.noun, units]).hex()

    def side(self, *, held_out: bool) -> list[Unit]:
        """Return the units that are held out, or those that train."""
        return [unit for unit in self.units if unit.is_held_out is held_out]


def seal(records: Iterable[tuple[Record, str, bool]], noun: str, *, draws: bool) -> SealedSet:
    """Return the units of some records, each with the id of its person, and whether its owner has held it out.

    `draws`: whether a unit is also held out if the hash of its id, question or text says so, at every site alike.
    """
    members: defaultdict[bytes, dict[bytes, Record]] = defaultdict(dict)
    held_out = set()
    for record, person, is_named in records:
        key = _hash([PERSON, person]) if noun == PERSON else record.digest
        members[key].setdefault(record.digest, record)
        draw = int.from_bytes(key[:8], "little") if noun == PERSON else _draw(record.content)
        if is_named or (draws and draw_of(draw) < PROTECTED_SHARE):
            held_out.add(key)
    ordered = ((key, [own[digest] for digest in sorted(own)]) for key, own in sorted(members.items()))
    return SealedSet(noun, [Unit(key, own, key in held_out) for key, own in ordered])


def _draw(content: str | Chat) -> int:
    return keys_of(content).question if isinstance(content, Chat) else text_key(content.encode())


def _hash(value: object) -> bytes:
    return blake3.blake3(json.dumps(msgspec.to_builtins(value)).encode()).digest(16)
