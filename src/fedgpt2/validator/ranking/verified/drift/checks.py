"""What the checks of a miner's work log mean: how much of its work they confirm, and what that earns.

Rounds without a check earn their tokens. A check that had the chance p stands for 1 / p rounds, and costs twice the
work that it finds missing in them. So whoever skips a share s of the work, in whichever rounds, expects at most
1 - 2 s of the pay, and chance costs an honest miner nothing. Streaming rounds have their own rule (`streaming`).

Only arithmetic is used, in a fixed order, so every machine computes the same bits.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from statistics import median_high, median_low

from fedgpt2.protocol.round_record import Check

__all__ = [
    "ALIGNMENT",
    "FULL",
    "FULL_IN_RELEASES",
    "KEPT",
    "MISSES",
    "PENALTY",
    "CheckHistory",
    "Judged",
    "Usual",
    "exact_share",
    "usual_of",
]

FULL = 0.98  # squared cosine that counts as all work; the rest is left for rounding
FULL_IN_RELEASES = 0.95  # and in runs that pay by `Ranking.memory`
_FULL_IF_SHORT = 0.8  # the gradients of short answers nearly cancel in a check, and their rounding errors do not
PENALTY = 2.0
KEPT = 8  # checks of a miner that are remembered, however old

# if the miner had other weights than the validator
_FULL_COVERAGE = 0.9
_COSINES = (0.15, 0.92)  # needed after any drift, and without drift; other text seldom reaches the first
_BLURRED = 0.6  # if a lower cosine is enough, honest coverage falls with it
_DRIFT = 2.5  # most drift, as a multiple of the usual; miners with small orders have twice as much

ALIGNMENT = 0.125  # least `Check.alignment` of a useful answer, as a share of the usual
MISSES = 3  # so many remembered checks without a useful answer end the pay


@dataclass(frozen=True)
class Usual:
    """The median results of the miners' work-log checks: the standard by which a single check is judged."""

    drift: float = 0.0  # by which 1 / cosine grows with each step
    alignment: float = 0.0
    full: float = FULL_IN_RELEASES  # see `exact_share`


@dataclass(frozen=True)
class Judged:
    """A check of a work log, with the share of the work that it confirms and whether the answer was useful."""

    check: Check
    share: float  # of the work that it confirms, 0 to 1
    useful: bool  # whether the answer lowers the loss of the checked text

    @property
    def passed(self) -> bool:
        """Whether the check confirmed all of the work, and the miner's answer lowers the loss on the checked text."""
        return self.share == 1.0 and self.useful


@dataclass(frozen=True)
class CheckHistory:
    """A miner's last checks, oldest first. `passed` and `earned` need at least one."""

    judged: tuple[Judged, ...] = ()

    def __bool__(self) -> bool:
        """Whether the history holds the result of at least one check of the miner's work log."""
        return bool(self.judged)

    def after(self, check: Check, usual: Usual) -> "CheckHistory":
        """Return the history of at most eight checks with `check` added, judged against all miners' `usual` results."""
        useful = check.alignment > ALIGNMENT * max(0.0, usual.alignment)
        return CheckHistory((*self.judged, Judged(check, _confirmed(check, usual), useful))[-KEPT:])

    @property
    def shares(self) -> list[float]:
        """The share of the work that each check confirms."""
        return [each.share for each in self.judged]

    @property
    def passed(self) -> bool:
        """Whether the last check found all work, and a useful answer."""
        return self.judged[-1].passed

    @property
    def worthless(self) -> bool:
        """Whether the miner's answer was not useful in three or more of the remembered checks.

        A useful answer's cosine with the recomputed gradient is positive, and above an eighth of the miners' median.
        """
        return sum(not each.useful for each in self.judged) >= MISSES

    @property
    def hopeless(self) -> bool:
        """Whether each of the last eight checks found at most half of the work, or an answer that was not useful."""
        failed = [each for each in self.judged if not each.useful or PENALTY * (1 - each.share) >= 1]
        return len(failed) == KEPT

    def earned(self, *, checked: bool) -> float:
        """Return the credited share of a round's tokens: 1, less twice the share that the last check found missing.

        `checked`: whether the last check is of this round. If so, the penalty is divided by the check's probability, to
        make up for the unchecked rounds, and the result can be negative. If not, the result is at least 0.
        """
        last = self.judged[-1]
        lost = PENALTY * (1 - last.share)
        return 1 - lost / last.check.chance if checked else max(0.0, 1 - lost)


def usual_of(miners: Iterable[tuple[CheckHistory, Check | None]]) -> Usual:
    """Return the median results of the newest work-log check of each miner, given as its history and any new check.

    The *drift* is the error that each local step adds to a check, and the *alignment* is the cosine of an answer with
    the recomputed gradient. Older checks do not count, because a young model's alignments fall thirtyfold.
    """
    drifts = []
    alignments = []
    for history, new in miners:
        checks = [*(each.check for each in history.judged), *([new] if new else [])]
        drifts += [_drift(each) for each in checks if each.steps][-1:]
        alignments += [each.alignment for each in checks][-1:]
    return Usual(median_low(drifts or [0.0]), median_high(alignments or [0.0]))


def _drift(check: Check) -> float:
    return max(0.0, 1 / max(check.cosine, _COSINES[0]) - 1) / check.steps


def exact_share(cosine: float, *, short_answers: bool, full: float = FULL) -> float:
    """Return the share of the work, 0 to 1, that a check at the miner's own weights confirms.

    `cosine`: of the miner's sketches and the validator's. With a share s of the tokens, it is about sqrt(s).
    `short_answers`: whether the checked sequences have only such.
    `full`: the squared cosine that counts as all work.
    """
    cosine = max(0.0, cosine)
    return min(1.0, cosine * cosine / (_FULL_IF_SHORT if short_answers else full))


def _confirmed(check: Check, usual: Usual) -> float:
    if not check.steps:
        return exact_share(check.cosine, short_answers=bool(check.short_answers), full=usual.full)
    cosine = max(0.0, check.cosine)
    least, most = _COSINES
    enough = max(least, most / (1 + _DRIFT * usual.drift * check.steps))
    full_coverage = _FULL_COVERAGE * min(1.0, enough / _BLURRED)
    return min(1.0, cosine * cosine / (enough * enough), max(0.0, check.coverage) / full_coverage)
