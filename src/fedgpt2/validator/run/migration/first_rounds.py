"""Convert the rounds of ledger format 1 to records. Verdicts, scores, ratings and pay are copied.

Each entry keeps its body, and so its place in the hash chain. Its record goes into the table `conversions`.
"""

import sqlite3
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import msgspec

from fedgpt2.errors import RunDirectoryError
from fedgpt2.protocol.round_record import Evidence, MinerRecord, RoundRecord, encode_record
from fedgpt2.reporting.ledger.hash_chain import conversions_digest, pack
from fedgpt2.validator.ranking.rank import Rank

__all__ = ["convert_rounds", "first_ranking"]


def first_ranking(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Return the ranking settings of format 1 under the names that later formats gave them."""
    return {
        "rule": "contribution" if stored["tokens"] else "off",
        "audits": stored["sample"] if stored["audit"] else 0,
        "tokens": stored["tokens"],
        "memory": stored["memory"],
    }


def convert_rounds(db: sqlite3.Connection, file: Path) -> None:
    """Convert the ledger `file`, within a transaction on `db`. Raises RunDirectoryError if it is damaged."""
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
    meta = {"conversions": digest, "ranking": _ranking(db, len(entries), file)}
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


def _ranking(db: sqlite3.Connection, number: int, file: Path) -> str | None:
    """Return the stored ranking table after round `number` as JSON; None if it is that of a discarded round."""
    rows = db.execute("SELECT body FROM ratings WHERE round = ?", (number,))
    try:
        lines = sorted((msgspec.json.decode(body, type=Rank) for (body,) in rows), key=lambda line: line.rank)
    except msgspec.DecodeError as error:
        raise RunDirectoryError(f"{file}: the stored ranking is damaged: {error}") from error
    return msgspec.json.encode(lines).decode() if lines else None
