"""Estimate a miner's speed from the times of its orders. Its *pace* is the seconds of computing per token.

All times are those of the validator's clock; with one exception below, no claim of a miner counts. A miner computes
from when it has the weights until it announces its gradient. The median of its last three answers counts, because
single answers mislead: a miner that has just started is slow, and one that gets the same order twice answers the second
time at once. If a miner did not answer in time, its time is taken as three times the time that the validator waited.
The time in which an order waited for its turn does not count.

In streaming rounds a miner has begun all of its order ahead, so its time is that between two answers. Only if it
answers at once does the clock not show for how long it was idle. Then its own claim counts, down to a quarter of that
time or to its known pace; a false one gets it a larger order, whose time the clock shows. A miner that was slow or away
is believed up to the largest order that it has answered before, so that it returns to its share in one step.
"""

from dataclasses import dataclass, field, replace
from statistics import median_low

from fedgpt2.errors import Reason
from fedgpt2.protocol.round_record import MinerRecord
from fedgpt2.validator.plan.link_speed import Link

_REMEMBERED = 3  # number of rounds whose times are kept
_SLOWER = 3.0  # the time of a miner that did not answer in time is multiplied by this
GROWTH = 2  # an order has at most this many times the tokens of the miner's last one
_AT_ONCE = 0.25  # most share of the time between two answers that follows the order, if the miner was idle
_JUMP = 1.5  # if an order is so many times as large as before, or a miner as fast, older times no longer count
_UNFINISHED = frozenset({Reason.LATE, Reason.CANCELLED})  # failures of miners that were not finished in time


@dataclass(frozen=True)
class Lead:
    """A streaming miner's head start: the announced tokens of its next order, and its time for them."""

    tokens: int = 0  # at most
    seconds: float = 0.0  # since its last answer
    behind: float = 0.0  # seconds by which its computing has made that answer later than most


@dataclass(frozen=True)
class Speed:
    """The estimate of one miner's speed and link, from its last answers; all tuples have the oldest first."""

    paces: tuple[float, ...] = ()  # seconds of computing per token
    transfers: tuple[float, ...] = ()  # seconds for receiving the weights and sending the answer
    most: int | None = None  # tokens that its next order may have; None before its first
    link: Link = field(default_factory=Link)
    largest: int = 0  # tokens of its largest admitted order for streaming
    full_pace: float = 0.0  # its pace at that time
    has_recovered: bool = False  # whether its last answer has shown that pace again, after slower ones
    is_guess: bool = False  # whether the pace is from an order that it did not finish, its first or a streaming one

    @property
    def pace(self) -> float | None:
        """Seconds per token; None if no answer is known."""
        return median_low(self.paces) if self.paces else None

    @property
    def transfer(self) -> float:
        """Seconds of a round in which the miner receives or sends; 0 if no answer is known."""
        return median_low(self.transfers or [0.0])

    def after(self, miner: MinerRecord) -> "Speed":
        """Return the estimate with the measured times of one more order; `link` is not updated.

        The next order may have twice this order's tokens after an admitted answer, and otherwise as many. A miner that
        had the weights but did not finish in time counts as slower. `after_streaming` falls back on this method for
        streaming orders that were missed or not begun ahead.
        `miner`: the miner's record of the round.
        """
        now = replace(self, most=miner.tokens * (GROWTH if miner.admitted else 1))
        if miner.sent is None or not miner.tokens:
            return now
        computing = max(0.0, (miner.committed or miner.seconds) - miner.sent)
        pace = computing / miner.tokens
        transfer = max(0.0, miner.seconds - miner.waited - computing)
        if miner.admitted:
            # small orders seem slow, because each has some fixed costs
            grown = self.most is not None and GROWTH * miner.tokens > _JUMP * self.most
            earlier = tuple(min(each, pace) for each in self.paces) if grown else self.paces
            paces = (pace,) if self.is_guess else remembered(earlier, pace)
            return replace(now, paces=paces, transfers=remembered(self.transfers, transfer), is_guess=False)
        if miner.reason in _UNFINISHED:
            paces = (max(_SLOWER * pace, self.pace or 0.0),) * _REMEMBERED
            return replace(now, paces=paces, is_guess=self.is_guess or not self.paces)
        return now

    def after_streaming(self, miner: MinerRecord, lead: Lead | None, chores: float = 0.0) -> "Speed":
        """Return the estimate with the pace and order limit that the record `miner` of a streaming round shows.

        `lead`: the tokens that the miner was told in advance, and the seconds that it had for them.
        `chores`: other work, in tokens, that its device may have done meanwhile; it excuses a slow answer.
        """
        if not (miner.admitted and miner.committed):
            return replace(_after_missed_stream(self, miner), has_recovered=False)
        now = _after_streamed_answer(self, miner, miner.committed, lead, chores)
        pace = now.pace or 0.0
        if miner.tokens > self.largest:
            now = replace(now, largest=miner.tokens, full_pace=min(pace, self.pace or pace))
        # Fixed costs make a small order seem slow, so a miner that is nearly as fast as before is taken to be so.
        is_small = GROWTH * miner.tokens < self.largest
        has_recovered = is_small and pace < _JUMP * self.full_pace < (self.pace or 0.0)
        paces = (self.full_pace,) if has_recovered else now.paces
        return replace(now, paces=paces, has_recovered=has_recovered, is_guess=False)


