"""The hash chain of the ledger's entries, and its check.

head_0 = SHA-256(run_id), and entry n has head_n = SHA-256(head_{n-1} ‖ body_n), where ‖ joins two texts. Receipts name
a head, so that miners can check the ledger.
"""

import hashlib
import zlib
from collections.abc import Iterable
from typing import NamedTuple

import msgspec

from fedgpt2.types import Digest

_COMPRESSION = 1  # zlib's fastest level; the highest one saves only another twentieth


class Entry(NamedTuple):
    """A row of the ledger's table `entries`."""

    seq: int  # 1 for the first
    kind: str  # round | resume | checkpoint
    round: int
    body: str | bytes  # see `unpack`
    head: Digest


class _Body(msgspec.Struct, frozen=True):
    """The fields of a body that the check of the hash chain reads."""

    round: int | None = None
    resumed_after: int | None = None
    checkpoint: str | None = None
    conversions: Digest | None = None


def pack(body: str) -> bytes:
    """Compress a body for the ledger."""
    return zlib.compress(body.encode(), _COMPRESSION)


def unpack(stored: str | bytes) -> str:
    """Return a stored body, compressed or text, as text; empty if it is damaged, which no check accepts."""
    try:
        return stored if isinstance(stored, str) else zlib.decompress(stored).decode()
    except (zlib.error, UnicodeError):
        return ""


def next_head(head: str, body: str = "") -> Digest:
    """Return the head after an entry with `body`; for a run's id without a body, head_0."""
    return Digest(hashlib.sha256((head + body).encode()).hexdigest())


def conversions_digest(rows: Iterable[tuple[int, str | bytes]]) -> Digest | None:
    """Hash the converted records, given as (number of the entry, stored body) in order; None if there are none."""
    digest = None
    for seq, stored in rows:
        digest = next_head(digest or "", f"{seq}{unpack(stored)}")
    return digest


def first_broken(run_id: str, entries: Iterable[Entry], conversions: Digest | None) -> Entry | None:
    """Return the first entry that does not follow from the hash chain; None if all do.

    An entry's kind and round are not hashed, so they are compared with its body. A body that quotes a digest of the
    converted records must quote `conversions`.
    """
    head = next_head(run_id)
    for place, entry in enumerate(entries, 1):
        body = unpack(entry.body)
        head = next_head(head, body)
        if (place, head) != (entry.seq, entry.head) or not _describes(body, entry, conversions):
            return entry
    return None


def _describes(body: str, entry: Entry, conversions: Digest | None) -> bool:
    try:
        found = msgspec.json.decode(body, type=_Body)
    except msgspec.DecodeError:
        return False
    if found.resumed_after is not None:
        return (entry.kind, entry.round) == ("resume", found.resumed_after) and found.conversions in (None, conversions)
    return (entry.kind, entry.round) == ("round" if found.checkpoint is None else "checkpoint", found.round)
