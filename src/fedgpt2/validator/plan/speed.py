"""Estimate a miner's speed from the times of its orders, and that of its link from its last transfers.

All times are those of the validator's clock; with two exceptions below, no claim of a miner counts. A miner computes
from when it has the weights until it announces its gradient. The median of its last three answers counts, because
single answers mislead: a miner that has just started is slow, and one that gets the same order twice answers the second
time at once. If a miner did not answer in time, its time is taken as three times the time that the validator waited.
The time in which an order waited for its turn does not count.

In streaming rounds a miner has begun all of its order ahead, so its time is that between two answers. Only if it
answers at once does the clock not show for how long it was idle. Then its own claim counts, down to a quarter of that
time or to its known pace; a false one gets it a larger order, whose time the clock shows. A miner that was slow or away
is believed up to the largest order that it has answered before, so that it returns to its share in one step.

A miner that may speculate begins before its order, and hashes beside its next gradient. It is a process of the
validator's own user, so its claim counts.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from statistics import fmean, median_high, median_low
from typing import NamedTuple, TypeVar

from msgspec import UNSET, structs

from fedgpt2.errors import Reason
from fedgpt2.protocol.round_record import MinerRecord
from fedgpt2.types import Hotkey

# --- How fast is a miner's link? Its last transfers tell. All times are those of the validator's clock.
# A transfer takes some round trips, and some seconds for each byte. Only a complete transfer measures these. Buffers on
# the way can take megabytes at once, so an unfinished download shows only that the link is no faster.

T = TypeVar("T")

ROUND_TRIPS = 4  # of an exchange: the order, two for the update, one for the answer
_REMEMBERED_TRANSFERS = 9  # transfers in each direction
_MIN_BYTES = 1 << 14  # a transfer with fewer says nothing about the rate, unless its bytes take `_MIN_SECONDS`
_MIN_SECONDS = 0.1
_MAX_LATENCY_SHARE = 2 / 3  # of a download's time that the measured round trips are believed to take
_MIN_SHARE = 0.125  # of a transfer's time that counts for its bytes, whatever the round trips seem to take


class Download(NamedTuple):
    """A transfer to a miner, so far."""

    size: int  # bytes that have left the validator or the mirror
    seconds: float
    is_complete: bool


@dataclass(frozen=True)
class Link:
    """The measurements of a link, oldest first."""

    round_trips: tuple[float, ...] = ()  # seconds
    downs: tuple[float, ...] = ()  # seconds per byte to the miner
    ups: tuple[float, ...] = ()  # from the miner
    min_down: float | None = None  # by its last unfinished download, while none is complete
    sharers: tuple[int, ...] = ()  # miners that shared the validator's uplink during its last downloads
    extra_downs: tuple[int, ...] = ()  # bytes that came with an update: the order, a receipt, training data
    extra_ups: tuple[int, ...] = ()  # and with an answer, above all its work log

    @property
    def round_trip(self) -> float:
        """The seconds of a round trip: the shortest measured, because accepting an order takes time too."""
        return min(self.round_trips, default=0.0)

    @property
    def down(self) -> float | None:
        """The median seconds per byte to the miner, or a lower bound while no download has ended; None if unknown."""
        return median_high(self.downs) if self.downs else self.min_down

    @property
    def up(self) -> float | None:
        """Seconds per byte from the miner; None if not known."""
        return median_high(self.ups) if self.ups else None

    @property
    def most_sharers(self) -> int:
        """The most miners that shared the validator's uplink during one of the last downloads; at least 1."""
        return max(self.sharers, default=1)

    def after(self, miner: MinerRecord, update: int = 0, answer: int = 0, sharers: int = 1) -> "Link":
        """Return a copy that also holds the round trip and the transfer rates that were measured in one more round.

        `miner`: the miner's record of that round.
        `update`: the maximum bytes of the latest weight update; 0 if the miner needed more than that update.
        `answer`: the maximum bytes of the model fragment that the miner uploads in a streaming round; otherwise 0.
        `sharers`: the number of miners that used the validator's uplink.
        """
        if not miner.round_trip:
            return self
        link = self
        size = _received(miner, update)
        seconds = (miner.sent or miner.seconds) - miner.waited
        trip = miner.round_trip
        if update and size and miner.sent:
            extra = max(0, size - update)
            link = replace(link, extra_downs=_kept(self.extra_downs, extra))
            if (ROUND_TRIPS - 1) * trip > _MAX_LATENCY_SHARE * seconds:  # the order's own bytes have slowed its trip
                trip = max(0.0, trip - seconds * extra / size)
        is_catching_up = answer and not update  # its order then lists many updates
        if not (self.downs or self.ups):  # for its first order, a miner allocates memory, which may take seconds
            seconds -= trip if size >= _MIN_BYTES else 0.0
        elif not is_catching_up:
            link = replace(link, round_trips=_kept(self.round_trips, trip))
        if miner.sent or size >= _MIN_BYTES:  # with less, the miner may only have been slow to respond
            link = link.after_download(Download(size, seconds, is_complete=miner.sent is not None), sharers)
        if miner.committed is None:
            return link
        if answer and miner.admitted:
            link = replace(link, extra_ups=_kept(self.extra_ups, max(0, miner.bytes_up - answer)))
        up = _seconds_per_byte(miner.bytes_up, miner.seconds - miner.committed, link.round_trip)
        # In a duplex round the upload may end first, at an unknown time. Then it shows only that the link is no slower.
        ended_last = miner.sent is not None and miner.sent < miner.seconds
        if up is None or not (ended_last or self.up is None or up < self.up):
            return link
        return replace(link, ups=_kept(self.ups, up))

    def after_download(self, download: Download, sharers: int) -> "Link":
        """Return a copy that also holds the rate of a `download`; an unfinished one only bounds the rate.

        That bound counts as a measurement if it shows a slower link than the earlier ones, and else only without any.
        `sharers`: the number of miners that used the validator's uplink meanwhile.
        """
        down = _seconds_per_byte(download.size, download.seconds, (ROUND_TRIPS - 1) * self.round_trip)
        if down is None:
            return self
        link = replace(self, sharers=_kept(self.sharers, sharers))
        if download.is_complete or (self.downs and down > median_high(self.downs)):
            return replace(link, downs=_kept(self.downs, down), min_down=None)
        return self if self.downs else replace(link, min_down=down)


