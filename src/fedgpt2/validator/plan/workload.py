"""What have the rounds measured? The tokens trained, the speed and link of each miner, and the validator's own time."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from statistics import median_high, median_low

from fedgpt2.errors import Reason
from fedgpt2.protocol.deal import Deck
from fedgpt2.protocol.messages import MAX_UPDATES
from fedgpt2.protocol.round_record import Lengthening, MinerRecord, PhaseSeconds, PlanRecord, RoundRecord, StreamRecord
from fedgpt2.types import Hotkey
from fedgpt2.validator.plan.link_speed import Download, with_even_rates, with_even_shares
from fedgpt2.validator.plan.speed import Lead, Speed, remembered

OVERTIME = 1.25  # periods after which a streaming miner's answer keeps the others from computing
_SHRINK = 4  # if no miner answered in time, their orders are divided by this


def got_weights(miner: MinerRecord) -> bool:
    """Whether a miner has received the weights of the round of this record."""
    return miner.admitted or miner.sent is not None


def late_after(usual: float) -> float:
    """Seconds after which an answer is late. `usual`: seconds that the other miners, or most of them, needed."""
    return 2.0 * usual + 1.0


def max_outliers(miners: int) -> int:
    """Return the number of a run's `miners` whose speed or link the planner may ignore.

    Hostile miners can fake both, so it is the quarter that the aggregation tolerates, or one of three.
    """
    return max(quarter(miners), miners >= 3)


def quarter(miners: int) -> int:
    """Return the number of so many miners that may be hostile."""
    return miners // 4


def upper_quartile(values: Sequence[float]) -> float:
    """Return the largest of the `values` that is left without the largest quarter."""
    return sorted(values)[-1 - quarter(len(values))]


@dataclass
class Workload:
    """The measurements from which the next round is planned."""

    tokens: int = 0  # of all admitted contributions, except in void rounds
    speeds: dict[Hotkey, Speed] = field(default_factory=dict)
    asked: tuple[Hotkey, ...] = ()  # the miners of the last round
    pauses: tuple[float, ...] = ()  # seconds of the last rounds in which all miners waited for the validator
    stated_pause: float | None = None  # replaces the measured one, in a simulation
    current: tuple[Hotkey, ...] = ()  # These miners got the last round's weights, so their next transfer is one update.
    update_bytes: int = 0  # of the last round's update, at most; 0 unless that round streamed
    stream: StreamRecord | None = None  # of the last round, if streaming goes on after it
    leads: dict[Hotkey, Lead] = field(default_factory=dict)  # the next orders that it has named
    deck: Deck = field(default_factory=Deck)  # the sequences that are still to be given out
    failed: tuple[Hotkey, ...] = ()  # the miners of the last round whose orders were lost, the latest last
    vanished_in: StreamRecord | None = None  # the last round that lost a miner, while updates since then are kept
    rounds_to_return: int = 0  # Those updates are kept for so many further rounds.
    seconds: float = 0.0  # of the last round
    downloads: int = 0  # So many downloads went on beside the last round.
    reduced_in: int | None = None  # the last round whose step the loss gate has reduced or skipped
    unchecked_pauses: tuple[float, ...] = ()  # `pauses` without the loss gate and the audits
    unsent: tuple[Hotkey, ...] = ()  # the streaming miners whose steps the model does not contain in full
    # After each of the last two rounds, checks and evaluations cost the host so many tokens of its training.
    chores: tuple[float, float] = (0.0, 0.0)
    hosts: tuple[Hotkey, ...] = ()  # These miners share their device with those chores.
    doubted: tuple[Hotkey, ...] = ()  # The last chores audit these miners for a cause, and not by chance.
    lengthening: Lengthening = field(default_factory=Lengthening)  # of the last plan that had one

    def assume_pause(self, seconds: float | None) -> None:
        """Plan with this pause between two rounds, as a simulation does; None: with the measured one."""
        self.stated_pause = seconds

    def add_round(self, record: RoundRecord) -> None:
        """Add the tokens, times, failures and sampler state of a round.

        `record` must be from after the round's optimizer step; the ranking of its miners may still be missing.
        """
        self.add(record.miners, record.seconds, record.plan)
        self.tokens -= record.tokens - record.progress
        if record.plan and record.plan.lengthening:
            self.lengthening = record.plan.lengthening
        if record.gate and record.gate.share < 1:
            self.reduced_in = record.round
        self.failed = tuple(miner.hotkey for miner in record.miners if not miner.admitted)
        self._advance_deck(record)

    def add_progress(self, record: RoundRecord) -> None:
        """Add only the tokens and the sampler state of a round, and none of its measurements."""
        self.tokens += record.progress
        self._advance_deck(record)

    def _advance_deck(self, record: RoundRecord) -> None:
        if not record.deal:
            return
        trained = {miner.slot for miner in record.miners if miner.admitted and not record.is_void}
        late = {miner.slot for miner in record.miners if miner.status == "failed" and not miner.at_fault}
        goes_on_streaming = record.plan and record.plan.streaming and not record.plan.stops_streaming
        self.deck = record.deal.deck_after(trained, late if goes_on_streaming else ())

    def add_failures(self, hotkeys: Sequence[Hotkey]) -> None:
        """Put `hotkeys` last in the queue for scarce data, after a round in which none of them was admitted."""
        self.failed = (*(hotkey for hotkey in self.failed if hotkey not in hotkeys), *hotkeys)

    def add_chores(self, hosts: Sequence[Hotkey], tokens: float, doubted: Sequence[Hotkey] = ()) -> None:
        """Note that the last round's checks and evaluation cost the `hosts` so many `tokens`; a restart forgets it."""
        self.hosts = tuple(hosts)
        self.doubted = tuple(doubted)
        self.chores = (self.chores[0], tokens)

    def add_downloads(self, downloads: Mapping[Hotkey, Download]) -> None:
        """Update the miners' links by the `downloads` that have outlasted their rounds; a restart forgets these."""
        sharers = max(1, len({*self.asked, *downloads}) - 1)
        for hotkey, download in with_even_rates(downloads).items():
            speed = self.speed(hotkey)
            self.speeds[hotkey] = replace(speed, link=speed.link.after_download(download, sharers))
        self.downloads = sum(not each.is_complete for each in downloads.values())

    def add(self, miners: Sequence[MinerRecord], seconds: PhaseSeconds, plan: PlanRecord | None = None) -> None:
        """Add the admitted tokens and the measured speeds, links and validator's pause of a round.

        With a whole `RoundRecord`, call `add_round` instead: it calls this method, takes back the tokens of a void
        round, and also updates the failed miners and the sampler state.
        `miners`: the record of each order.
        `seconds`: the validator's time in each phase of the round.
        `plan`: has the announced orders; the speeds of the miners that it leaves out are forgotten.
        """
        self.tokens += sum(miner.tokens for miner in miners if miner.admitted)
        stream = plan.streaming or None if plan else None
        sharers = max(1, len(miners) + self.downloads - 1)  # one miner is usually the host's
        for miner in with_even_shares(miners):
            self.speeds[miner.hotkey] = self._speed_after(miner, stream, sharers)
        self.asked = tuple(miner.hotkey for miner in miners)
        self.chores = (self.chores[-1], 0.0)
        self.hosts = ()
        self.doubted = ()
        own = seconds.snapshot + seconds.admit + seconds.aggregate + seconds.gate + seconds.step
        # Longer streaming rounds would hide no audits: these are rare, and their cost grows with the orders.
        self.pauses = remembered(self.pauses, own if stream else own + seconds.rank_wait)
        self.unchecked_pauses = remembered(self.unchecked_pauses, own - seconds.gate)
        pause = own + seconds.rank_wait + seconds.checkpoint_wait if self.stated_pause is None else self.stated_pause
        self.seconds = max((miner.seconds for miner in miners), default=0.0) + pause
        self.update_bytes = stream.update_bytes if stream else 0
        self.stream = None if plan and plan.stops_streaming else stream
        self._add_vanished(miners)
        holders = {*self.unsent, *(miner.hotkey for miner in miners if miner.admitted)}
        self.unsent = tuple(sorted(holders)) if stream and not stream.is_closing else ()
        in_time = [miner for miner in miners if miner.status != "failed"]
        self.leads = _leads(in_time, stream.next_tokens if stream else {}, self.seconds)
        self.current = tuple(miner.hotkey for miner in miners if got_weights(miner))
        for hotkey in plan.left_out if plan else ():  # its next trial measures it anew
            self.speeds.pop(hotkey, None)

    def _speed_after(self, miner: MinerRecord, stream: StreamRecord | None, sharers: int) -> Speed:
        hotkey = miner.hotkey
        speed = self.speed(miner.hotkey)
        update = self.update_bytes if hotkey in self.current else 0
        answer = stream.update_bytes * stream.answer_bits // stream.update_bits if stream else 0
        speed = replace(speed, link=speed.link.after(miner, update, answer, sharers))
        if stream:
            # Long chores also slow the order after the one that they have interrupted.
            chores = sum(self.chores) if hotkey in self.hosts else 0.0
            return speed.after_streaming(miner, self.leads.get(hotkey), chores)
        return speed.after(miner)

    def _add_vanished(self, miners: Sequence[MinerRecord]) -> None:
        self.rounds_to_return = max(0, self.rounds_to_return - 1)
        if any(miner.reason == Reason.UNREACHABLE for miner in miners):
            self.vanished_in = self.stream
            self.rounds_to_return = MAX_UPDATES
        elif not (self.stream and self.rounds_to_return):
            self.vanished_in = None

    def shrink(self, late: Iterable[tuple[Hotkey, int]]) -> None:
        """Limit each late miner's next order to a quarter of its last, and forget all announced streaming orders.

        `late`: each late miner's hotkey and the tokens of its order, in a round in which no gradient arrived.
        """
        self.speeds |= {hotkey: replace(self.speed(hotkey), most=tokens // _SHRINK) for hotkey, tokens in late}
        self.leads = {}

    def speed(self, hotkey: Hotkey) -> Speed:
        """Return the measured speed and link of a miner; empty ones for a newcomer."""
        return self.speeds.get(hotkey, Speed())

    @property
    def chore_seconds(self) -> float:
        """The time that the last round's checks and evaluation cost the host; 0 if its speed is not known."""
        paces = (self.speed(hotkey).pace or 0.0 for hotkey in self.hosts)
        return self.chores[-1] * max(paces, default=0.0)

    @property
    def pause(self) -> float:
        """The seconds for which miners wait for the validator between two rounds.

        This is `stated_pause` if that is set, otherwise the median of the last three rounds, or 0 before the first.
        """
        return median_low(self.pauses or [0.0]) if self.stated_pause is None else self.stated_pause

    @property
    def unchecked_pause(self) -> float:
        """The same in a round without checks."""
        return median_low(self.unchecked_pauses or [0.0]) if self.stated_pause is None else self.stated_pause


def _leads(miners: Sequence[MinerRecord], tokens: Mapping[Hotkey, int], seconds: float) -> dict[Hotkey, Lead]:
    """Return the head start of each miner that has answered: its announced tokens, and its time until the next order.

    `miners`: their records of the round.
    `tokens`: of the next round, as its orders have announced them.
    `seconds`: the length of the round.
    """
    usual = median_high([miner.seconds for miner in miners] or [0.0])
    leads = {}
    for miner in miners:
        if miner.committed is not None and miner.hotkey in tokens:
            behind = min(miner.committed - (miner.sent or 0.0), miner.seconds - usual)
            leads[miner.hotkey] = Lead(tokens[miner.hotkey], max(0.0, seconds - miner.committed), max(0.0, behind))
    return leads
