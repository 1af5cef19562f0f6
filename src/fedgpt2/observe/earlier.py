"""Read the losses from before a restart, so that the console's chart shows the whole run."""

from itertools import islice
from pathlib import Path

import msgspec

__all__ = ["RoundLosses", "read_losses"]


class RoundLosses(msgspec.Struct, frozen=True):
    """The losses in a line of rounds.jsonl. Skipping the other fields is far quicker than reading the ledger."""

    round: int
    train_loss: float | None = None
    val_loss: float | None = None


def read_losses(run_dir: Path, rounds: int) -> list[RoundLosses]:
    """Return the losses of a run's first `rounds`. Blocking. Raises OSError or msgspec.DecodeError."""
    with (run_dir / "rounds.jsonl").open("rb") as lines:
        return [msgspec.json.decode(line, type=RoundLosses) for line in islice(lines, rounds)]
