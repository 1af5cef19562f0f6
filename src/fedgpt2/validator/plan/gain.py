"""What has a group gained against one machine?

Its throughput is measured, in verified tokens a second. The factor of further tokens that it needs for the same loss
is not: the forecast's law gives it for the measured speeds and rounds.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from fedgpt2.protocol.round_record import Gain, RoundRecord
from fedgpt2.protocol.streaming import FRAGMENTS
from fedgpt2.types import Hotkey
from fedgpt2.validator.plan.forecast import Exchange, Run, streaming_factor
from fedgpt2.validator.plan.schedule import token_factor
from fedgpt2.validator.plan.speed import GROWTH, remembered
from fedgpt2.validator.plan.workload import Workload

_WARM_UP = 8  # rounds in which orders grow and newcomers are on probation; they are not measured
_MEMORY = 48  # rounds; each counts less than the next by one part in so many
# At a constant learning rate, a group's need for further tokens does not shrink as the run goes on. It stays about that
# of a run of so many rounds (studies/streaming.md).
_OPEN_ROUNDS = 400
_LOST_ROUNDS = 2.5  # that bad luck may cost a measurement, about one check of all miners


@dataclass
class _Stretch:
    """Successive rounds with the same miners and the same algorithm. The sums are weighted."""

    miners: tuple[Hotkey, ...] = ()  # sorted
    exchange: Exchange | None = None  # of its last round; None: gradients
    age: int = 0  # rounds, with those of the warm-up
    rounds: float = 0.0  # the measured ones
    seconds: float = 0.0
    tokens: dict[Hotkey, float] = field(default_factory=dict)  # of each miner in their steps
    tokens_alone: float = 0.0  # that one machine would have trained meanwhile

    def add(self, record: RoundRecord, seconds: float, alone: float) -> None:
        """Count a round of `seconds`; after the warm-up also its tokens, beside one machine of `alone` a second."""
        self.age += 1
        if self.age <= _WARM_UP:
            return
        kept = 1 - 1 / _MEMORY
        self.rounds = kept * self.rounds + 1
        self.seconds = kept * self.seconds + seconds
        self.tokens_alone = kept * self.tokens_alone + alone * seconds
        for miner in record.miners:
            used = miner.tokens if miner.admitted and record.applied else 0
            self.tokens[miner.hotkey] = kept * self.tokens.get(miner.hotkey, 0.0) + used


@dataclass
class GainMeter:
    """Compares the present group with the host alone, or else with its fastest miner. It follows from the records."""

    present: _Stretch = field(default_factory=_Stretch)
    host: Hotkey | None = None  # the miner of the direct rounds
    directs: tuple[float, ...] = ()  # its tokens a second in the last of them
    recent: tuple[float, ...] = ()  # the same in its last rounds of any kind
    alone: float = 0.0  # those that it would have now; 0 in a run without direct rounds

    @property
    def direct(self) -> float:
        """The host's tokens a second in the best of its last direct rounds; 0 if it has had none."""
        return max(self.directs, default=0.0)

    def add(self, record: RoundRecord, workload: Workload, *, has_newcomers: bool) -> None:
        """Count a round that the `workload` has noted. One that `has_newcomers` is distorted by their downloads."""
        if record.is_direct:
            self.host = record.miners[0].hotkey
            self.directs = remembered(self.directs, record.tokens / max(workload.seconds, 1e-9))
        if self.host and (now := _speed(workload, self.host)):
            self.recent = (*self.recent, now)[-FRAGMENTS:]
            # Checks slow the host's miner, but in its best rounds by less than half. So more is due to other programs.
            self.alone = self.direct if record.is_direct else min(max(self.direct, now), GROWTH * max(self.recent))

        stream = record.plan.streaming if record.plan else None
        if record.is_direct:
            self.present = _Stretch()
        elif not (has_newcomers or (stream and stream.is_closing)):
            miners = tuple(sorted(miner.hotkey for miner in record.miners))
            if miners != self.present.miners or bool(stream) != bool(self.present.exchange):
                self.present = _Stretch(miners)
            self.present.exchange = Exchange.of(stream) if stream else None
            fastest = max(_speed(workload, hotkey) for hotkey in miners)
            self.present.add(record, workload.seconds, self.alone or fastest)

    def gain(self, run: Run, verified: Mapping[Hotkey, float], *, has_length: bool = True) -> Gain | None:
        """Return the group's throughput and token factor; None for one miner, and until six rounds are measured.

        `run`: the sizes of the run.
        `verified`: the share of each miner's work that the audits confirm, by default all; only that share counts.
        `has_length`: if false, the factor is for a stop at any time, and not for the end of `run`.
        """
        stretch = self.present
        if len(stretch.miners) <= 1 or stretch.age < _WARM_UP + FRAGMENTS or not stretch.tokens_alone:
            return None
        tokens = [count * verified.get(hotkey, 1.0) for hotkey, count in stretch.tokens.items()]
        if not any(tokens):
            return Gain(throughput=0.0)
        if stretch.exchange:
            speeds = [count / stretch.seconds for count in tokens]
            period = stretch.seconds / stretch.rounds
            if not has_length:
                run = replace(run, tokens=min(run.tokens, round(_OPEN_ROUNDS * period * sum(speeds))))
            factor = streaming_factor(run, speeds, stretch.exchange, stretch.exchange.lag(period), period)
        else:
            factor = token_factor(max(1.0, sum(stretch.tokens.values()) / stretch.rounds / run.batch))
        return Gain(throughput=round(sum(tokens) / stretch.tokens_alone, 3), token_factor=round(factor, 3))

    def is_loss(self, gain: Gain) -> bool:
        """Whether a `gain` shows that the host alone would be faster, even if the rounds had bad luck with checks.

        That takes two passes over the fragments, in which a host that has become slower shows it.
        """
        stretch = self.present
        if not self.alone or stretch.age < _WARM_UP + 2 * FRAGMENTS:
            return False
        present = min([self.alone, *(GROWTH * speed for speed in self.recent[-1:])])  # the verdict is final
        slowing = max(1.0, stretch.tokens_alone / stretch.seconds / present)
        return gain.speedup * slowing * (1 + _LOST_ROUNDS / stretch.rounds) < 1


def _speed(workload: Workload, hotkey: Hotkey) -> float:
    pace = workload.speed(hotkey).pace
    return 1 / pace if pace else 0.0
