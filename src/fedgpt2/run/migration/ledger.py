"""Convert the ledger of an earlier release, in one transaction. Blocking.

Each entry keeps its body, and so its place in the hash chain. A new one has the miners' opening accounts. The rounds of
format 1 also get records, in the table `conversions`, into which verdicts, scores, ratings and pay are copied.
"""

import sqlite3
from collections.abc import Callable, Iterable, Mapping
from contextlib import closing
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from fedgpt2.errors import RunDirectoryError
from fedgpt2.protocol.round_record import Evidence, MinerRecord, RoundRecord, encode_record
from fedgpt2.run.ledger.hash_chain import conversions_digest, pack
from fedgpt2.run.ledger.ledger import Ledger
from fedgpt2.run.ledger.tables import FORMAT, TABLES
from fedgpt2.run.migration.settings import first_ranking
from fedgpt2.system.storage.database import Database


class RankingConversion(NamedTuple):
    """The two conversions that need the rules of pay, which lie above this package (`validator.migrated_accounts`)."""

    first_table: Callable[[Iterable[str]], str | None]  # joins the lines of a ranking of format 1 to today's JSON
    opening_accounts: Callable[[Ledger], str]  # returns the JSON for `Ledger.commit_opening`


def is_converted(file: Path) -> bool:
    """Whether the ledger `file` has today's format."""
    with closing(Database(file, reading=True)) as ledger:
        return ledger.rows("SELECT value FROM meta WHERE key = 'format'") == [(FORMAT,)]


def convert_ledger(file: Path, ranking: RankingConversion | None) -> None:
    """Convert the ledger. Raises DiskFullError, or RunDirectoryError if it is damaged; it is then unchanged.

    `ranking`: None only for a temporary copy, which then lacks the miners' accounts.
    """
    with closing(Database(file)) as database, database.transaction() as db:
        for statement in TABLES:
            db.execute(statement)
        if database.has_table("ratings"):
            _convert_rounds(db, file, ranking)
        db.execute("INSERT OR REPLACE INTO meta VALUES ('format', ?)", (FORMAT,))
        ledger = Ledger(file, database=database)
        if ranking and ledger.last_round():
            ledger.commit_opening(ranking.opening_accounts(ledger))


def _convert_rounds(db: sqlite3.Connection, file: Path, ranking: RankingConversion | None) -> None:
    """Convert the rounds of format 1, within a transaction on `db`. Raises RunDirectoryError if `file` is damaged."""
    slots = dict(db.execute("SELECT hotkey, slot FROM miners"))
    entries = _valid_entries(db)
    for number, seq in enumerate(entries, 1):
        ((attempt, body),) = db.execute("SELECT attempt, body FROM entries WHERE seq = ?", (seq,))
        try:
            record = _record(msgspec.json.decode(body), attempt, slots)
        except (msgspec.DecodeError, KeyError, TypeError) as error:
            raise RunDirectoryError(f"{file}: the record of round {number} is damaged: {error}") from error
        db.execute("INSERT INTO conversions VALUES (?, ?)", (seq, pack(encode_record(record).decode())))

    digest = conversions_digest(db.execute("SELECT seq, body FROM conversions ORDER BY seq"))
    meta = {"conversions": digest, "ranking": _ranking(db, len(entries), file, ranking) if ranking else None}
    db.executemany("INSERT INTO meta VALUES (?, ?)", [item for item in meta.items() if item[1]])
    db.execute("INSERT INTO slots SELECT slot, hotkey, ? FROM miners", (len(entries),))
    db.execute("DROP TABLE miners")
    db.execute("DROP TABLE ratings")


def _valid_entries(db: sqlite3.Connection) -> list[int]:
    """Return the entries of the rounds that no resume has discarded, in order."""
    valid: list[int] = []
    for kind, number, seq in db.execute("SELECT kind, round, seq FROM entries ORDER BY seq"):
        if kind == "resume":
            del valid[number:]
        elif kind == "round":
            valid.append(seq)
    return valid


def _record(row: dict[str, Any], attempt: int, slots: Mapping[str, int]) -> RoundRecord:
    """Return the record of the round whose entry has the JSON values `row`."""
    evidence = row["evidence"]
    orders = {order["hotkey"]: order for order in evidence["miners"]}  # has the tokens that were assigned
    miners = []
    for miner in row["miners"]:
        hotkey = miner["hotkey"]
        values = miner | orders[hotkey] | {"slot": slots[hotkey], "work_id": ""}
        miners.append(_fields_of(MinerRecord, values))
    converted = {
        "attempt": attempt,
        "miners": miners,
        "evidence": _fields_of(Evidence, evidence | {"rule": first_ranking(evidence["rule"])}),
    }
    return msgspec.convert(_fields_of(RoundRecord, row | converted), RoundRecord)


def _fields_of(record: type[msgspec.Struct], values: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in values.items() if name in record.__struct_fields__}


def _ranking(db: sqlite3.Connection, number: int, file: Path, ranking: RankingConversion) -> str | None:
    """Return the stored ranking table after round `number` as JSON; None if it is that of a discarded round."""
    rows = db.execute("SELECT body FROM ratings WHERE round = ?", (number,))
    try:
        return ranking.first_table(body for (body,) in rows)
    except msgspec.DecodeError as error:
        raise RunDirectoryError(f"{file}: the stored ranking is damaged: {error}") from error
