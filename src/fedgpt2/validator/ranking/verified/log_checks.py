"""What the checks of a miner's work log mean, and the sequential test that turns them into a verdict.

Rounds without a check earn their tokens. A check that had the chance p stands for 1 / p rounds, and costs twice the
work that it finds missing in them. So whoever skips a share s of the work, in whichever rounds, expects at most
1 - 2 s of the pay, and chance costs an honest miner nothing. Streaming rounds have cheap checks instead.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum
from statistics import median_low

from fedgpt2.protocol.round_record import Check

FULL = 0.98  # squared cosine that counts as all work; the rest is left for rounding
_FULL_IF_SHORT = 0.8  # the gradients of short answers nearly cancel in a check, and their rounding errors do not
PENALTY = 2.0
KEPT = 8  # checks of a miner that are remembered, however old
ALIGNMENT = 0.125  # least `Check.alignment` of a useful answer, as a share of the usual
MISSES = 3  # so many remembered checks without a useful answer end the pay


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
    """A miner's last checks, oldest first. `passed`, `confirmed` and `earned` need at least one."""

    judged: tuple[Judged, ...] = ()

    def __bool__(self) -> bool:
        """Whether the history holds the result of at least one check of the miner's work log."""
        return bool(self.judged)

    def after(self, judged: Judged) -> "CheckHistory":
        """Return the history of at most eight checks with one more added."""
        return CheckHistory((*self.judged, judged)[-KEPT:])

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
        failed = [each for each in self.judged if not each.useful or not after_penalty(each.share)]
        return len(failed) == KEPT

    @property
    def confirmed(self) -> float:
        """The credited share, 0 to 1, of an order without a check, which is judged by the last check."""
        return after_penalty(self.judged[-1].share)

    @property
    def earned(self) -> float:
        """The credited share of the order with the last check. It makes up for unchecked ones, and can be negative."""
        last = self.judged[-1]
        return 1 - PENALTY * (1 - last.share) / last.check.chance


def after_penalty(share: float) -> float:
    """Return what is left, 0 to 1, if a check finds this `share` of the work, and the missing work counts double."""
    return max(0.0, 1 - PENALTY * (1 - share))


def exact_share(cosine: float, *, short_answers: bool) -> float:
    """Return the share of the work, 0 to 1, that a check at the miner's own weights confirms.

    `cosine`: of the miner's sketches and the validator's. With a share s of the tokens, it is about sqrt(s).
    `short_answers`: whether the checked sequences have only such.
    """
    cosine = max(0.0, cosine)
    return min(1.0, cosine * cosine / (_FULL_IF_SHORT if short_answers else FULL))


# --- A sequential test that turns a miner's checks, each of which can be wrong, into a verdict.
# It is the CUSUM test (Page, "Continuous Inspection Schemes", Biometrika 41, 1954), written with odds in place of their
# logarithm. Each check multiplies the odds against the miner by a factor, and they never fall below 1.
# A suspicious check is followed by another in the next round. The miner can foresee that one, so passing it does not
# lower the odds. Otherwise a cheat could work only when it is watched.
# False alarms: suppose that, whatever came before, an honest miner's check is suspicious with a probability of at most
# 1/15, and blank with at most 1/1000. With a = 5/15 + 80/1000, a random check and its follow-ups then have
# a mean factor of at most (14/15) (1/3 + a / (1 - a)) < 1. By Ville's inequality, the odds that start at any one check
# reach x with a probability of at most 1/x. So there is at most one false verdict in 10,000 checks.
# studies/work-logs.md has the measured probabilities of suspicious and blank checks.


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


# --- What the cheap checks of a streaming miner mean: whether its log is blank, and whether its answers are useless.
# A cheap check recomputes at the broadcast weights, from which the miner's own have drifted. Honest cosines thus range
# from 0.05 to 1, and cannot tell how much of the work was done. Both questions are answered by comparison with the
# other miners, and each has its own sequential test, because an exact check can refute only the first.

NOISE = 0.08  # of a cosine: 2.5 standard deviations for two unrelated sketches
_CLEAR = 0.5  # if the other miners have less than this cosine, drift can make honest work look blank
_FRESH = 0.25  # drift changes ever more slowly, so a check stays comparable for this share of the rounds before it
# Honest friends of a model that has just stalled fail beside older checks of their host, and need its fresh ones.
_STANDARD_CHECKS = 3
_STANDARD_ROUNDS = 8
_LEARNING = 0.025  # an alignment that a stalled model seldom reaches several times in a row