def _after_missed_stream(speed: Speed, miner: MinerRecord) -> Speed:
    """Return `speed` after a streaming order without an admitted answer; `miner` is the record of that order.

    A miner that was still computing gets a slower pace, marked as a guess. An unreachable miner whose pace was a guess
    gets its `full_pace` back. Other failures change nothing; an order that did not fail is passed to `Speed.after`.
    """
    if miner.status != "failed":
        return speed.after(miner)
    if miner.reason in _UNFINISHED and miner.sent is not None and miner.committed is None:
        return replace(speed.after(miner), is_guess=True)
    if miner.reason == Reason.UNREACHABLE and speed.is_guess and speed.full_pace:  # it was asleep, and not slow
        return replace(speed, paces=(speed.full_pace,), is_guess=False)
    return speed  # a lost connection or a slow transfer says nothing about its computing


def _after_streamed_answer(
    speed: Speed, miner: MinerRecord, committed: float, lead: Lead | None, chores: float
) -> Speed:
    """Return `speed` with the pace of an admitted streaming answer, if measurable, and a doubled order limit.

    `speed`: before the round.
    `miner`: its record of the round.
    `committed`: the seconds from the order until it announced the answer.
    `lead`: the tokens of this order that the miner was told in advance, and the seconds that it had for them.
    `chores`: see `Speed.after_streaming`.
    """
    computing = max(0.0, committed - (miner.sent or 0.0))
    if lead and lead.tokens == miner.tokens:
        seconds = lead.seconds + committed - miner.waited
        was_idle = computing < _AT_ONCE * seconds
        pace = (_claimed(speed, miner, seconds) if was_idle else seconds) / miner.tokens
        # If the link has held up its last answer, it began earlier than the clock shows, and only seems faster.
        pace = max(pace, min(speed.pace or 0.0, (miner.claimed_seconds or 0.0) / miner.tokens))
        pace = max(pace * miner.tokens / (miner.tokens + chores), min(pace, speed.pace or pace))
        has_changed = speed.pace is None or not speed.pace / _JUMP < pace < speed.pace * GROWTH
    elif miner.sent and committed < miner.sent:  # it has overtaken the update, and began at an unknown time
        return replace(speed, most=GROWTH * miner.tokens)
    elif speed.is_guess:
        pace = _claimed(speed, miner, computing) / miner.tokens  # the clock includes applying the missed updates
        has_changed = True
    elif speed.has_recovered:  # it had begun a part of this order, so the clock shows too little
        return replace(speed, most=GROWTH * miner.tokens)
    else:
        return speed.after(miner)
    return replace(speed, most=GROWTH * miner.tokens, paces=(pace,) if has_changed else remembered(speed.paces, pace))


def _claimed(speed: Speed, miner: MinerRecord, seconds: float) -> float:
    """Return the seconds of computing that a streaming miner claims, clamped to what the validator believes.

    The maximum is the measured `seconds`. The minimum is a quarter of them, or less if its earlier `speed` explains
    that.
    """
    # the order that this sizes is the next but one, so it can have grown twice
    growth = max(GROWTH**2, speed.largest / miner.tokens)
    min_seconds = seconds / growth
    if speed.pace is not None:  # a long wait for others does not make it slower than it has been
        min_seconds = min(min_seconds, speed.pace * miner.tokens)
    return min(seconds, max(miner.claimed_seconds or seconds, min_seconds))


def remembered(times: tuple[float, ...], new: float) -> tuple[float, ...]:
    """Append a measurement to the earlier `times`, and keep the last three."""
    return (*times, new)[-_REMEMBERED:]
