"""A round in progress: its clock and threads (`RoundState`), and the value that each of its phases returns.

Aggregated    the contributions are admitted and combined
Decided       the step is chosen; the weights are still the old ones
Stepped       the weights are new; audits, evaluation and ranking are still to come
"""

import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import ParamSpec, TypeVar

from msgspec import UNSET
from msgspec.structs import asdict, replace

from fedgpt2.event_loop import Threads
from fedgpt2.network.link.interface import Traffic
from fedgpt2.protocol.pay import Draw, Opening, Period
from fedgpt2.protocol.round_record import Evidence, MinerRecord, PhaseSeconds, RoundRecord
from fedgpt2.training.algorithms import algorithm_of_order
from fedgpt2.types import Digest
from fedgpt2.validator.admitted_gradient import AdmittedGradient
from fedgpt2.validator.aggregation.interface import Dropped
from fedgpt2.validator.audit.budget import Checks
from fedgpt2.validator.audit.round_seed import RoundSeed
from fedgpt2.validator.audit.sequences import Scoring
from fedgpt2.validator.plan.schedule import Position
from fedgpt2.validator.step.admission import AdmissionResult
from fedgpt2.validator.step.update import Combined, SkipReason, Step

_NO_STEP: Mapping[SkipReason | None, str] = {
    SkipReason.TOO_FEW: "no step this round: too few gradients were admitted",
    SkipReason.NON_FINITE: "no step this round: the aggregate was not finite",
    SkipReason.LOSS_GATE: "no step this round: it would have raised the loss on held-out text",
}

P = ParamSpec("P")
T = TypeVar("T")


class Clock:
    """Measures the seconds of each phase of a round, by the monotonic clock."""

    def __init__(self) -> None:
        self._began = self._last = time.monotonic()
        self._phases: dict[str, float] = {}
        self._total: float | None = None

    def mark(self, phase: str) -> None:
        """Add the time since the last mark to `phase`, a field of PhaseSeconds."""
        now = time.monotonic()
        self._phases[phase] = self._phases.get(phase, 0.0) + now - self._last
        self._last = now

    def mark_collected(self, traffic: Sequence[Traffic]) -> None:
        """Split the time since the last mark into send, wait and receive.

        `send` ends when all miners have the weights, `wait` when all answers are announced, and `receive` is the rest.
        """
        now = time.monotonic()
        total = now - self._last
        sent = min(total, max((t.sent for t in traffic), default=0.0))
        described = min(total, max((t.described for t in traffic), default=0.0))
        self._phases["send"] = sent
        self._phases["wait"] = max(0.0, described - sent) if described else total - sent
        self._phases["receive"] = max(0.0, total - max(sent, described)) if described else 0.0
        self._last = now

    def mark_waited(self, before: PhaseSeconds) -> None:
        """Count the time since the last mark as waiting for the round before, whose phases took `before`.

        Its checkpoint is the last long phase, so that is what was waited for, as far as it lasted.
        """
        now = time.monotonic()
        saving = min(now - self._last, before.checkpoint)
        self._phases |= {"checkpoint_wait": saving, "rank_wait": now - self._last - saving}
        self._last = now

    def skip(self, seconds: float) -> None:
        """Leave `seconds` of the time since the last mark out of the round, such as the wait for an absent site."""
        seconds = min(seconds, time.monotonic() - self._last)
        self._began += seconds
        self._last += seconds

    def begin_next(self) -> None:
        """Stop counting the total time of this round, because the next round starts now.

        Ranking, evaluation and checkpoint of this round may follow. They are timed, but not added to the total.
        """
        self._total = self._last - self._began

    def adopt(self, seconds: PhaseSeconds) -> None:
        """Take the total and the phases up to the step from the leader's `seconds`; the later ones stay own."""
        self._phases = asdict(replace(seconds, rank=0.0, evaluate=0.0, checkpoint=0.0))
        self._total = self._phases.pop("total")

    def seconds(self) -> PhaseSeconds:
        """Return the duration of each phase so far, and the total."""
        phases = {name: round(spent, 4) for name, spent in self._phases.items()}
        total = self._last - self._began if self._total is None else self._total
        return PhaseSeconds(total=round(total, 4), **phases)


_TRAINING = Threads("training")
_JUDGING = Threads("judging")


