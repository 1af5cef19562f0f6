"""What the checks of a streaming miner's work log mean, and what its rounds earn.

The validator lacks the miner's weights, so honest cosines range from 0.05 to 1. A check is therefore compared with
those of the other miners, and is only evidence for the test in `sequential`. Until its verdict, a miner earns all its
tokens. The verdict takes back twice the work that its checks have missed, and later rounds lose the same share.

Only arithmetic and square roots are used, in a fixed order, so every machine computes the same bits.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from statistics import median_high, median_low

from fedgpt2.protocol.round_record import Check
from fedgpt2.validator.ranking.verified.drift.checks import ALIGNMENT, KEPT, MISSES, PENALTY, Judged
from fedgpt2.validator.ranking.verified.sequential import Finding, Suspicion

__all__ = ["Peer", "StreamHistory"]

_NOISE = 0.08  # of a cosine: 2.5 standard deviations for two unrelated sketches
_CLEAR = 0.5  # if honest work has at least this cosine, a check within twice the noise is blank
_DRIFT = 1.3  # most drift, as a multiple of the usual, while that is small
_SCATTER = 12.0  # times the usual `_unevenness` is added to that multiple
_UNEVEN = 2.5  # most `_unevenness`, as a multiple of the usual
_UNEVENNESS = (0.015, 0.25)  # least and most that counts as usual: the sketches' noise, and that of a model of width 16
_UNCOVERED = 0.04  # share of the text that any check may miss
_FRESH = 0.25  # drift changes ever more slowly, so a check stays comparable for this share of the rounds before it


@dataclass(frozen=True)
class Peer:
    """A summary of another miner's work-log checks, with which a streaming miner's check is compared."""

    tokens: int  # of the order of its newest check
    newest: Check | None  # None if it is too old for a comparison
    unevenness: float  # mean of its remembered checks
    least_alignment: float
    is_host: bool = False  # whether it is the operator's own, and so known to be honest


@dataclass(frozen=True)
class StreamHistory:
    """A miner's last work-log checks in streaming rounds, oldest first, and the suspicion that all have built up."""

    judged: tuple[Judged, ...] = ()
    suspicion: Suspicion = field(default_factory=Suspicion)
    rounds: int = 0  # in which it has streamed
    fresh_until: int = 0  # last round whose checks are compared with its newest
    tokens: int = 0  # of the order of its newest check
    unchecked: int = 0  # tokens since its last check
    at_stake: float = 0.0  # credited tokens that a verdict would take back

    def __bool__(self) -> bool:
        """Whether the history holds the result of at least one check of the miner's work log."""
        return bool(self.judged)

    @property
    def shares(self) -> list[float]:
        """For each remembered check, the share of the work that it found if the miner is convicted, and otherwise 1."""
        return [each.share if self.suspicion.convicted else 1.0 for each in self.judged]

    @property
    def worthless(self) -> bool:
        """Whether the miner is convicted, and three or more remembered checks judged its answer not useful."""
        return self.suspicion.convicted and sum(not each.useful for each in self.judged) >= MISSES

    @property
    def is_blank(self) -> bool:
        """Whether the miner is strongly suspected, and its newest check shows no sign of the assigned text."""
        return self.suspicion.is_strong and bool(self.judged) and self.judged[-1].check.cosine < 2 * _NOISE

    @property
    def blank(self) -> Suspicion:
        """The suspicion of blank logs that today's rule takes over. It drops one that rests only on the amount."""
        return self.suspicion if self.is_blank else Suspicion()

    @property
    def useless(self) -> Suspicion:
        """The suspicion of useless answers that today's rule takes over."""
        return self.suspicion if self.worthless else Suspicion()

    @property
    def doubts_only_the_amount(self) -> bool:
        """Whether there is no verdict, and each remembered check shows a useful answer and half of the work or more.

        Drift does not explain a smaller share, so an exact check from before a miner began to cheat cannot excuse it.
        """
        is_sound = all(each.useful and each.check.cosine >= 2 * _NOISE for each in self.judged)
        shows_half = all(each.share >= 0.5 for each in self.judged)
        return is_sound and shows_half and not self.suspicion.convicted

    @property
    def confirmed(self) -> float:
        """The credited share of a round's tokens: 1, or if convicted, 1 less the mean penalty of its failed checks."""
        losses = [_loss(each) for each in self.judged if not each.passed]
        if not (self.suspicion.convicted and losses):
            return 1.0
        return max(0.0, 1 - math.fsum(losses) / len(losses))

    def as_peer(self, number: int, tokens: int, new: Check | None, *, is_host: bool = False) -> Peer:
        """Summarise this miner's checks, so that the checks of other miners can be compared with them.

        `number`: the present round.
        `tokens`: the size of the miner's order in this round.
        `new`: the miner's check in this round; if None, the history must not be empty.
        `is_host`: whether the miner is the operator's own.
        """
        checks = [each.check for each in self.judged] + ([new] if new else [])
        return Peer(
            tokens=tokens if new else self.tokens,
            newest=checks[-1] if new or number <= self.fresh_until else None,
            unevenness=math.fsum(map(_unevenness, checks)) / len(checks),
            least_alignment=min(each.alignment for each in checks),
            is_host=is_host,
        )

    def after(
        self, number: int, tokens: int, check: Check | None, peers: Sequence[Peer]
    ) -> tuple["StreamHistory", float]:
        """Return the history after a streaming round, and the tokens credited for it, which may be negative.

        `number`: the round.
        `tokens`: of the miner's admitted order.
        `check`: of its work log, if one was drawn.
        `peers`: the other miners, with whose checks it is compared.
        """
        unchecked = self.unchecked + tokens
        if check is None:
            return replace(self, rounds=self.rounds + 1, unchecked=unchecked), tokens * self.confirmed
        judged, finding = _compare(check, tokens, peers)
        suspicion = self.suspicion.after(finding)
        at_stake = self.at_stake + unchecked * _loss(judged)
        is_open = suspicion.odds > 1 and not suspicion.convicted
        history = StreamHistory(
            judged=(*self.judged, judged)[-KEPT:],
            suspicion=suspicion,
            rounds=self.rounds + 1,
            fresh_until=number + int(_FRESH * self.rounds),
            tokens=tokens,
            at_stake=at_stake if is_open else 0.0,
        )
        if suspicion.convicted and not self.suspicion.convicted:
            return history, tokens - at_stake
        return history, tokens * history.confirmed


