"""What the cheap checks of a streaming miner mean: whether its log is blank, and whether its answers are useless.

A cheap check recomputes at the broadcast weights, from which the miner's own have drifted. Honest cosines thus range
from 0.05 to 1, and cannot tell how much of the work was done. Both questions are answered by comparison with the
other miners, and each has its own sequential test, because an exact check can refute only the first.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from statistics import median_low

from fedgpt2.protocol.round_record import Check
from fedgpt2.validator.ranking.verified.log_checks import ALIGNMENT, KEPT, Judged, after_penalty
from fedgpt2.validator.ranking.verified.suspicion import Finding, Suspicion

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
    def convicted_in(self) -> int:
        """The round of the newest check if that has failed, and the answers are `worthless`; otherwise 0."""
        return self.checked_in[-1] if self.worthless and self.checked_in and not self.judged[-1].passed else 0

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
