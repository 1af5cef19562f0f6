"""The tables of the ledger's SQLite file: their layout, the hash chain of the entries, statements and slots.

head_0 = SHA-256(run_id), and entry n has head_n = SHA-256(head_{n-1} ‖ body_n), where ‖ joins two texts. Receipts name
a head, so that miners can check the ledger.
"""

import hashlib
import sqlite3
import zlib
from collections.abc import Collection, Iterable, Sequence
from itertools import chain
from typing import NamedTuple

import msgspec

from fedgpt2.protocol.messages import Envelope, decode, encode
from fedgpt2.system.storage.database import Database
from fedgpt2.types import Digest, Hotkey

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


# --- The tables of the ledger's SQLite file.
# meta          values of the run, such as its id, the names of its miners and the ranking after the last round
# entries       rounds, checkpoints, resumes and opening accounts; see `ledger.ledger` and `ledger.hash_chain`
# conversions   for a round that a migration has converted: its RoundRecord. The entry keeps its body, and so its head
# statements    for a round of a run with followers: what its leader has signed, see `ledger.hash_chain`
# published     for such a round, if this validator led it: the record that it has signed, before the audits
# slots         the slot of each miner, see `ledger.hash_chain`
# axons         the hotkey at each miner's address
# admissions    the contributions admitted to the round in progress
# plans         the plans of the rounds that a restart may repeat
# outbox        undelivered receipts
# summaries     of all rounds up to some rounds; a restarted validator reads only the rounds after the newest

FORMAT = "4"  # of a run directory; `validator.run.migration` converts earlier ones

TABLES = (
    "CREATE TABLE IF NOT EXISTS meta (key TEXT PRIMARY KEY, value TEXT NOT NULL) WITHOUT ROWID",
    """CREATE TABLE IF NOT EXISTS entries (
    seq INTEGER PRIMARY KEY, kind TEXT NOT NULL CHECK (kind IN ('round', 'resume', 'checkpoint')),
    round INTEGER NOT NULL, attempt INTEGER NOT NULL, checkpoint TEXT, body TEXT NOT NULL, head TEXT NOT NULL)""",
    "CREATE INDEX IF NOT EXISTS entries_by_round ON entries (round)",
    "CREATE TABLE IF NOT EXISTS conversions (seq INTEGER PRIMARY KEY, body TEXT NOT NULL)",
    """CREATE TABLE IF NOT EXISTS statements (
    seq INTEGER PRIMARY KEY, term INTEGER NOT NULL, head TEXT NOT NULL, statement TEXT)""",
    "CREATE TABLE IF NOT EXISTS published (seq INTEGER PRIMARY KEY, body TEXT NOT NULL)",
    """CREATE TABLE IF NOT EXISTS slots (
    slot INTEGER PRIMARY KEY, hotkey TEXT NOT NULL UNIQUE, used INTEGER NOT NULL)""",
    "CREATE TABLE IF NOT EXISTS axons (address TEXT PRIMARY KEY, hotkey TEXT NOT NULL) WITHOUT ROWID",
    """CREATE TABLE IF NOT EXISTS admissions (
    round INTEGER NOT NULL, attempt INTEGER NOT NULL, hotkey TEXT NOT NULL,
    work_id TEXT NOT NULL, digest TEXT NOT NULL, tokens INTEGER NOT NULL,
    PRIMARY KEY (round, attempt, hotkey)) WITHOUT ROWID""",
    "CREATE TABLE IF NOT EXISTS plans (round INTEGER PRIMARY KEY, body TEXT NOT NULL)",
    """CREATE TABLE IF NOT EXISTS outbox (
    work_id TEXT PRIMARY KEY, seq INTEGER NOT NULL, receipt TEXT NOT NULL) WITHOUT ROWID""",
    "CREATE TABLE IF NOT EXISTS summaries (round INTEGER PRIMARY KEY, body TEXT NOT NULL)",
)


