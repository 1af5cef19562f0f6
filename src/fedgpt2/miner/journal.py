"""Store term, attempt, round and work id of the last order that a miner accepted in each run, and the receipts.

DIR/journal.sqlite     one row per (validator, run_id), written before the miner responds to the order
DIR/receipts.jsonl     signed receipts (results of orders), one per line; a full file replaces receipts.1.jsonl
"""

import errno
import hashlib
import os
import sqlite3
import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

import msgspec

from fedgpt2.errors import DiskFullError, FedGPT2Error, ProtocolError, Reason, Refused, RunDirectoryError
from fedgpt2.protocol.leadership import NO_TERM, Term
from fedgpt2.protocol.messages import NO_RUN, Envelope, Order, decode, encode
from fedgpt2.system.storage.database import open_database
from fedgpt2.system.storage.files import append_line, fsync_folder
from fedgpt2.types import WorkId

_RECEIPTS_BYTES = 16 << 20  # maximum size of a file of receipts
_MAX_RUNS = 10_000
_MAX_TERMS = 100  # for each validator, so that none can push out the terms of another
_NO_SPACE = (errno.ENOSPC, errno.EDQUOT)
_NO_FILES = (errno.EMFILE, errno.ENFILE)  # too many open files; temporary, because connections close

_SCHEMA = """
CREATE TABLE IF NOT EXISTS taken (
    validator TEXT NOT NULL,
    run_id    TEXT NOT NULL,
    attempt   INTEGER NOT NULL,
    round     INTEGER NOT NULL,
    work_id   TEXT NOT NULL,
    PRIMARY KEY (validator, run_id)
);
CREATE TABLE IF NOT EXISTS terms (
    validator TEXT NOT NULL,
    run_id    TEXT NOT NULL,
    term      BLOB NOT NULL,
    PRIMARY KEY (run_id, validator)
)
"""