def with_even_shares(miners: Sequence[MinerRecord]) -> list[MinerRecord]:
    """Return the miners' records of a round, with the bytes of each unfinished download replaced by their mean.

    These downloads compete for the validator's uplink, and TCP may give one ten times as much as another. That says
    nothing about the miners' links. One that is really slow shows when the other downloads have ended.
    """
    unfinished = {
        miner.hotkey: miner.bytes_down
        for miner in miners
        if miner.reason == Reason.TIMED_OUT and miner.sent is None and miner.bytes_down >= _MIN_BYTES
    }
    mean = sum(unfinished.values()) // max(1, len(unfinished))
    return [structs.replace(miner, bytes_down=mean) if miner.hotkey in unfinished else miner for miner in miners]


def with_even_rates(downloads: Mapping[Hotkey, Download]) -> dict[Hotkey, Download]:
    """Return the complete downloads unchanged, and the unfinished ones with their sizes set by their mean rate.

    Unfinished downloads compete for the validator's uplink, so their differences say nothing about the miners' links.
    An unfinished download of less than 16 KiB is dropped.
    """
    unfinished = {key: each for key, each in downloads.items() if not each.is_complete and each.size >= _MIN_BYTES}
    rate = fmean([each.size / each.seconds for each in unfinished.values()] or [0.0])
    complete = {key: each for key, each in downloads.items() if each.is_complete}
    return complete | {key: each._replace(size=int(rate * each.seconds)) for key, each in unfinished.items()}


def _received(miner: MinerRecord, update: int) -> int:
    """Return the bytes that a miner downloaded in a round; 0 if it only waited for an upload to the mirror.

    `update`: the bytes of the round's weight update. They are returned for a miner that seems to have read it from
    the mirror's public folder (`ext.mirror`), because such a miner does not report its bytes from there.
    """
    if miner.bytes_mirrored is UNSET:  # it was given no URLs
        mirrored = miner.sent is not None and miner.bytes_down < update / 8
        return update if mirrored else miner.bytes_down
    if not miner.bytes_mirrored:  # it has waited for an upload that failed or is still under way
        return 0
    return miner.bytes_down + miner.bytes_mirrored


def _seconds_per_byte(size: int, seconds: float, latency: float) -> float | None:
    """Return the seconds per byte of a transfer, without its `latency` in seconds; None if it is too small to tell."""
    if size <= 0 or seconds <= 0.0 or (size < _MIN_BYTES and seconds - latency < _MIN_SECONDS):
        return None
    return max(seconds - latency, _MIN_SHARE * seconds) / size


def _kept(known: tuple[T, ...], new: T) -> tuple[T, ...]:
    return (*known, new)[-_REMEMBERED_TRANSFERS:]


# --- Estimate a miner's speed from the times of its orders. Its *pace* is the seconds of computing per token.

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

    def after_speculation(self, tokens: int, seconds: float) -> "Speed":
        """Return the estimate after an order of `tokens` that a speculating miner has computed in `seconds`.

        Its transfers cost it no time, and its next order may have twice the tokens. A slower pace counts at once:
        all wait for a miner that audits on its GPU have delayed, while too small an order idles only that one.
        """
        pace = seconds / tokens
        earlier = tuple(max(each, pace) for each in self.paces)
        return replace(self, most=GROWTH * tokens, paces=remembered(earlier, pace), transfers=())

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
