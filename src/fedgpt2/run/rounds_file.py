"""rounds.jsonl: a readable copy of the ledger, with the JSON of each round's record that was not discarded.

A console reads the rounds from before a restart here, so that its chart and table show the whole run.
"""

import os
from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from typing import Any

import msgspec

from fedgpt2.protocol.round_record import RoundRecord, SiteRecord, encode_record
from fedgpt2.run.ledger.ledger import Ledger
from fedgpt2.system.storage.files import append_line, disk_errors, end_of, replace_durably


def round_json(record: RoundRecord) -> dict[str, Any]:
    """Return the line of a round as JSON values."""
    line: dict[str, Any] = msgspec.json.decode(encode_record(record))
    if record.val_bits_per_byte is not msgspec.UNSET:
        line["val_bits_per_byte"] = record.val_bits_per_byte
    return line | {"sample": record.sample}


def append_round(path: Path, record: RoundRecord) -> None:
    """Append the line of a committed round. Raises DiskFullError or RunDirectoryError."""
    with disk_errors(path):
        append_line(path, msgspec.json.encode(round_json(record)) + b"\n", durable=False)  # `mend_lines` restores it


def mend_lines(path: Path, ledger: Ledger) -> None:
    """Make the file agree with the ledger: remove the lines of discarded rounds, and add a missing one.

    After a crash only the end of the file is wrong: it may lack the last round. So the file is written again only
    if the line of the round before is missing, too. Raises DiskFullError or RunDirectoryError.
    """
    last = list(_lines(ledger, after=max(0, ledger.last_round() - 2)))
    with disk_errors(path):
        if len(last) < 2 or not (end := end_of(last[0], path)):
            replace_durably(path, _lines(ledger, after=0))
        elif (whole := end_of(last[1], path)) > end:
            os.truncate(path, whole)
        else:
            os.truncate(path, end)
            append_line(path, last[1])


def _lines(ledger: Ledger, after: int) -> Iterator[bytes]:
    """Yield the line of each round after round `after`: its entry as it was committed, and what lies beside that."""
    for number, body in enumerate(ledger.lines(after), after + 1):
        entry = msgspec.json.decode(body)
        beside = ledger.beside_entry(number, entry["model"])
        yield (msgspec.json.encode(entry | beside) if beside else body.encode()) + b"\n"


class RoundLosses(msgspec.Struct, frozen=True):
    """The losses in a line of rounds.jsonl. Skipping the other fields is far quicker than reading the ledger."""

    round: int
    train_loss: float | None = None
    val_loss: float | None = None
    initial_val_loss: float | None = None
    sites: tuple[SiteRecord, ...] = ()


class _Work(msgspec.Struct, frozen=True):
    total: int | None = None


class MinerResult(msgspec.Struct, frozen=True):
    """The fields of a `MinerRecord` in rounds.jsonl that the console adds up."""

    hotkey: str
    axon: str
    status: str
    reason: str | None = None
    tokens: int = 0
    weight: float = 0.0
    bytes_down: int = 0
    bytes_up: int = 0
    work: _Work | None = None

    @property
    def verified_tokens(self) -> int | None:
        """The miner's verified tokens since round 1; None if they were not counted."""
        return self.work.total if self.work else None


class _RoundResults(msgspec.Struct, frozen=True):
    miners: tuple[MinerResult, ...] = ()


def read_results(run_dir: Path, rounds: int) -> Iterator[MinerResult]:
    """Yield the results of all orders in a run's first `rounds`. Blocking. Raises OSError or msgspec.DecodeError."""
    with (run_dir / "rounds.jsonl").open("rb") as lines:
        for line in islice(lines, rounds):
            yield from msgspec.json.decode(line, type=_RoundResults).miners


def read_losses(run_dir: Path, rounds: int) -> list[RoundLosses]:
    """Return the losses of a run's first `rounds`. Blocking. Raises OSError or msgspec.DecodeError."""
    with (run_dir / "rounds.jsonl").open("rb") as lines:
        return [msgspec.json.decode(line, type=RoundLosses) for line in islice(lines, rounds)]