class RoundState:
    """The number of a round and of the attempt at it, its clock, and the threads for its blocking work."""

    def __init__(self, number: int, attempt: int) -> None:
        self.number = number
        self.attempt = attempt
        self.clock = Clock()
        self._threads = _TRAINING

    def begin_judgement(self, *, overlap: bool) -> None:
        """Run all later `work` in threads that the next round does not use. `overlap`: the next round begins now."""
        self._threads = _JUDGING
        if overlap:
            self.clock.begin_next()

    async def work(self, phase: str, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Run `function` in a thread and return its result; its time is added to `phase`, a field of PhaseSeconds."""
        result = await self._threads.run(function, *args, **kwargs)
        self.clock.mark(phase)
        return result


@dataclass(frozen=True)
class Aggregated:
    """A round whose contributions are admitted and combined."""

    results: Sequence[AdmissionResult]  # one for each order
    seed: RoundSeed
    position: Position  # with the tokens of all admitted orders
    combined: Combined
    period: Period | None = None  # of pay, by the chain's epochs; None: by the round's number

    @property
    def admitted(self) -> list[AdmittedGradient]:
        """The contributions that have passed admission."""
        return admitted_in(self.results)


@dataclass(frozen=True)
class ExactChecks:
    """The exact checks that a round begins and ends."""

    draws: tuple[Draw, ...] = ()
    openings: tuple[Opening, ...] = ()
    states: Mapping[str, memoryview] = field(default_factory=dict)  # that the `openings` name, by digest

    def added_to(self, evidence: Evidence) -> Evidence:
        """Return `evidence` with these draws and openings."""
        return replace(evidence, draws=self.draws or UNSET, openings=self.openings or UNSET)


@dataclass(frozen=True)
class Decided:
    """A round whose step is chosen, but not taken. Only a leader draws checks and computes losses for that."""

    aggregated: Aggregated
    step: Step
    checks: Checks = field(default_factory=Checks)
    scoring: Scoring | None = None  # the loss gate's sequences, if it was drawn
    initial_val_loss: float | None = None  # before the first step; only in round 1
    exact: ExactChecks = field(default_factory=ExactChecks)  # a follower takes the leader's

    def miner_records(self) -> tuple[MinerRecord, ...]:
        """Return the miners' parts of the record, without ranking."""
        combined = self.aggregated.combined
        results = self.aggregated.results
        return tuple(_miner_record(each, combined, self.step) for each in results)


@dataclass(frozen=True)
class Stepped:
    """A round whose step is taken or skipped."""

    decided: Decided
    record: RoundRecord  # without audits, evaluation and ranking

    @property
    def position(self) -> Position:
        """The round's place in the run, with the tokens by which it has advanced the schedule."""
        return Position(self.record.round, self.decided.aggregated.position.before, self.record.progress)


def admitted_in(results: Sequence[AdmissionResult]) -> list[AdmittedGradient]:
    """Return the contributions that have passed admission, in the order of `results`."""
    return [each.gradient for each in results if each.gradient is not None]


def _miner_record(result: AdmissionResult, combined: Combined, step: Step) -> MinerRecord:
    """Return one miner's part of the record. `claimed_loss` is the loss that the miner reports, unchecked."""
    issued = result.result.issued
    received = result.result.received
    failure = result.failure
    traffic = result.result.traffic
    continuous = algorithm_of_order(issued.order).continuous
    weight = combined.weights.get(issued.miner.hotkey, 0.0) if step.applied else 0.0
    why_dropped = _NO_STEP.get(step.reason) or combined.dropped.get(issued.miner.hotkey, Dropped.BY_RULE).value
    return MinerRecord(
        hotkey=issued.miner.hotkey,
        axon=issued.miner.axon,
        slot=issued.order.assignment.slot,
        work_id=issued.work_id,
        status=result.status,
        fault=failure.culprit.value if failure else None,
        reason=failure.reason.value if failure else None,
        detail=failure.detail if failure else None if weight else why_dropped,
        claimed_loss=received.contribution.claimed_loss if received else None,
        claimed_seconds=max(0.0, received.contribution.seconds) if received and continuous else UNSET,
        tokens=issued.tokens,
        seconds=round(max(traffic.sent, traffic.described, traffic.received, traffic.given_up), 4),
        waited=round(traffic.waited, 4),
        round_trip=round(traffic.round_trip, 4) or UNSET,
        sent=round(traffic.sent, 4) or None,
        committed=traffic.described or None,
        bytes_down=traffic.bytes_down,
        bytes_up=traffic.bytes_up,
        bytes_mirrored=UNSET if traffic.bytes_mirrored is None else traffic.bytes_mirrored,
        digest=Digest(received.contribution.blob.digest) if received else None,
        norm=result.gradient.norm if result.gradient else None,
        cluster=combined.clusters.get(issued.miner.hotkey),
        weight=weight,
    )
