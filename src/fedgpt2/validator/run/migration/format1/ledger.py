"""Convert a ledger of format 1 in one transaction.

The entries stay as they are, so every head that a receipt quotes stays in the hash chain. Each valid round gets its
record in the table `conversions`; the first resume after that adds the digest of these records to the hash chain.
"""

import dataclasses
import sqlite3
from contextlib import closing
from pathlib import Path

import msgspec

from fedgpt2.errors import RunDirectoryError
from fedgpt2.protocol.round_record import encode_record
from fedgpt2.reporting.ledger.hash_chain import conversions_digest, pack
from fedgpt2.reporting.ledger.tables import TABLES
from fedgpt2.system.storage.database import Database
from fedgpt2.validator.ranking.rank import Rank
from fedgpt2.validator.ranking.table import Table
from fedgpt2.validator.run.migration.format1.records import Converter
from fedgpt2.validator.run.migration.format1.rows import Row

__all__ = ["convert_ledger", "is_converted"]


def is_converted(file: Path) -> bool:
    """Whether the ledger has a later format than 1, which stated none. Raises RunDirectoryError."""
    with closing(Database(file, reading=True)) as ledger:
        return bool(ledger.rows("SELECT 1 FROM meta WHERE key = 'format'"))


def convert_ledger(file: Path) -> None:
    """Convert the ledger. Raises DiskFullError, or RunDirectoryError if it is damaged; it is then unchanged."""
    with closing(Database(file)) as ledger, ledger.transaction() as db:
        for statement in TABLES:
            db.execute(statement)
        table = _convert_rounds(db, file)
        digest = conversions_digest(db.execute("SELECT seq, body FROM conversions ORDER BY seq"))
        meta = {"format": "3", "conversions": digest, "ranking": _ranking(db, table, file)}
        db.executemany("INSERT INTO meta VALUES (?, ?)", [item for item in meta.items() if item[1]])
        db.execute("INSERT INTO slots SELECT slot, hotkey, ? FROM miners", (table.round,))
        db.execute("DROP TABLE miners")
        db.execute("DROP TABLE ratings")


def _convert_rounds(db: sqlite3.Connection, file: Path) -> Table:
    """Fill the table `conversions`; returns the ranking after the last round."""
    converter = Converter(dict(db.execute("SELECT hotkey, slot FROM miners")))
    for number, seq in enumerate(_valid_entries(db), 1):
        ((attempt, body),) = db.execute("SELECT attempt, body FROM entries WHERE seq = ?", (seq,))
        try:
            record = converter.convert(msgspec.json.decode(body, type=Row), attempt)
        except (msgspec.DecodeError, KeyError, ValueError) as error:
            raise RunDirectoryError(f"{file}: the record of round {number} is damaged: {error}") from error
        db.execute("INSERT INTO conversions VALUES (?, ?)", (seq, pack(encode_record(record).decode())))
    return converter.table


def _valid_entries(db: sqlite3.Connection) -> list[int]:
    """Return the entries of the rounds that no resume has discarded, in order."""
    valid: list[int] = []
    for kind, number, seq in db.execute("SELECT kind, round, seq FROM entries ORDER BY seq"):
        if kind == "resume":
            del valid[number:]
        elif kind == "round":
            valid.append(seq)
    return valid


def _ranking(db: sqlite3.Connection, table: Table, file: Path) -> str | None:
    """Return the stored lines of the ranking as JSON; None if they are those of a discarded round."""
    try:
        rows = db.execute("SELECT body FROM ratings WHERE round = ?", (table.round,))
        lines = sorted((msgspec.json.decode(body, type=Rank) for (body,) in rows), key=lambda line: line.rank)
        unpaid = {line.hotkey: table.accounts[line.hotkey].unpaid(table.rule) for line in lines if not line.weight}
    except (msgspec.DecodeError, KeyError) as error:
        raise RunDirectoryError(f"{file}: the stored ranking is damaged: {error}") from error
    lines = [dataclasses.replace(line, unpaid=unpaid.get(line.hotkey)) for line in lines]
    return msgspec.json.encode(lines).decode() if lines else None
