"""Recompute the ranking from the records of a run, and list where it differs from the recorded one.

Verdicts and scores are equal to the bit on every machine, ratings and pay within TOLERANCE.
"""

import dataclasses
import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import msgspec

from fedgpt2.protocol.round_record import RoundRecord
from fedgpt2.types import Hotkey
from fedgpt2.validator.ranking.rank import Rank
from fedgpt2.validator.ranking.table import Table, advance

# Largest difference of ratings and pay that rounding explains; for values above 1, as a fraction of the value. A single
# rounding error is about 1e-16, and few of them add up.
TOLERANCE = 1e-9
_ROUNDED = ("rating", "sigma", "pay", "weight")  # values that depend on the system's mathematics library
_RECORDED = ("verdict", "score", "rating", "sigma", "pay")
_STORED = ("rank", "rating", "sigma", "weight", "reliability", "trusted", "refusals")


@dataclass(frozen=True)
class Difference:
    """A value of one miner that differs between the record and the replay; `what` is its name."""

    round: int
    hotkey: Hotkey
    what: str
    recorded: float | str | None
    replayed: float | str | None

    @property
    def rounding(self) -> bool:
        """Whether the rounding of another mathematics library explains the difference."""
        one = self.recorded
        other = self.replayed
        if isinstance(one, float) and isinstance(other, float) and self.what.endswith(_ROUNDED):
            return math.isclose(one, other, rel_tol=TOLERANCE, abs_tol=TOLERANCE)
        return False


def replay(
    records: Iterable[RoundRecord], changes: Mapping[str, Any] | None = None, table: Table | None = None
) -> Iterator[tuple[Table, RoundRecord]]:
    """Rank the rounds again, from the measurements in their records; only one record is in memory at a time.

    Each round uses its recorded ranking settings, updated by `changes`. Yields the table after each round, and the
    record with the new ranking. `table`: the table before the first of the `records`; None if that is round 1.
    """
    table = table or Table()
    for record in records:
        rule = dataclasses.replace(record.evidence.rule, **(changes or {}))
        evidence = msgspec.structs.replace(record.evidence, rule=rule)
        table, ranked = advance(table, msgspec.structs.replace(record, evidence=evidence))
        yield table, ranked


def differences(records: Iterable[RoundRecord], ranked: Iterable[RoundRecord]) -> list[Difference]:
    """List the verdicts, scores, ratings and pay that differ between `records` and the same rounds `ranked` again.

    The comparison is exact; `Difference.rounding` tells which differences are only rounding errors.
    """
    return [
        each
        for record, again in zip(records, ranked, strict=True)
        for one, other in zip(record.miners, again.miners, strict=True)
        for each in _compare(record.round, one.hotkey, one, other, _RECORDED)
    ]


def stored_differences(number: int, stored: Sequence[Rank], lines: Sequence[Rank]) -> list[Difference]:
    """List the differences between the `stored` table of round `number` and the replayed `lines`.

    Rank, rating, sigma, weight, reliability, `trusted` and refusals are compared exactly; see `Difference.rounding`.
    """
    kept, made = ({line.hotkey: line for line in table} for table in (stored, lines))
    hotkeys = sorted(kept.keys() | made.keys())
    return [each for h in hotkeys for each in _compare(number, h, kept.get(h), made.get(h), _STORED, "stored ")]


def _compare(
    number: int, hotkey: Hotkey, recorded: object, replayed: object, names: Iterable[str], prefix: str = ""
) -> list[Difference]:
    """List the attributes `names` that differ between two records or table lines of a miner; a missing one is None."""
    values = [(name, getattr(recorded, name, None), getattr(replayed, name, None)) for name in names]
    return [Difference(number, hotkey, f"{prefix}{name}", one, other) for name, one, other in values if one != other]