@dataclass(frozen=True)
class CheapChecks:
    """A miner's last checks in streaming rounds, oldest first, and the suspicions that all have built up."""

    judged: tuple[Judged, ...] = ()
    blank: Suspicion = field(default_factory=Suspicion)  # that its logs do not show the assigned work
    useless: Suspicion = field(default_factory=Suspicion)  # that its answers do not lower the loss
    rounds: int = 0  # in which it has streamed
    fresh_until: int = 0  # the last round whose checks are compared with its newest
    checked_in: tuple[int, ...] = ()  # the rounds of its last checks

    def __bool__(self) -> bool:
        """Whether at least one check is remembered."""
        return bool(self.judged)

    @property
    def suspicion(self) -> Suspicion:
        """The worst of both suspicions."""
        return Suspicion(
            odds=max(self.blank.odds, self.useless.odds),
            following_up=self.blank.following_up or self.useless.following_up,
            convicted=self.blank.convicted or self.useless.convicted,
        )

    @property
    def shares(self) -> list[float]:
        """For each remembered check, the share of the work that counts as done: all of it, until a verdict."""
        return [each.share if self.blank.convicted else 1.0 for each in self.judged]

    @property
    def confirmed(self) -> float:
        """The share of an order that is taken on trust: 1 until a verdict, and 0 after one for blank logs."""
        failed = [share for share in self.shares if share < 1]
        return after_penalty(math.fsum(failed) / len(failed)) if failed else 1.0

    @property
    def worthless(self) -> bool:
        """Whether the miner is convicted of useless answers."""
        return self.useless.convicted

    @property
    def is_blank(self) -> bool:
        """Whether the newest check has found a blank log, and no exact check has cleared the miner since."""
        return self.blank.odds > 1 and bool(self.judged) and not self.judged[-1].share

    @property
    def standard_until(self) -> int:
        """The last round in which these checks of a host can judge a friend without a new one; 0 if there is none."""
        is_learning = all(each.check.alignment > _LEARNING for each in self.judged)
        is_enough = min(len(self.checked_in), len(self.judged)) >= _STANDARD_CHECKS
        return self.checked_in[0] + _STANDARD_ROUNDS - 1 if is_learning and is_enough else 0

    def after(self, number: int, judged: Judged, failure: Finding) -> "CheapChecks":
        """Return the history with the check of round `number` added.

        `failure`: what the check counts as for each question that it has failed.
        """
        # A follow-up of either suspicion can be foreseen, so passing it lowers neither.
        is_foreseen = self.suspicion.following_up
        blank = replace(self.blank, following_up=is_foreseen)
        useless = replace(self.useless, following_up=is_foreseen)
        return replace(
            self,
            judged=(*self.judged, judged)[-KEPT:],
            blank=blank.after(Finding.PASSED if judged.share == 1 else failure),
            useless=useless.after(Finding.PASSED if judged.useful else failure),
            fresh_until=number + int(_FRESH * self.rounds),
            checked_in=(*self.checked_in, number)[-_STANDARD_CHECKS:],
        )


def judge(check: Check, peers: Sequence[Sequence[Check]], *, has_fallen: bool = False) -> Judged:
    """Return a cheap `check` with the share 0 if its log is blank, otherwise 1, and with whether its answer is useful.

    `peers`: the remembered checks of each other miner, oldest first. The standard is their median, which a hostile
    minority cannot move far. A miner that streams alone must only be better than chance.
    `has_fallen`: see `Account.has_fallen`. While the peers learn, the bar is then higher, which noise cannot reach.
    """
    if not peers:
        return Judged(check, float(check.cosine >= NOISE), useful=check.alignment > 0)
    usual_cosine = median_low(checks[-1].cosine for checks in peers)
    is_blank = check.cosine < 2 * NOISE and usual_cosine >= _CLEAR

    usual_alignment = median_low(checks[-1].alignment for checks in peers)
    # A fragment holds the steps of several rounds, so an honest one can oppose the gradient of a single part.
    lowest = median_low(min(each.alignment for each in checks) for checks in peers)
    enough = min(ALIGNMENT * usual_alignment, lowest - abs(lowest) / 2)
    if has_fallen and lowest > _LEARNING:
        enough = median_low(each.alignment for checks in peers for each in checks) / 2
    return Judged(check, float(not is_blank), useful=check.alignment > enough)


def is_plainly_blank(check: Check, peers: Sequence[Sequence[Check]]) -> bool:
    """Whether a log is no better than noise, although the `peers` (as for `judge`) have shown their text throughout."""
    lowest = [min(each.cosine for each in checks) for checks in peers]
    return check.cosine < NOISE and median_low(lowest or [0.0]) >= _CLEAR
