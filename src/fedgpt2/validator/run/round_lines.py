"""rounds.jsonl: a readable copy of the ledger, with one line for each round that was not discarded.

A line is the JSON of the round's record. Its `evidence` also repeats what the ranking reads from the rest of the
record, so that it can be used alone. The ledger holds each of these facts once.
"""

import os
from pathlib import Path
from typing import Any

import msgspec

from fedgpt2.protocol.round_record import RoundRecord, decode_record
from fedgpt2.reporting.ledger.ledger import Ledger
from fedgpt2.settings import plain
from fedgpt2.system.storage.files import append_line, disk_errors, end_of, replace_durably

__all__ = ["append_round", "mend_lines", "round_json"]

_OF_MINER = ("hotkey", "status", "reason", "fault", "digest", "norm", "tokens", "committed", "seconds", "cluster")
_SECOND_NAMES = {
    "free": "baseline",
    "free_gram": "baseline_gram",
    "gradient_free": "gradient_baseline",
    "contributions_free": "contributions_baseline",
}


def round_json(record: RoundRecord) -> dict[str, Any]:
    """Return the line of a round as JSON values."""
    line: dict[str, Any] = msgspec.to_builtins(record, enc_hook=plain)
    evidence = line["evidence"]
    evidence |= {
        "v": 1,
        **{name: line[name] for name in ("round", "applied", "reason")},
        "miners": [{name: miner[name] for name in (*_OF_MINER, "weight")} for miner in line["miners"]],
        "trials": [],  # steps along single gradients: none is tried
    }
    if products := evidence["products"]:
        products |= {second: products[name] for second, name in _SECOND_NAMES.items()}
        products["gram"] = None  # inner products of the contributions with each other: not recorded
    return line


def append_round(path: Path, record: RoundRecord) -> None:
    """Append the line of a committed round. Raises DiskFullError or RunDirectoryError."""
    with disk_errors(path):
        append_line(path, msgspec.json.encode(round_json(record)) + b"\n", durable=False)  # `mend_lines` restores it


def mend_lines(path: Path, ledger: Ledger) -> None:
    """Make the file agree with the ledger: remove the lines of discarded rounds, and add a missing one.

    After a crash only the end of the file is wrong: it may lack the last round. So the file is written again only
    if the line of the round before is missing, too. Raises DiskFullError or RunDirectoryError.
    """
    last = list(ledger.lines(max(0, ledger.last_round() - 2)))
    with disk_errors(path):
        if len(last) < 2 or not (end := _end_of_line(last[0], path, ledger)):
            replace_durably(path, (_line(body, ledger) for body in ledger.lines()))
        elif (whole := _end_of_line(last[1], path, ledger)) > end:
            os.truncate(path, whole)
        else:
            os.truncate(path, end)
            append_line(path, _line(last[1], ledger))


def _line(body: str, ledger: Ledger) -> bytes:
    """Return the line for a ledger's entry. That of a migrated round is the body as it was committed."""
    try:
        return msgspec.json.encode(round_json(ledger.completed(decode_record(body)))) + b"\n"
    except msgspec.DecodeError:
        return f"{body}\n".encode()


def _end_of_line(body: str, path: Path, ledger: Ledger) -> int:
    """Return where the line for an entry ends, with the repeated facts or without; 0 if the file lacks it."""
    return end_of(_line(body, ledger), path) or end_of(f"{body}\n".encode(), path)