class OrderJournal:
    """The folder with the orders and receipts of one miner. The methods wait for the disk; any thread may call them."""

    def __init__(self, directory: Path) -> None:
        """Open or create the folder. Raises RunDirectoryError or DiskFullError."""
        self._directory = directory
        self._receipts, self._old_receipts = directory / "receipts.jsonl", directory / "receipts.1.jsonl"
        self._lock = threading.Lock()
        with self._exclusive():
            directory.mkdir(parents=True, exist_ok=True)
            self._database = open_database(directory / "journal.sqlite")
            self._database.executescript(_SCHEMA)
            self._repair()
            self._stored = self._stored_receipts()

    def check_age(self, order: Order, work_id: WorkId) -> None:
        """Raise Refused(stale_term | stale_order) unless the order is the last accepted one of its run, or newer."""
        if order.is_question:  # it shares its round with an order for a gradient, and may come at any time
            return
        with self._exclusive():
            terms = self._terms(order.run_id)
            newest = self._database.execute(
                "SELECT attempt, round, work_id FROM taken WHERE validator = ? AND run_id = ?",
                (order.sender, order.run_id),
            ).fetchone()
        _check_term(order.sender, order.term, terms)
        same_term = order.term.number <= terms.get(order.sender, NO_TERM).number
        if newest is not None and same_term and order.sequence <= newest[:2] and work_id != newest[2]:
            ages = f"attempt {order.attempt} round {order.round} after attempt {newest[0]} round {newest[1]}"
            raise Refused(Reason.STALE_ORDER, f"{ages} of the same run")

    def record(self, order: Order, work_id: WorkId) -> None:
        """Store this order as the newest of its run; it is on disk when this returns. Raises Refused(stale_term)."""
        if order.is_question:
            return
        with self._exclusive():
            self._enter_term(order)
            self._database.execute(
                "INSERT OR REPLACE INTO taken (validator, run_id, attempt, round, work_id) VALUES (?, ?, ?, ?, ?)",
                (order.sender, order.run_id, order.attempt, order.round, work_id),
            )
            self._database.execute(
                "DELETE FROM taken WHERE rowid <= (SELECT rowid FROM taken ORDER BY rowid DESC LIMIT 1 OFFSET ?)",
                (_MAX_RUNS,),
            )

    def keep_receipt(self, envelope: Envelope, run_id: str = NO_RUN) -> bool:
        """Append a receipt; return False if it is stored already. A full receipts.jsonl replaces receipts.1.jsonl.

        Raises Refused(stale_term) if another validator has taken over the run `run_id`; it sends the valid receipts.
        """
        line, key = encode(envelope) + b"\n", _key(envelope)
        with self._exclusive():
            if key in self._stored:
                return False
            terms = self._terms(run_id)
            _check_term(envelope.signer, terms.get(envelope.signer, NO_TERM), terms)
            new = not self._receipts.exists()
            if not new and self._receipts.stat().st_size + len(line) > _RECEIPTS_BYTES:
                self._receipts.replace(self._old_receipts)
                self._stored, new = self._stored_receipts(), True
            append_line(self._receipts, line, 0o600)
            if new:
                fsync_folder(self._directory)
            self._stored.add(key)
        return True

    def close(self) -> None:
        """Close the database."""
        with self._exclusive():
            self._database.close()

    def _terms(self, run_id: str) -> dict[str, Term]:
        """Return the highest term of each validator that has sent orders of this run."""
        rows = self._database.execute("SELECT validator, term FROM terms WHERE run_id = ?", (run_id,))
        return {validator: msgspec.json.decode(term, type=Term) for validator, term in rows}

    def _enter_term(self, order: Order) -> None:
        """Store the term of an order. It is checked again, because a successor may have come while the order waited."""
        terms = self._terms(order.run_id)
        _check_term(order.sender, order.term, terms)
        known = terms.get(order.sender, NO_TERM)
        term = Term(max(known.number, order.term.number), order.term.validators)
        if term != known:
            row = order.sender, order.run_id, msgspec.json.encode(term)
            self._database.execute("INSERT OR REPLACE INTO terms VALUES (?, ?, ?)", row)
            self._database.execute(
                "DELETE FROM terms WHERE rowid IN "
                "(SELECT rowid FROM terms WHERE validator = ? ORDER BY rowid DESC LIMIT -1 OFFSET ?)",
                (order.sender, _MAX_TERMS),
            )

    def _stored_receipts(self) -> set[bytes]:
        """Return the keys (see `_key`) of the receipts in receipts.jsonl and receipts.1.jsonl."""
        files = [path for path in (self._old_receipts, self._receipts) if path.is_file()]
        receipts = [_read(line) for path in files for line in path.read_bytes().splitlines()]
        return {_key(receipt) for receipt in receipts if receipt is not None}

    def _repair(self) -> None:
        """Remove a partial last line of receipts.jsonl, or add its newline if only that is missing (after a crash)."""
        text = self._receipts.read_bytes() if self._receipts.is_file() else b""
        last = text[text.rfind(b"\n") + 1 :]
        if last and _read(last) is None:
            os.truncate(self._receipts, len(text) - len(last))
        elif last:
            append_line(self._receipts, b"\n", 0o600)

    @contextmanager
    def _exclusive(self) -> Iterator[None]:
        """Lock the folder for one thread; raise every disk error as a FedGPT2Error."""
        with self._lock:
            try:
                yield
            except (OSError, sqlite3.Error) as error:
                raise self._failure(error) from error

    def _failure(self, error: OSError | sqlite3.Error) -> FedGPT2Error:
        full = getattr(error, "sqlite_errorcode", None) == sqlite3.SQLITE_FULL or (
            isinstance(error, OSError) and error.errno in _NO_SPACE
        )
        if full:
            return DiskFullError(f"{self._directory}: no space left; what was written before is intact")
        if isinstance(error, OSError) and error.errno in _NO_FILES:
            return Refused(Reason.BUSY, "too many open files; try again")
        return RunDirectoryError(f"{self._directory}: cannot be used as --run.dir ({error})")


def _check_term(sender: str, term: Term, terms: Mapping[str, Term]) -> None:
    """Raise Refused(stale_term) if one of the run's `terms` ends this `term` of `sender`."""
    if leader := term.ended_by(sender, {hotkey: each.number for hotkey, each in terms.items()}):
        raise Refused(Reason.STALE_TERM, f"{leader} leads this run in term {terms[leader].number}")


def _read(line: bytes) -> Envelope | None:
    """Parse a line of receipts.jsonl; None if it is partial or no receipt."""
    try:
        return decode(line, Envelope)
    except ProtocolError:
        return None


def _key(envelope: Envelope) -> bytes:
    """Identify a receipt without its signature, because each delivery of a receipt is signed anew."""
    return hashlib.sha256(f"{envelope.signer} {envelope.payload}".encode()).digest()
