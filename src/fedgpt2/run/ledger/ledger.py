"""The ledger: an SQLite file in which each finished round is committed. Its entries are never changed, only added.

There are three kinds of entries: a round, whose body is the JSON of a RoundRecord; a checkpoint that was written after
its round was committed; and a resume, which discards the rounds after the checkpoint that was loaded. A round is valid
unless a later resume discards it. A resume may also have the accounts with which the ranking begins anew. The entries
form a hash chain (`ledger.hash_chain`); `ledger.tables` lists what else the file holds.

Each method that writes does so in one transaction. All methods block on the disk, and may be called from any thread.
"""

import contextlib
import sqlite3
import time
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import starmap, takewhile
from pathlib import Path

import msgspec

from fedgpt2.errors import ProtocolError, RunDirectoryError
from fedgpt2.protocol.messages import Receipt, decode, encode
from fedgpt2.protocol.miner_name import clean_name
from fedgpt2.protocol.round_record import RoundRecord, decode_record, encode_record
from fedgpt2.run.ledger.hash_chain import Entry, conversions_digest, first_broken, next_head, pack, unpack
from fedgpt2.run.ledger.receipts import receipts_of
from fedgpt2.run.ledger.slots import Lease, give_slots
from fedgpt2.run.ledger.statements import Signed, Statements
from fedgpt2.run.ledger.tables import FORMAT, TABLES
from fedgpt2.run.samples_file import Samples
from fedgpt2.system.storage.database import Database
from fedgpt2.types import Digest, Hotkey, WorkId


@dataclass(frozen=True)
class Admission:
    """An admitted contribution (a gradient that passed all checks), as stored before the optimizer step."""

    hotkey: Hotkey
    work_id: WorkId
    digest: Digest
    tokens: int


@dataclass(frozen=True)
class OpeningAccounts:
    """The miners' accounts with which a ranking begins, in place of the rounds up to `round`."""

    round: int
    accounts: str  # JSON, which the ranking reads


