"""What the checks of a miner's work log mean for its pay.

Rounds without a check earn their tokens. A check that had the chance p stands for 1 / p rounds, and costs twice the
work that it finds missing in them. So whoever skips a share s of the work, in whichever rounds, expects at most
1 - 2 s of the pay, and chance costs an honest miner nothing. Streaming rounds have `cheap_checks` instead.
"""

from dataclasses import dataclass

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
