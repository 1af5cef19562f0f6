"""Count in which stage a strategy's passes were computed, for the record of a round."""

from collections import Counter
from typing import NamedTuple

from fedgpt2.types import STAGES, Stage


class Usage(NamedTuple):
    """How some passes were computed."""

    stage: Stage  # the lowest of them
    replayed: float  # the share that were CUDA graphs


class Tally:
    """The passes since the last `take`."""

    def __init__(self) -> None:
        self._stages: Counter[Stage] = Counter()
        self._replayed = 0

    def add(self, stage: Stage, *, is_replayed: bool = False) -> None:
        """Count a pass."""
        self._stages[stage] += 1
        self._replayed += is_replayed

    def take(self) -> Usage | None:
        """Return how the passes were computed, if there were any, and begin anew."""
        stages, replayed = self._stages, self._replayed
        self._stages, self._replayed = Counter(), 0
        return Usage(min(stages, key=STAGES.index), replayed / stages.total()) if stages else None