def _loss(judged: Judged) -> float:
    """Return a check's penalty as a share of tokens: twice the missing work, and at least 1 for a useless answer."""
    return max(PENALTY * (1 - judged.share), float(not judged.useful))


def _unevenness(check: Check) -> float:
    """Return how unevenly a miner seems to have used the checked text, from 0 to 1.

    It is the share of its sketch's squared error that goes away if each span of the text gets a free coefficient.
    Skipped text raises it. Drift does not: it enlarges the error, but mostly in other directions.
    """
    by_sum = check.cosine * check.cosine
    by_spans = min(1.0, by_sum / check.coverage) if check.coverage > 0 else by_sum
    return (by_spans - by_sum) / (1 - by_sum) if by_sum < 1 else 0.0


def _compare(check: Check, tokens: int, peers: Sequence[Peer]) -> tuple[Judged, Finding]:
    """Return the share of work that the `check` of an order of `tokens` confirms, and whether it is suspicious.

    The standard is the median of the `peers`, which a hostile minority cannot move far.
    """
    # A larger order has more spans in a part, which explain more of any error.
    least, most = _UNEVENNESS
    scaled = [max(least, each.unevenness) * math.sqrt(_excess(tokens, each.tokens)) for each in peers]
    unevenness = min(most, median_high(scaled or [most]))
    share = _covered(check, unevenness)
    newest = [(each.newest, each.tokens) for each in peers if each.newest]
    if 2 * len(newest) < len(peers):
        return Judged(check, share, useful=True), Finding.SUSPICIOUS if share < 1 else Finding.UNCLEAR

    # A miner that streams alone must only be better than chance.
    usual = 1.0
    enough = _NOISE
    least_alignment = 0.0
    if newest:
        drift = median_high(_drift(check, tokens, each, size) for each, size in newest)
        # Newcomers have hardly left the broadcast weights, so several of them would make honest drift look large.
        of_hosts = (_drift(check, tokens, each.newest, each.tokens) for each in peers if each.newest and each.is_host)
        drift = max([drift, *of_hosts])
        usual = 1 / (1 + drift)
        # Honest drift varies more between checks if it is large, or lies in few directions.
        multiple = _DRIFT + 2 * drift + _SCATTER * unevenness
        enough = 1 / (1 + multiple * drift) - _NOISE
        # A fragment holds the steps of several rounds, so an honest one can oppose the gradient of a single part.
        low = median_low(each.least_alignment for each in peers)
        least_alignment = min(ALIGNMENT * median_low(each.alignment for each, _ in newest), low - abs(low) / 2)

    if enough >= _NOISE and check.cosine < enough:
        ratio = max(0.0, check.cosine) / usual
        share = min(share, ratio * ratio)
    judged = Judged(check, share, useful=check.alignment > least_alignment)
    if enough >= _CLEAR and check.cosine < 2 * _NOISE:
        return judged, Finding.BLANK
    return judged, Finding.PASSED if judged.passed else Finding.SUSPICIOUS


def _drift(check: Check, tokens: int, other: Check, other_tokens: int) -> float:
    """Return the error, 1 / cosine - 1, to expect in `check` of an honest miner, judging by an `other` miner's check.

    It is the other's error, scaled up if this miner has taken more steps or had a smaller order, with noisier batches.
    `tokens`, `other_tokens`: the sizes of the two orders.
    """
    by_steps = _excess(check.steps, other.steps)
    by_size = math.sqrt(math.sqrt(_excess(other_tokens, tokens)))
    return (1 / max(other.cosine, _NOISE) - 1) * by_steps * by_size


def _excess(own: int, other: int) -> float:
    return max(1.0, own / max(1, other))


def _covered(check: Check, unevenness: float) -> float:
    """Return the share of the checked text that a miner has used: `check.coverage`, or 1 if it is within honest noise.

    `unevenness`: how unevenly honest miners seem to use their text, 0 to 1; the larger, the more is tolerated.
    """
    by_sum = check.cosine * check.cosine
    by_drift = _UNEVEN * unevenness * (1 - by_sum)
    enough = by_sum / (by_sum + by_drift) - _UNCOVERED
    return 1.0 if check.coverage >= enough else max(0.0, check.coverage)
