"""What each arrangement of a run has achieved: the host alone, and each group of miners with each algorithm.

Progress is the measured, verified tokens a second, divided by the token factor that the forecast's law gives for the
measured speeds and rounds. So it is the speed at which one machine would learn as fast.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field

from fedgpt2.protocol.round_record import Gain, RoundRecord
from fedgpt2.types import Hotkey
from fedgpt2.validator.plan.forecast import Exchange, Run, streaming_factor
from fedgpt2.validator.plan.schedule import token_factor

__all__ = ["Results", "Stretch"]

_AUDITED = 5  # rounds after which a miner that answers at once with junk has been found out
_WARM_UP = 8  # rounds in which orders grow and newcomers are on probation; they are not measured
_MEASURED = 12  # rounds between two reviews: two passes over the fragments, and about one check of each miner
_SHOWN = 4  # measured rounds from which the screens show a gain
_LOST_ROUNDS = 2.5  # that bad luck may cost a measurement, about one check of all miners
_MEMORY = 96  # rounds; after so many, the older ones count half
_REMEMBERED = 8  # arrangements, and direct rounds


@dataclass
class Stretch:
    """Successive rounds with the same miners and the same algorithm."""

    miners: tuple[Hotkey, ...] = ()  # sorted
    exchange: Exchange | None = None  # of its last round; None: gradients
    age: int = 0  # rounds, with those of the warm-up
    rounds: float = 0.0  # the measured ones
    seconds: float = 0.0  # of these
    tokens: dict[Hotkey, float] = field(default_factory=dict)  # of each miner in their steps

    @property
    def uncertainty(self) -> float:
        """The factor by which random audits may have lowered the measured progress; it falls from 3.5 towards 1."""
        return 1 + _LOST_ROUNDS / max(1.0, self.rounds)

    def is_of(self, miners: Collection[Hotkey], *, streams: bool) -> bool:
        """Whether these rounds had exactly these `miners`, and streamed or not as `streams` says."""
        return set(miners) == set(self.miners) and streams == bool(self.exchange)

    def add(self, record: RoundRecord, seconds: float) -> None:
        """Count a round of `seconds`; after 8 rounds of warm-up, also its time and the tokens that were trained on.

        Whenever 96 rounds are measured, the sums are halved, so that recent rounds weigh more.
        """
        self.age += 1
        if self.age <= _WARM_UP:
            return
        kept = 0.5 if self.rounds >= _MEMORY else 1.0
        self.rounds = kept * self.rounds + 1
        self.seconds = kept * self.seconds + seconds
        for miner in record.miners:
            used = miner.tokens if miner.admitted and record.applied else 0
            self.tokens[miner.hotkey] = kept * self.tokens.get(miner.hotkey, 0.0) + used

    def gain(self, run: Run, verified: Mapping[Hotkey, float], reference: float = 1.0) -> Gain:
        """Return the measured throughput of these rounds, and the estimated token factor.

        The token factor is the tokens that the group needs for some loss, divided by those that one machine needs.
        `run`: the sizes of the run.
        `verified`: the share of each miner's work that the audits confirm, by default all; only that share counts.
        `reference`: the tokens a second that count as a throughput of 1.
        """
        speeds = [tokens * verified.get(hotkey, 1.0) / self.seconds for hotkey, tokens in self.tokens.items()]
        if not any(speeds):
            return Gain(throughput=0.0)
        period = self.seconds / self.rounds
        if self.exchange:
            lag = (self.exchange.fragments / 2 + 1) * period
            factor = streaming_factor(run, speeds, self.exchange, lag, period)
        else:
            factor = token_factor(max(1.0, sum(self.tokens.values()) / self.rounds / run.batch))
        return Gain(throughput=round(sum(speeds) / reference, 3), token_factor=round(factor, 3))


@dataclass
class Results:
    """The measured progress of the host alone and of each arrangement; it follows from the records."""

    present: Stretch = field(default_factory=Stretch)
    earlier: list[Stretch] = field(default_factory=list)  # the last one of each arrangement, oldest first
    direct: tuple[float, ...] = ()  # tokens a second of the host's last direct rounds
    until_review: int = _WARM_UP + _MEASURED  # rounds

    @property
    def alone(self) -> float | None:
        """The host's highest tokens a second in its last eight direct rounds; None if it has had none."""
        return max(self.direct, default=None)

    @property
    def is_due(self) -> bool:
        """Whether enough rounds have passed to compare the present miners and algorithm with the alternatives."""
        return self.until_review <= 0

    @property
    def has_known_speeds(self) -> bool:
        """Whether the present group has worked for exactly five rounds, in which audits expose a faked speed."""
        return self.present.age == _AUDITED

    @property
    def is_measured(self) -> bool:
        """Whether the present miners and algorithm have four measured rounds, which is enough to report their gain."""
        return self.present.rounds >= _SHOWN and self.present.seconds > 0

    def of(self, miners: Collection[Hotkey], *, streams: bool) -> Stretch | None:
        """Return the last finished measurement of exactly these `miners`, streaming or not as `streams` says, or None.

        Only stretches of at least 12 measured rounds are kept, and only the last eight of them.
        """
        return next((each for each in self.earlier if each.is_of(miners, streams=streams)), None)

    def add(self, record: RoundRecord, seconds: float, *, has_newcomers: bool) -> None:
        """Record a round that took `seconds`, and update the countdown to the next review (`is_due`).

        A direct round, in which the host trains alone, counts towards `alone` even if it `has_newcomers`. A round that
        stops streaming is not measured. Both end the present stretch and restart the countdown.
        Any other round that `has_newcomers` is not measured, because their downloads distort it, and may delay the
        review. The rest are added to the present stretch, or begin a new one if the miners or the algorithm differ.
        """
        if self.is_due:
            self.until_review = _MEASURED
        if record.is_direct:
            self._begin(Stretch())
            self.direct = (*self.direct, record.tokens / max(seconds, 1e-9))[-_REMEMBERED:]
        elif record.plan and record.plan.stops_streaming:
            self._begin(Stretch())
        elif has_newcomers:
            # their downloads have lowered the measured rates of all links, which take some rounds to recover
            self.until_review = max(self.until_review, min(self.until_review + 1, _MEASURED))
        else:
            miners = tuple(sorted(miner.hotkey for miner in record.miners))
            stream = record.plan.streaming if record.plan else None
            if not self.present.is_of(miners, streams=bool(stream)):
                self._begin(Stretch(miners))
            self.present.exchange = Exchange.of(stream) if stream else None
            self.present.add(record, seconds)
            self.until_review -= 1

    def _begin(self, stretch: Stretch) -> None:
        ended = self.present
        if ended.rounds >= _MEASURED and ended.seconds > 0:
            others = [each for each in self.earlier if not each.is_of(ended.miners, streams=bool(ended.exchange))]
            self.earlier = [*others, ended][-_REMEMBERED:]
        self.present = stretch
        self.until_review = _WARM_UP + _MEASURED
