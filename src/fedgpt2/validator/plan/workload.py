"""What the rounds so far tell about the work: tokens trained, the speed of each miner, and the validator's own time.

All times are those of the validator's clock; with two exceptions below, no claim of a miner counts. A miner computes
from when it has the weights until it announces its gradient. The median of its last three answers counts, because
single answers mislead: a miner that has just started is slow, and one that gets the same order twice answers the second
time at once. If a miner did not answer in time, its time is taken as three times the time that the validator waited.
The time in which an order waited for its turn does not count.

A miner that may compute ahead either did all of that, or computed without a break since its last answer. The true time
per token is the lower of the two that follow from these. The first depends on the time that the miner needs besides
computing, which is not known. Orders are sized with a short one, so that no miner is late; the batch is chosen
with a long one, so that miners that wait are not taken to be busy (`Workload.speedup`).

In streaming rounds a miner has begun all of its order ahead, so its time is that between two answers. Only if it
answers at once does the clock not show for how long it was idle. Then its own claim counts, down to a quarter of that
time or to its known pace; a false one gets it a larger order, whose time the clock shows. A miner that was slow or away
is believed up to the largest order that it has answered before, so that it returns to its share in one step.

A miner that may speculate begins before its order, and hashes beside its next gradient. It is a process of the
validator's own user, so its claim counts.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from statistics import median_high, median_low

from fedgpt2.errors import Reason
from fedgpt2.protocol.deal import Deck
from fedgpt2.protocol.messages import MAX_UPDATES
from fedgpt2.protocol.round_record import (
    MinerRecord,
    PhaseSeconds,
    PlanRecord,
    RoundRecord,
    StreamRecord,
    TransferRecord,
)
from fedgpt2.types import Hotkey
from fedgpt2.validator.plan.link import Download, Link, with_even_rates, with_even_shares

__all__ = ["GROWTH", "OVERTIME", "Lead", "Speed", "Workload", "exceptions", "latest"]

_REMEMBERED = 3  # number of rounds whose times are kept
_SLOWER = 3.0  # the time of a miner that did not answer in time is multiplied by this
GROWTH = 2  # an order has at most this many times the tokens of the miner's last one
OVERTIME = 1.25  # periods after which a streaming miner's answer keeps the others from computing
_SHRINK = 4  # if no miner answered in time, their orders are divided by this
_ENCODING, _ENCODING_SHARE = 0.15, 0.05  # seconds, or share of a round, that a miner may need besides computing
_LONGEST_ENCODING = 0.2  # share of a round that a miner with a slow host may need
_CHOICES = 8  # number of rounds whose codecs are kept
_AT_ONCE = 0.25  # most share of the time between two answers that follows the order, if the miner was idle
_JUMP = 1.5  # a streaming miner that is so many times as fast as before has changed; older times no longer count
_UNFINISHED = frozenset({Reason.LATE, Reason.CANCELLED})  # failures of miners that were not finished in time


def latest(usual: float) -> float:
    """Seconds after which an answer is late. `usual`: seconds that the other miners, or most of them, needed."""
    return 2.0 * usual + 1.0


def exceptions(miners: int) -> int:
    """Return how many of so many miners a run need not adapt to: a quarter, or one of three."""
    return max(miners // 4, miners >= 3)


@dataclass(frozen=True)
class Lead:
    """What a miner could compute of its next order before that is sent."""

    tokens: int = 0  # at most
    seconds: float = 0.0  # since its last answer
    behind: float = 0.0  # seconds by which its computing has made that answer later than most


@dataclass(frozen=True)
class Speed:
    """The times of a miner's last answers, oldest first."""

    paces: tuple[float, ...] = ()  # seconds of computing per token
    transfers: tuple[float, ...] = ()  # seconds for receiving the weights and sending the answer
    most: int | None = None  # tokens that its next order may have; None before its first
    link: Link = field(default_factory=Link)
    codecs: tuple[str, ...] = ()  # that the planner chose for its answers
    speedups: tuple[float, ...] = ()  # how many times as fast as its pace says it may have been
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

    def after(self, miner: MinerRecord, lead: Lead | None = None) -> "Speed":
        """Return the speed with one more order. Only an admitted answer lets the next order grow."""
        now = replace(self, most=miner.tokens * (GROWTH if miner.admitted else 1))
        if miner.sent is None or not miner.tokens:
            return now
        computing = max(0.0, (miner.committed or miner.seconds) - miner.sent)
        pace, transfer = computing / miner.tokens, max(0.0, miner.seconds - miner.waited - computing)
        speedup = 1.0
        if lead is not None and miner.admitted:
            since = lead.seconds + miner.sent + computing
            # little is left to compute, so the time for encoding would make a miner that waits look busy
            rest = max(computing / 2, computing - max(_ENCODING, _ENCODING_SHARE * since))
            least, fresh = max(computing / 4, computing - _LONGEST_ENCODING * since), max(1, miner.tokens - lead.tokens)
            pace = min(since / miner.tokens, rest / fresh)
            speedup = max(1.0, pace * fresh / least) if least else 1.0
        if miner.admitted:
            # small orders seem slow, because each has some fixed costs
            grown = self.most is not None and 4 * miner.tokens > 3 * self.most
            earlier = tuple(min(each, pace) for each in self.paces) if grown else self.paces
            paces = (pace,) if self.is_guess else _kept(earlier, pace)
            now = replace(now, speedups=_kept(self.speedups, speedup), is_guess=False)
            return replace(now, paces=paces, transfers=_kept(self.transfers, transfer))
        if miner.reason in _UNFINISHED:
            paces = (max(_SLOWER * pace, self.pace or 0.0),) * _REMEMBERED
            return replace(now, paces=paces, is_guess=self.is_guess or not self.paces)
        return now

    def after_speculation(self, tokens: int, seconds: float) -> "Speed":
        """Return the speed after an admitted answer whose transfers did not keep the miner from computing."""
        return replace(self, most=GROWTH * tokens, paces=_kept(self.paces, seconds / tokens), transfers=())

    def after_streaming(self, miner: MinerRecord, lead: Lead | None) -> "Speed":
        """Return the speed after an order for streaming; `lead`: what the order before has named of it."""
        if not (miner.admitted and miner.committed):
            return replace(self._after_missing(miner), has_recovered=False)
        now = self._after_answer(miner, miner.committed, lead)
        pace = now.pace or 0.0
        if miner.tokens > self.largest:
            now = replace(now, largest=miner.tokens, full_pace=min(pace, self.pace or pace))
        # Fixed costs make a small order seem slow, so a miner that is nearly as fast as before is taken to be so.
        is_small = GROWTH * miner.tokens < self.largest
        has_recovered = is_small and pace < _JUMP * self.full_pace < (self.pace or 0.0)
        paces = (self.full_pace,) if has_recovered else now.paces
        return replace(now, paces=paces, has_recovered=has_recovered, is_guess=False)

    def _after_missing(self, miner: MinerRecord) -> "Speed":
        if miner.status != "failed":
            return self.after(miner)
        if miner.reason in _UNFINISHED and miner.sent is not None and miner.committed is None:
            return replace(self.after(miner), is_guess=True)
        if miner.reason == Reason.UNREACHABLE and self.is_guess and self.full_pace:  # it was asleep, and not slow
            return replace(self, paces=(self.full_pace,), is_guess=False)
        return self  # a lost connection or a slow transfer says nothing about its computing

    def _after_answer(self, miner: MinerRecord, committed: float, lead: Lead | None) -> "Speed":
        computing = max(0.0, committed - (miner.sent or 0.0))
        if lead and lead.tokens == miner.tokens:
            seconds = lead.seconds + committed - miner.waited
            was_idle = computing < _AT_ONCE * seconds
            pace = (self._claimed(miner, seconds) if was_idle else seconds) / miner.tokens
            # If the link has held up its last answer, it began earlier than the clock shows, and only seems faster.
            pace = max(pace, min(self.pace or 0.0, (miner.claimed_seconds or 0.0) / miner.tokens))
            has_changed = self.pace is None or not self.pace / _JUMP < pace < self.pace * GROWTH
        elif miner.sent and committed < miner.sent:  # it has overtaken the update, and began at an unknown time
            return replace(self, most=GROWTH * miner.tokens)
        elif self.is_guess:
            pace = self._claimed(miner, computing) / miner.tokens  # the clock includes applying the missed updates
            has_changed = True
        elif self.has_recovered:  # it had begun a part of this order, so the clock shows too little
            return replace(self, most=GROWTH * miner.tokens)
        else:
            return self.after(miner)
        return replace(self, most=GROWTH * miner.tokens, paces=(pace,) if has_changed else _kept(self.paces, pace))

    def _claimed(self, miner: MinerRecord, seconds: float) -> float:
        """Return for how many of `seconds` the miner says that it has computed, as far as that is believed."""
        # the order that this sizes is the next but one, so it can have grown twice
        growth = max(GROWTH**2, self.largest / miner.tokens)
        min_seconds = seconds / growth
        if self.pace is not None:  # a long wait for others does not make it slower than it has been
            min_seconds = min(min_seconds, self.pace * miner.tokens)
        return min(seconds, max(miner.claimed_seconds or seconds, min_seconds))


