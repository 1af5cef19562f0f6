"""A sequential test that turns a miner's checks, each of which can be wrong, into a verdict.

It is the CUSUM test (Page, "Continuous Inspection Schemes", Biometrika 41, 1954), written with odds in place of their
logarithm. Each check multiplies the odds against the miner by a factor, and they never fall below 1.

A suspicious check is followed by another in the next round. The miner can foresee that one, so passing it does not
lower the odds. Otherwise a cheat could work only when it is watched.

False alarms: suppose that, whatever came before, an honest miner's check is suspicious with a probability of at most
1/15, and blank with at most 1/1000. With a = 5/15 + 80/1000, a random check and its follow-ups then have
a mean factor of at most (14/15) (1/3 + a / (1 - a)) < 1. By Ville's inequality, the odds that start at any one check
reach x with a probability of at most 1/x. So there is at most one false verdict in 10,000 checks.
studies/work-logs.md has the measured probabilities of suspicious and blank checks.
"""

from dataclasses import dataclass, replace
from enum import StrEnum


class Finding(StrEnum):
    """What one check says about a miner."""

    PASSED = "passed"
    UNCLEAR = "unclear"  # the checks of the other miners are too old for a comparison
    SUSPICIOUS = "suspicious"  # clearly worse than those of the other miners
    BLANK = "blank"  # no sign of the assigned text, although the other miners show theirs clearly


_FACTORS = {Finding.PASSED: 1 / 3, Finding.SUSPICIOUS: 5.0, Finding.BLANK: 80.0}
_PROBATION = 100.0  # odds; more than any single check gives
_VERDICT = 10_000.0


@dataclass(frozen=True)
class Suspicion:
    """The evidence that one miner cheats, accumulated over its checks as odds."""

    odds: float = 1.0
    following_up: bool = False  # whether the next round checks the miner for certain
    convicted: bool = False  # from the verdict until the probation ends

    @property
    def on_probation(self) -> bool:
        """Whether the aggregation should treat the miner like a newcomer."""
        return self.odds >= _PROBATION

    def after(self, finding: Finding) -> "Suspicion":
        """Return the state after one more check, with `convicted` and `following_up` updated.

        A failure as the `finding` raises the odds. A pass lowers them, unless the check was a follow-up, which the
        miner could foresee.
        """
        passed = finding is Finding.PASSED
        if finding is Finding.UNCLEAR or (passed and self.following_up):
            return replace(self, following_up=False)
        # The upper bound lets a miner that was repaired recover in five checks, however long it had failed.
        odds = min(_VERDICT, max(1.0, self.odds * _FACTORS[finding]))
        convicted = odds >= (_PROBATION if self.convicted else _VERDICT)
        return Suspicion(odds, following_up=not (passed or convicted), convicted=convicted)


CONVICTED = Suspicion(_VERDICT, convicted=True)
