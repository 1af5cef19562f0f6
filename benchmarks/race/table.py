"""The results of the race: a file with one line of JSON for each run of a heat."""

import fcntl
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path

import msgspec
from msgspec import UNSET, UnsetType

from benchmarks.race.curves import Point
from benchmarks.race.heats import Heat
from benchmarks.race.rivals.recipes import Recipe
from benchmarks.race.rounds import Profile


@dataclass(frozen=True, kw_only=True)
class Result:
    """What was measured in a heat."""

    curve: list[Point]
    sent_bytes: list[int]  # by each machine, the host first
    idle: list[float]  # share of its processor time that each machine left unused while it trained
    recipe: Recipe | None = None  # of a rival; the following fields are ours
    stop_seconds: float = 0.0  # from Ctrl-C to the end of the program
    profile: Profile | None = None
    overrides: dict[str, str] = field(default_factory=dict)  # settings that the host got from the environment


@dataclass(frozen=True, kw_only=True)
class Row:
    """A result, and where it comes from."""

    heat: Heat
    text: str
    commit: str
    hardware: str
    folder: str  # with the logs and weights; no two rows have the same
    result: Result
    former_goal: "Row | UnsetType" = UNSET  # its run of `train` alone, if that has been repeated since; not stored

    @property
    def last(self) -> Point:
        """The end of the curve."""
        return self.result.curve[-1]


Rows = Mapping[Heat, Row]


def weights_file(folder: Path, index: int) -> Path:
    """Return the file in a heat's folder that has the weights of a point of its curve."""
    return folder / "weights" / f"{index}.safetensors"


def read_rows(table: Path, text: str) -> Rows:
    """Return the newest row of each heat that has run on this text.

    If `train` alone runs again, earlier rows keep their goal, since the computer's speed differs from day to day.
    """
    if not table.exists():
        return {}
    with table.open("rb") as file:
        fcntl.flock(file, fcntl.LOCK_SH)
        rows = msgspec.json.Decoder(Row).decode_lines(file.read())
    newest: dict[Heat, Row] = {}
    for row in rows:
        if row.text != text:
            continue
        if former := newest.get(row.heat):
            compared = [each for each in newest.values() if each.heat.goal == row.heat and not each.former_goal]
            newest |= {each.heat: replace(each, former_goal=former) for each in compared}
        newest[row.heat] = row
    return newest


def store_row(table: Path, row: Row) -> None:
    """Append a row, or replace that of the same run. Several processes may do so at once."""
    with table.open("a+b") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        file.seek(0)
        rows = {each.folder: each for each in msgspec.json.Decoder(Row).decode_lines(file.read())}
        rows[row.folder] = replace(row, former_goal=UNSET)
        lines = msgspec.json.Encoder().encode_lines(rows.values())
        file.truncate(0)
        file.write(lines)
