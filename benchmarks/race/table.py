"""The results of the race: a file with one line of JSON for each heat."""

from dataclasses import dataclass
from pathlib import Path

import msgspec

from benchmarks.race import RaceError
from benchmarks.race.curves import Point
from benchmarks.race.heats import Contestant, Heat
from benchmarks.race.rivals.recipes import Recipe
from benchmarks.race.rounds import Profile


@dataclass(frozen=True, kw_only=True)
class Run:
    """What was measured of one contestant."""

    contestant: Contestant
    curve: list[Point]
    sent_bytes: list[int]  # by each machine, the host first
    used: list[float]  # the share of a core that each machine really used while it trained
    recipe: Recipe | None = None  # of a rival; the following fields are ours
    stop_seconds: float = 0.0  # from Ctrl-C to the end of the program
    profile: Profile | None = None

    @property
    def last_loss(self) -> float:
        """The loss at the end of the curve. Raises RaceError."""
        loss = self.curve[-1].loss
        if loss is None:
            raise RaceError(f"{self.contestant} has no loss yet: run the command `score` on the heat's folder")
        return loss


@dataclass(frozen=True, kw_only=True)
class Row:
    """A heat that has run."""

    heat: Heat
    text: str
    date: str  # and time of its start
    commit: str
    hardware: str
    runs: list[Run]  # in the order of the heat's contestants

    @property
    def alone(self) -> Run:
        """The run of `train` alone that sets the goal."""
        return self.runs[0]


def run_folder(heat_folder: Path, index: int) -> Path:
    """Return the folder with the homes and weights of a heat's contestant."""
    return heat_folder / f"contestant{index}"


def weights_file(folder: Path, index: int) -> Path:
    """Return the file in a run's folder that has the weights of a point of its curve."""
    return folder / "weights" / f"{index}.safetensors"


def read_rows(table: Path) -> list[Row]:
    """Return the rows of a file, or none if it is missing."""
    return msgspec.json.Decoder(Row).decode_lines(table.read_bytes()) if table.exists() else []


def store_row(table: Path, row: Row) -> None:
    """Add a row, or replace that of the same heat. Rows of the same job and another commit are dropped."""
    others = (each for each in read_rows(table) if (each.heat.job, each.date) != (row.heat.job, row.date))
    kept = [each for each in others if each.commit == row.commit or each.heat.job != row.heat.job]
    temporary = table.with_suffix(".new")
    temporary.write_bytes(msgspec.json.Encoder().encode_lines([*kept, row]))
    temporary.replace(table)
