"""Read the times of our rounds from rounds.jsonl."""

import json
import re
from collections.abc import Sequence
from itertools import takewhile
from pathlib import Path
from statistics import fmean
from typing import Any, TypeAlias

from benchmarks.gpu.programs import Program
from benchmarks.gpu.results import Speed
from benchmarks.gpu.steady import Piece, count_steady, steady_rate

Record: TypeAlias = dict[str, Any]  # a line of rounds.jsonl

_SAME_STEP = 0.8  # of the last round's step; the rounds before a smaller one belong to the batch's growth


class Records:
    """Follows rounds.jsonl, notes when each line comes, and keeps a copy."""

    def __init__(self, program: Program, copy: Path) -> None:
        self._program = program
        self._path = program.folder / "run" / "rounds.jsonl"
        self._copy = copy
        self._size = 0
        self.rounds: list[Record] = []
        self.seconds: list[float] = []

    def look(self) -> None:
        """Read the lines that are new."""
        if self._path.exists() and (size := self._path.stat().st_size) != self._size:
            self._size = size
            text = self._path.read_text()
            self._copy.write_text(text)
            for line in text.split("\n")[len(self.rounds) : -1]:
                self.rounds.append(json.loads(line))
                self.seconds.append(self._program.seconds)


def steady_speed(rounds: Sequence[Record], real_share: float = 1.0) -> Speed:
    """Return the rate, the step size and the stage of a run's last rounds.

    Like a rival's, the rate leaves out evaluations, checkpoints and stalls, but nothing else between two rounds.
    `real_share`: the tokens without padding, for each token of the records.
    """
    last = like_the_last(rounds)[-count_steady([each["tokens"] for each in rounds]) :]
    tokens = [real_share * each["tokens"] for each in last]
    replayed = [each.get("replayed") for each in last]
    return Speed(
        tokens_per_second=steady_rate(list(map(Piece, tokens, map(training_seconds, last)))),
        step=round(sum(tokens) / sum(map(steps_in, last))),
        stage=last[-1].get("stage") or "",
        replayed=None if None in replayed else fmean(replayed, tokens),
    )


def like_the_last(rounds: Sequence[Record]) -> Sequence[Record]:
    """Return the rounds at the end that have the stage of the last one, and about its step size."""

    def is_alike(record: Record) -> bool:
        step, last_step = (each["tokens"] / steps_in(each) for each in (record, rounds[-1]))
        return record.get("stage") == rounds[-1].get("stage") and step >= _SAME_STEP * last_step

    return list(takewhile(is_alike, reversed(rounds)))[::-1]


def training_seconds(record: Record) -> float:
    """Return the time of a round without its evaluation and checkpoint."""
    phases = record["seconds"]
    # an evaluation that ran beside the next round is not within the total
    return float(max(phases["total"] - phases["evaluate"] - phases["checkpoint"], phases["wait"] + phases["snapshot"]))


def steps_in(record: Record) -> int:
    """Return the number of a round's steps."""
    found = re.search(r"steps (\d+) to (\d+)", record["miners"][0]["detail"] or "")
    return int(found[2]) - int(found[1]) + 1 if found else 1