# --- The ledger's table of the statements that a leader has signed of its rounds (`protocol.following`).
# A leader signs the record of a round before it audits the miners, and every validator's entry holds its own audits. So
# the head that the miners' receipts quote is not that of an entry. The leader's is SHA-256(head of its entry before ‖
# the signed record), and it keeps that record. A follower can only note the head.


class Signed(NamedTuple):
    """What the leader of a round has signed of it."""

    term: int
    head: str  # of the leader's ledger after the round, as the receipts state it
    statement: Envelope | None  # None if the leader served no followers at the time
    record: str = ""  # JSON of the signed record, if this validator is the leader


class Statements:
    """The tables `statements` and `published`. All methods block."""

    def __init__(self, db: Database) -> None:
        self._db = db

    @staticmethod
    def add(transaction: sqlite3.Connection, seq: int, signed: Signed) -> None:
        """Store what belongs to the ledger's entry `seq`."""
        statement = encode(signed.statement).decode() if signed.statement else None
        transaction.execute("INSERT INTO statements VALUES (?, ?, ?, ?)", (seq, signed.term, signed.head, statement))
        if signed.record:
            transaction.execute("INSERT INTO published VALUES (?, ?)", (seq, pack(signed.record)))

    def of(self, number: int) -> Signed:
        """Return what was signed of the newest round with this number; nothing for round 0."""
        rows = self._db.rows(
            "SELECT coalesce(term, 0), coalesce(statements.head, entries.head), statement FROM entries "
            "LEFT JOIN statements USING (seq) WHERE kind = 'round' AND round = ? ORDER BY seq DESC LIMIT 1",
            number,
        )
        term, head, statement = rows[0] if rows else (0, "", None)
        return Signed(term, head, decode(statement, Envelope) if statement else None)

    def term(self) -> int:
        """Return the highest term of any round."""
        return int(self._db.rows("SELECT coalesce(max(term), 0) FROM statements")[0][0])

    def heads(self) -> set[str]:
        """Return the heads that receipts may quote beside those of the entries. Own ones are computed again."""
        ((run_id,),) = self._db.rows("SELECT value FROM meta WHERE key = 'run_id'")
        query = "SELECT head, published.body FROM published LEFT JOIN entries ON entries.seq = published.seq - 1"
        with self._db.walk(query) as rows:
            own = {next_head(before or next_head(run_id), unpack(body)) for before, body in rows}
        return self.foreign_heads().union(own)

    def foreign_heads(self) -> set[str]:
        """Return the heads of other validators' ledgers after the rounds that they led, discarded ones included."""
        query = "SELECT head FROM statements WHERE seq NOT IN (SELECT seq FROM published)"
        return {head for (head,) in self._db.rows(f"{query} EXCEPT SELECT head FROM entries")}  # noqa: S608


# --- Decide which miner has which slot. A slot is the number that decides a miner's part of the text.

Lease = tuple[int, Hotkey, int]  # a slot, its miner, and the last round in which it was used


def give_slots(
    held: Sequence[Lease], hotkeys: Collection[Hotkey], max_slots: int, lapsed_before: int
) -> dict[Hotkey, int]:
    """Return the slots of the miners `hotkeys`, in their order; a miner gets none if no slot is free.

    `held`: least recently used first. New miners first get slots that were never used, then those
    that were last used before round `lapsed_before`.
    """
    own = {hotkey: slot for slot, hotkey, _ in held if slot < max_slots}
    used, kept = {*own.values()}, {own[hotkey] for hotkey in hotkeys if hotkey in own}
    new = (slot for slot in range(max_slots) if slot not in used)
    lapsed = (slot for slot, _, last in held if slot < max_slots and slot not in kept and last < lapsed_before)
    free = chain(new, lapsed)
    given = {hotkey: own[hotkey] if hotkey in own else next(free, None) for hotkey in hotkeys}
    return {hotkey: slot for hotkey, slot in given.items() if slot is not None}
