"""Read the rounds from before a restart, so that the console's chart and table show the whole run."""

from collections.abc import Iterator
from itertools import islice
from pathlib import Path

import msgspec

from fedgpt2.protocol.round_record import SiteRecord

__all__ = ["MinerResult", "RoundLosses", "read_losses", "read_results"]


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