class Ledger:
    """The ledger of one run: an open SQLite file.

    Beside the entries, it stores what a restart needs: the miners' slots, addresses and names, the plans of the last
    rounds, and undelivered receipts. Miners may get the file, so no method may be given any text of the data.
    """

    def __init__(self, path: Path, *, reading: bool = False, database: Database | None = None) -> None:
        """Open or create the file; with `reading`, open a snapshot that later writes do not change.

        `database`: the file, if it is open already, so that the ledger takes part in its transaction.
        Raises RunDirectoryError for a file that is no SQLite database; without `reading`, also for another format.
        """
        self._path = path
        self._db = database or Database(path, reading=reading)
        self.statements = Statements(self._db)
        self.samples = Samples(path.parent)
        if not reading:
            with contextlib.ExitStack() as failing:
                failing.callback(self.close)
                self._prepare()
                failing.pop_all()

    def reader(self) -> "Ledger":
        """Open a snapshot of the same file, for a thread that may outlive this object."""
        return Ledger(self._path, reading=True)

    def close(self) -> None:
        """Close the file."""
        self._db.close()

    def _prepare(self) -> None:
        """Create missing tables. Raises RunDirectoryError for a ledger of another format."""
        if self._db.has_table("meta") and self.meta("run_id") is not None:
            self._check_format()
        with self._db.transaction() as db:
            for table in TABLES:
                db.execute(table)

    def _check_format(self) -> None:
        if self.meta("format") != FORMAT:
            raise RunDirectoryError(
                f"{self._path} does not have format {FORMAT}: use the version of fedgpt2 that config.json names"
            )

    def create(self, run_id: str) -> None:
        """Store the id of a new run, unless the ledger has one."""
        if self.meta("run_id") is None:
            self.set_meta({"run_id": run_id, "format": FORMAT})

    def meta(self, key: str) -> str | None:
        """Return the value of the run stored under `key`; None if there is none."""
        rows = self._db.rows("SELECT value FROM meta WHERE key = ?", key)
        return rows[0][0] if rows else None

    def set_meta(self, facts: Mapping[str, str]) -> None:
        """Store values of the run, replacing older ones."""
        with self._db.transaction() as db:
            db.executemany("INSERT OR REPLACE INTO meta VALUES (?, ?)", facts.items())

    def lease_slots(self, hotkeys: Sequence[Hotkey], number: int, max_slots: int, lease: int) -> dict[Hotkey, int]:
        """Give miners their slots (the numbers that decide their text) for round `number`, in the order of `hotkeys`.

        A miner gets none if no slot is free. A slot that was unused for `lease` rounds may be given to another miner.
        """
        given = give_slots(self.leases(), hotkeys, max_slots, number - lease)
        self.renew_leases(given, number)
        return given

    def leases(self) -> list[Lease]:
        """Return the slots that were ever used, least recently used first."""
        return self._db.rows("SELECT slot, hotkey, used FROM slots ORDER BY used, slot")

    def renew_leases(self, slots: Mapping[Hotkey, int], number: int) -> None:
        """Store that these miners have these slots in round `number`."""
        rows = [(slot, hotkey, number) for hotkey, slot in slots.items()]
        with self._db.transaction() as db:
            db.executemany("INSERT OR REPLACE INTO slots VALUES (?, ?, ?)", rows)

    def has_slot(
        self, hotkey: Hotkey, number: int, max_slots: int, lease: int, connected: Collection[Hotkey] = ()
    ) -> bool:
        """Whether the miner would get a slot in round `number`, if the `connected` miners get theirs first."""
        return hotkey in give_slots(self.leases(), dict.fromkeys([*connected, hotkey]), max_slots, number - lease)

    def axon_keys(self) -> dict[str, Hotkey]:
        """Return the recorded hotkey of each axon (address)."""
        return dict(self._db.rows("SELECT address, hotkey FROM axons"))

    def record_axon(self, address: str, hotkey: Hotkey) -> None:
        """Record the hotkey of the miner at an address."""
        with self._db.transaction() as db:
            db.execute("INSERT OR REPLACE INTO axons VALUES (?, ?)", (address, hotkey))

    def names(self) -> dict[Hotkey, str]:
        """Return the name of each miner that has one, in the order in which they took them."""
        rows = self._db.rows("SELECT key, value FROM meta WHERE key GLOB 'name/*' ORDER BY CAST(value AS INTEGER)")
        names = {Hotkey(key.removeprefix("name/")): clean_name(value.partition(" ")[2]) for key, value in rows}
        return {hotkey: name for hotkey, name in names.items() if name}

    def record_name(self, hotkey: Hotkey, name: str) -> None:
        """Record the name of a miner; empty if it has none. With another name than before, it is last in `names`."""
        key = f"name/{hotkey}"
        if name == (self.meta(key) or "").partition(" ")[2]:
            return
        with self._db.transaction() as db:
            (last,) = db.execute("SELECT MAX(CAST(value AS INTEGER)) FROM meta WHERE key GLOB 'name/*'").fetchone()
            db.execute("INSERT OR REPLACE INTO meta VALUES (?, ?)", (key, f"{(last or 0) + 1} {name}"))

    def plan(self, number: int) -> str | None:
        """Return the stored plan of round `number`; None if there is none."""
        rows = self._db.rows("SELECT body FROM plans WHERE round = ?", number)
        return rows[0][0] if rows else None

    def store_plan(self, number: int, plan: str) -> None:
        """Store the plan of a round, before its orders leave."""
        with self._db.transaction() as db:
            db.execute("INSERT OR REPLACE INTO plans VALUES (?, ?)", (number, plan))

    def drop_plans(self, first: int = 0, last: int = 1 << 62) -> None:
        """Delete the plans of the rounds from `first` to `last`."""
        with self._db.transaction() as db:
            db.execute("DELETE FROM plans WHERE round BETWEEN ? AND ?", (first, last))

    def prune_summaries(self, oldest_checkpoint: int) -> None:
        """Delete the summaries that no resume after round `oldest_checkpoint`, or after a later one, would read."""
        query = "DELETE FROM summaries WHERE round < (SELECT max(round) FROM summaries WHERE round <= ?)"
        with self._db.transaction() as db:
            db.execute(query, (oldest_checkpoint,))

    def _last(self) -> tuple[int, int, Digest]:
        """Return round, attempt and head (hash) of the last entry."""
        rows = self._db.rows("SELECT round, attempt, head FROM entries ORDER BY seq DESC LIMIT 1")
        return rows[0] if rows else (0, 0, next_head(self.meta("run_id") or ""))

    @property
    def head(self) -> Digest:
        """The last hash of the hash chain."""
        return self._last()[2]

    @property
    def history_head(self) -> Digest:
        """`head`, but without opening accounts that no entry follows: a reader's copy has them, and its run may not."""
        opening = int(self.meta("opening") or 0)
        rows = self._db.rows("SELECT head FROM entries WHERE seq != ? ORDER BY seq DESC LIMIT 1", opening)
        return Digest(rows[0][0]) if rows else self.head

    def last_round(self) -> int:
        """Number of the last round that no resume has discarded; 0 before the first."""
        return self._last()[0]

    def attempt(self) -> int:
        """Attempt number of the next round's orders; a resume raises it, so that miners accept repeated rounds."""
        return max(self._last()[1], int(self.meta("attempt") or 0))

    def admit(self, number: int, attempt: int, admissions: Sequence[Admission]) -> None:
        """Store the admitted contributions of a round before its step, until the round is committed or discarded.

        If the validator ends before the commit, it repeats the round, and the new contributions replace these.
        """
        with self._db.transaction() as db:
            db.execute("DELETE FROM admissions WHERE round = ? AND attempt = ?", (number, attempt))
            db.executemany(
                "INSERT INTO admissions VALUES (?, ?, ?, ?, ?, ?)",
                [(number, attempt, a.hotkey, a.work_id, a.digest, a.tokens) for a in admissions],
            )

    def admitted(self) -> bool:
        """Whether there are admitted contributions of a round that was not committed."""
        return bool(self._db.rows("SELECT 1 FROM admissions LIMIT 1"))

    def commit_round(
        self,
        record: RoundRecord,
        *,
        sender: Hotkey | None,
        checkpoint: str | None = None,
        ranking: str = "",
        summary: str | None = None,
        delivered: Collection[WorkId] = (),
        signed: Signed | None = None,
    ) -> list[Receipt]:
        """Commit a round and its receipts; returns the receipts. `sender`: the validator's hotkey; None: no receipts.

        `ranking`: the ranking table after the round, as JSON. `summary`: a summary of all rounds so far, for `summary`.
        `delivered`: ids of orders whose receipts can be deleted. `signed`: by the leader, in a run with followers.
        Raises RunDirectoryError unless the round follows the last valid one.
        """
        if record.round != (last := self.last_round()) + 1:
            raise RunDirectoryError(f"{self._path}: round {record.round} after round {last}")
        self.samples.add(record)
        body = encode_record(record).decode()
        with self._db.transaction() as db:
            seq, head = self._append(db, "round", record.round, record.attempt, checkpoint, body)
            db.execute("DELETE FROM admissions")
            db.execute("INSERT OR REPLACE INTO meta VALUES ('ranking', ?)", (ranking,))
            db.execute("INSERT OR REPLACE INTO meta VALUES (?, ?)", (_time_key(record.round), f"{time.time():.1f}"))
            db.execute("DELETE FROM meta WHERE key = ?", (_bits_key(record.round),))  # of a discarded attempt
            if record.val_bits_per_byte is not msgspec.UNSET:
                db.execute("INSERT INTO meta VALUES (?, ?)", (_bits_key(record.round), repr(record.val_bits_per_byte)))
            if summary is not None:
                db.execute("INSERT OR REPLACE INTO summaries VALUES (?, ?)", (record.round, summary))
            if signed is not None:
                self.statements.add(db, seq, signed)
                head = Digest(signed.head)  # the leader's, which the ledgers of all validators know
            receipts = receipts_of(record, self.meta("run_id") or "", sender, head) if sender else []
            waiting = [(receipt.work_id, seq, encode(receipt).decode()) for receipt in receipts]
            _forget(db, delivered)
            db.executemany("INSERT OR REPLACE INTO outbox VALUES (?, ?, ?)", waiting)
        return receipts

    def commit_checkpoint(self, number: int, attempt: int, checkpoint: str) -> None:
        """Add an entry for a checkpoint of the last round, written after that round was committed."""
        body = msgspec.json.encode({"checkpoint": checkpoint, "round": number}).decode()
        with self._db.transaction() as db:
            self._append(db, "checkpoint", number, attempt, checkpoint, body)

    def commit_resume(self, number: int, attempt: int) -> None:
        """Discard every round after `number`. The rounds that follow have the attempt number `attempt`."""
        body = self._resume_body(number, attempt, {})
        with self._db.transaction() as db:
            self._append(db, "resume", number, attempt, None, body)
            db.execute("DELETE FROM admissions")
            db.execute("DELETE FROM meta WHERE key = 'ranking'")
            db.execute("DELETE FROM summaries WHERE round > ?", (number,))

    def commit_opening(self, accounts: str) -> None:
        """Let the ranking begin anew after the last round, with `accounts` (JSON).

        The entry is a resume that discards nothing. Plans and summaries are deleted, since they rest on earlier rounds.
        """
        number = self.last_round()
        attempt = self.attempt() + 1
        body = self._resume_body(number, attempt, {"opening_accounts": accounts})
        with self._db.transaction() as db:
            seq, _ = self._append(db, "resume", number, attempt, None, body)
            db.execute("INSERT OR REPLACE INTO meta VALUES ('opening', ?)", (str(seq),))
            for table in ("admissions", "plans", "summaries"):
                db.execute(f"DELETE FROM {table}")  # noqa: S608

    def _resume_body(self, number: int, attempt: int, further: Mapping[str, str]) -> str:
        sealed = {"conversions": digest} if (digest := self.meta("conversions")) else {}  # now part of the hash chain
        return msgspec.json.encode({"resumed_after": number, "attempt": attempt, **sealed, **further}).decode()

    def _append(
        self, db: sqlite3.Connection, kind: str, number: int, attempt: int, checkpoint: str | None, body: str
    ) -> tuple[int, Digest]:
        """Add an entry; returns its number and the new head."""
        head = next_head(self.head, body)
        cursor = db.execute(
            "INSERT INTO entries (kind, round, attempt, checkpoint, body, head) VALUES (?, ?, ?, ?, ?, ?)",
            (kind, number, attempt, checkpoint, pack(body), head),
        )
        return cursor.lastrowid or 0, head

    def waiting_receipts(self) -> list[Receipt]:
        """Return the undelivered receipts that this version can read, oldest first."""
        return [receipt for receipt in self._waiting() if receipt is not None]

    def unreadable_receipts(self) -> int:
        """Count the undelivered receipts that this version cannot read; they stay stored."""
        return sum(receipt is None for receipt in self._waiting())

    def _waiting(self) -> Iterator[Receipt | None]:
        for (text,) in self._db.rows("SELECT receipt FROM outbox ORDER BY seq, work_id"):
            try:
                yield decode(str(text), Receipt)
            except ProtocolError:
                yield None

    def settle(self, delivered: Collection[WorkId]) -> None:
        """Delete delivered receipts now, not with the next round's commit. `delivered`: the ids of their orders."""
        if delivered:
            with self._db.transaction() as db:
                _forget(db, delivered)

    def summary(self) -> str | None:
        """Return the newest summary that `commit_round` stored; None if there is none."""
        rows = self._db.rows("SELECT body FROM summaries ORDER BY round DESC LIMIT 1")
        return rows[0][0] if rows else None

    def committed_at(self, number: int) -> float | None:
        """Return the Unix time at which round `number` was committed; None if the ledger has not noted it."""
        stored = self.meta(_time_key(number))
        return None if stored is None else float(stored)

    def opening_accounts(self) -> OpeningAccounts | None:
        """Return what `commit_opening` stored last; None if the ranking follows from all rounds.

        If a later resume has discarded rounds before that entry, the accounts stand after the round that it kept.
        Raises RunDirectoryError if the entry is damaged.
        """
        if (seq := self.meta("opening")) is None:
            return None
        try:
            accounts = msgspec.json.decode(self._body(int(seq)), type=_AccountsOnly).opening_accounts
        except (msgspec.DecodeError, ValueError) as error:
            raise RunDirectoryError(f"{self._path}: the entry with the opening accounts is damaged") from error
        ((number,),) = self._db.rows("SELECT min(round) FROM entries WHERE seq >= ?", int(seq))
        return OpeningAccounts(number, accounts)

    def records(self, after: int = 0) -> Iterator[RoundRecord]:
        """Yield the records of the rounds that no resume has discarded, in order, with one in memory at a time.

        It begins after round `after`; the time does not depend on the number of rounds before.
        Raises RunDirectoryError for a damaged record, one with a wrong round number, and a ledger of another format.
        """
        self._check_format()
        for number, seq in enumerate(self._entries_after(after), after + 1):
            yield self._record(number, seq)

    def page(self, after: int, max_rounds: int) -> Iterator[RoundRecord]:
        """Yield the records of up to `max_rounds` valid rounds that follow round `after`, in order.

        Unlike `records`, it looks up each round by itself, so the time does not depend on the number of later rounds.
        Raises RunDirectoryError for a missing or damaged record, and for a ledger of another format.
        """
        self._check_format()
        last = min(after + max_rounds, self.last_round())
        for number in range(after + 1, last + 1):
            # a round that a resume has discarded was committed again, so its newest entry is the valid one
            ((seq,),) = self._db.rows("SELECT max(seq) FROM entries WHERE kind = 'round' AND round = ?", number)
            if seq is None:
                raise RunDirectoryError(f"{self._path}: the record of round {number} is missing")
            yield self._record(number, seq)

    def newest(self) -> Iterator[RoundRecord]:
        """Yield the records of all valid rounds, newest first; the last few are read quickly even in a long run.

        Raises RunDirectoryError for a damaged record.
        """
        self._check_format()
        for number, seq in self._valid():
            yield self._record(number, seq)

    def _record(self, number: int, seq: int) -> RoundRecord:
        """Decode the record of round `number`. Raises RunDirectoryError if it is damaged or of another round."""
        try:
            record = self._decode(seq)
        except (msgspec.DecodeError, UnicodeError) as error:
            raise RunDirectoryError(f"{self._path}: the record of round {number} is damaged: {error}") from error
        if record.round != number:
            raise RunDirectoryError(f"{self._path}: the record of round {number} is of round {record.round}")
        if record.val_loss is None:
            return record
        return msgspec.structs.replace(record, **self.beside_entry(number, record.model))

    def beside_entry(self, number: int, model: Digest) -> dict[str, float | str]:
        """Return the fields of round `number` that `encode_record` leaves out; `model`: that of its record."""
        bits = self.meta(_bits_key(number))
        found = {"val_bits_per_byte": bits and float(bits), "sample": self.samples.after(number, model)}
        return {name: value for name, value in found.items() if value is not None}

    def _decode(self, seq: int) -> RoundRecord:
        """Decode an entry's body, or else its conversion; so a conversion never replaces a readable record."""
        try:
            return decode_record(self._body(seq))
        except msgspec.ValidationError:
            if not (rows := self._db.rows("SELECT body FROM conversions WHERE seq = ?", seq)):
                raise
        return decode_record(unpack(rows[0][0]))

    def lines(self, after: int = 0) -> Iterator[str]:
        """Yield the bodies of the same rounds as `records`, as they were committed: unchecked JSON."""
        return map(self._body, self._entries_after(after))

    def _entries_after(self, after: int) -> list[int]:
        return [seq for _, seq in takewhile(lambda valid: valid[0] > after, self._valid())][::-1]

    def heads(self) -> dict[int, Digest]:
        """Return, by round, the head after the entry of each valid round."""
        heads = dict(self._db.rows("SELECT seq, head FROM entries WHERE kind = 'round'"))
        return {number: heads[seq] for number, seq in self._valid()}

    def _valid(self) -> Iterator[tuple[int, int]]:
        """Yield number and entry of each round that no resume has discarded, newest first."""
        standing = self.last_round()
        with self._db.walk("SELECT kind, round, seq FROM entries ORDER BY seq DESC") as rows:
            for kind, number, seq in rows:
                if kind == "resume":
                    standing = min(standing, number)
                elif kind == "round" and number <= standing:
                    standing = number - 1
                    yield number, seq

    def _body(self, seq: int) -> str:
        ((body,),) = self._db.rows("SELECT body FROM entries WHERE seq = ?", seq)
        return unpack(body)

    def model_after(self, number: int) -> Digest:
        """Return the digest of the weights that miners receive after round `number`.

        Raises RunDirectoryError if there is no such round or its record is damaged.
        """
        last = "SELECT body FROM entries WHERE kind = 'round' AND round = ? ORDER BY seq DESC LIMIT 1"
        rows = self._db.rows(last, number) if number <= self.last_round() else []
        try:
            return msgspec.json.decode(unpack(rows[0][0]), type=_ModelOnly).model
        except (IndexError, msgspec.DecodeError) as error:
            raise RunDirectoryError(f"{self._path}: round {number} is damaged or was discarded") from error

    def checkpoints(self, most: int | None = None, among: Collection[str] | None = None) -> list[tuple[int, str]]:
        """Return (round, name) of at most `most` checkpoints (None: all), newest first, without discarded rounds.

        `among`: count only those with one of these names.

        It reads entries from the end, so with `most` a long run takes no longer than a short one.
        """
        found: list[tuple[int, str]] = []
        standing = self.last_round()
        with self._db.walk("SELECT kind, round, checkpoint FROM entries ORDER BY seq DESC") as rows:
            for kind, number, name in rows:
                if len(found) == most:
                    break
                if kind == "resume":
                    standing = min(standing, number)
                elif name is not None and number <= standing and (among is None or name in among):
                    found.append((number, name))
                    standing = number - 1  # a checkpoint that was written again has two entries
        return found

    def verify(self, receipts: Iterable[Receipt] = (), *, head: str = "") -> None:
        """Check the hash chain, and that it contains `head` (if given) and the heads that these receipts quote.

        Raises RunDirectoryError, which names the first wrong entry or the first head that is missing.
        """
        self._check_format()
        with self._db.walk("SELECT seq, body FROM conversions ORDER BY seq") as rows:
            conversions = conversions_digest(rows)
        if conversions != self.meta("conversions"):
            raise RunDirectoryError(f"{self._path} was edited: its converted rounds are not those of the migration")
        with self._db.walk("SELECT seq, kind, round, body, head FROM entries ORDER BY seq") as rows:
            broken = first_broken(self.meta("run_id") or "", starmap(Entry, rows), conversions)
        if broken:
            entry = f"entry {broken.seq} ({broken.kind} {broken.round})"
            raise RunDirectoryError(f"{self._path} was edited: {entry} does not follow from the hash chain")
        heads = {each for (each,) in self._db.rows("SELECT head FROM entries")} | self.statements.heads()
        lacks = f"{self._path} was rewritten, or ends too early: it lacks the record whose head"
        if head and head not in heads:
            raise RunDirectoryError(f"{lacks} is {head}")
        for receipt in receipts:
            if receipt.ledger_head not in heads:
                raise RunDirectoryError(f"{lacks} the receipt for round {receipt.round} quotes")


def _bits_key(number: int) -> str:
    return f"val_bits_per_byte/{number}"


def _time_key(number: int) -> str:
    return f"committed/{number}"


def _forget(db: sqlite3.Connection, work: Collection[WorkId]) -> None:
    db.executemany("DELETE FROM outbox WHERE work_id = ?", [(work_id,) for work_id in work])


class _ModelOnly(msgspec.Struct, frozen=True):
    """The field `model` of a round's entry; the rest need not be decoded."""

    model: Digest


class _AccountsOnly(msgspec.Struct, frozen=True):
    """The field `opening_accounts` of a resume's entry."""

    opening_accounts: str