@dataclass
class Workload:
    """The measurements from which the next round is planned."""

    tokens: int = 0  # of all admitted contributions, except in void rounds
    speeds: dict[Hotkey, Speed] = field(default_factory=dict)
    asked: tuple[Hotkey, ...] = ()  # the miners of the last round
    pauses: tuple[float, ...] = ()  # seconds of the last rounds in which all miners waited for the validator
    stated_pause: float | None = None  # replaces the measured one, in a simulation
    current: tuple[Hotkey, ...] = ()  # the miners that got the weights of the last round
    ahead: dict[Hotkey, Lead] = field(default_factory=dict)
    updates: tuple[str, ...] = ()  # codecs that the planner chose, oldest first
    update_bytes: int = 0  # of the last one, at most
    stream: StreamRecord | None = None  # of the last round, if streaming goes on after it
    leads: dict[Hotkey, Lead] = field(default_factory=dict)  # the next orders that it has named
    deck: Deck = field(default_factory=Deck)  # the sequences that are still to be given out
    failed: tuple[Hotkey, ...] = ()  # the miners of the last round whose orders were lost, the latest last
    vanished_in: StreamRecord | None = None  # the last round that lost a miner, while updates since then are kept
    rounds_to_return: int = 0  # for which they are
    seconds: float = 0.0  # of the last round
    downloads: int = 0  # that went on beside it
    reduced_in: int | None = None  # the last round whose step the loss gate has reduced or skipped

    def add_round(self, record: RoundRecord) -> None:
        """Add a round, whose step must be taken. Ranking, evaluation and checkpoint need not have ended."""
        self.add(record.miners, record.seconds, record.plan)
        self.tokens -= record.tokens - record.progress
        if record.gate and record.gate.share < 1:
            self.reduced_in = record.round
        self.failed = tuple(miner.hotkey for miner in record.miners if not miner.admitted)
        if record.deal:
            trained = {miner.slot for miner in record.miners if miner.admitted and not record.is_void}
            late = {miner.slot for miner in record.miners if miner.status == "failed" and not miner.at_fault}
            self.deck = record.deal.deck_after(trained, late if self.stream else ())

    def add_failures(self, hotkeys: Sequence[Hotkey]) -> None:
        """Note the miners of a round in which nobody was admitted. Such a round has no record."""
        self.failed = (*(hotkey for hotkey in self.failed if hotkey not in hotkeys), *hotkeys)

    def add_downloads(self, downloads: Mapping[Hotkey, Download]) -> None:
        """Note the downloads that have outlasted their rounds. No record has them, so a restart forgets them."""
        sharers = max(1, len({*self.asked, *downloads}) - 1)
        for hotkey, download in with_even_rates(downloads).items():
            speed = self.speed(hotkey)
            self.speeds[hotkey] = replace(speed, link=speed.link.after_download(download, sharers))
        self.downloads = sum(not each.is_complete for each in downloads.values())

    def add(self, miners: Sequence[MinerRecord], seconds: PhaseSeconds, plan: PlanRecord | None = None) -> None:
        """Add the tokens and times of a round."""
        self.tokens += sum(miner.tokens for miner in miners if miner.admitted)
        stream = plan.streaming or None if plan else None
        sharers = max(1, len(miners) + self.downloads - 1)  # one miner is usually the host's
        for miner in with_even_shares(miners):
            self.speeds[miner.hotkey] = self._speed_after(miner, stream, sharers)
        self.asked = tuple(miner.hotkey for miner in miners)
        own = seconds.snapshot + seconds.admit + seconds.aggregate + seconds.gate + seconds.step
        # Longer streaming rounds would hide no audits: these are rare, and their cost grows with the orders.
        self.pauses = _kept(self.pauses, own if stream else own + seconds.rank_wait)
        self.ahead = {}
        pause = own + seconds.rank_wait + seconds.checkpoint_wait if self.stated_pause is None else self.stated_pause
        self.seconds = max((miner.seconds for miner in miners), default=0.0) + pause
        self.update_bytes = stream.update_bytes if stream else 0
        if plan is not None and plan.transfers:
            self._add_transfers(miners, plan.transfers, self.seconds)
        self.stream = None if plan and plan.stops_streaming else stream
        self._add_vanished(miners)
        in_time = [miner for miner in miners if miner.status != "failed"]
        self.leads = _leads(in_time, stream.next_tokens if stream else {}, self.seconds)
        self.current = tuple(miner.hotkey for miner in miners if miner.sent is not None or miner.admitted)
        for hotkey in plan.left_out if plan else ():  # its next trial measures it anew
            self.speeds.pop(hotkey, None)

    def _speed_after(self, miner: MinerRecord, stream: StreamRecord | None, sharers: int) -> Speed:
        hotkey, speed = miner.hotkey, self.speed(miner.hotkey)
        update = self.update_bytes if hotkey in self.current else 0
        answer = stream.update_bytes * stream.answer_bits // stream.update_bits if stream else 0
        speed = replace(speed, link=speed.link.after(miner, update, answer, sharers))
        if stream:
            return speed.after_streaming(miner, self.leads.get(hotkey))
        if miner.admitted and miner.claimed_seconds:
            return speed.after_speculation(miner.tokens, miner.claimed_seconds)
        return speed.after(miner, self.ahead.get(hotkey))

    def _add_vanished(self, miners: Sequence[MinerRecord]) -> None:
        self.rounds_to_return = max(0, self.rounds_to_return - 1)
        if any(miner.reason == Reason.UNREACHABLE for miner in miners):
            self.vanished_in = self.stream
            self.rounds_to_return = MAX_UPDATES
        elif not (self.stream and self.rounds_to_return):
            self.vanished_in = None

    def _add_transfers(self, miners: Sequence[MinerRecord], chosen: TransferRecord, seconds: float) -> None:
        """Add what was `chosen` for a round of `seconds`."""
        for miner in miners:
            hotkey, speed = miner.hotkey, self.speed(miner.hotkey)
            self.speeds[hotkey] = replace(speed, codecs=(*speed.codecs, chosen.gradients.get(hotkey, ""))[-_CHOICES:])
        self.ahead = _leads(miners, chosen.ahead, seconds)
        self.updates, self.update_bytes = (*self.updates, chosen.update)[-_CHOICES:], chosen.update_bytes

    def shrink(self, late: Iterable[tuple[Hotkey, int]]) -> None:
        """Make the next orders smaller after a round without any gradient; `late`: miners, and their tokens."""
        self.speeds |= {hotkey: replace(self.speed(hotkey), most=tokens // _SHRINK) for hotkey, tokens in late}
        self.leads = {}

    def speed(self, hotkey: Hotkey) -> Speed:
        """Return what is known of a miner."""
        return self.speeds.get(hotkey, Speed())

    @property
    def speedup(self) -> float:
        """How many times as fast as their paces say most miners of the last round may be; at least 1."""
        return median_low([median_low(self.speed(hotkey).speedups or [1.0]) for hotkey in self.asked] or [1.0])

    @property
    def pause(self) -> float:
        """Seconds from the last answer of a round to the orders of the next; 0 before the first round."""
        return median_low(self.pauses or [0.0]) if self.stated_pause is None else self.stated_pause


def _leads(miners: Sequence[MinerRecord], tokens: Mapping[Hotkey, int], seconds: float) -> dict[Hotkey, Lead]:
    """Return the leads after a round of `seconds` whose orders named so many `tokens` of the next."""
    usual = median_high([miner.seconds for miner in miners] or [0.0])
    leads = {}
    for miner in miners:
        if miner.committed is not None and miner.hotkey in tokens:
            behind = min(miner.committed - (miner.sent or 0.0), miner.seconds - usual)
            leads[miner.hotkey] = Lead(tokens[miner.hotkey], max(0.0, seconds - miner.committed), max(0.0, behind))
    return leads


def _kept(times: tuple[float, ...], new: float) -> tuple[float, ...]:
    return (*times, new)[-_REMEMBERED:]
