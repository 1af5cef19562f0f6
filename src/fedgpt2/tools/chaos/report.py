"""What a federation must keep during faults, checked by the records of its rounds and its miners' receipts."""

import math
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass

from fedgpt2.model.hardware import usable_cores
from fedgpt2.protocol.messages import Receipt
from fedgpt2.protocol.round_record import RoundRecord
from fedgpt2.reporting.observe.text import many
from fedgpt2.tools.chaos.faults import MACHINE, PlannedFault
from fedgpt2.types import Hotkey

__all__ = ["Fault", "Observed", "Period", "Promise", "Report", "make_report"]

_LEAST_SHARE = 0.95
_LEAST_OF_LIVING = 0.98
_SHOWN = 5  # violations of a promise that are printed; the others are counted


@dataclass(frozen=True)
class Period:
    """Rounds `first` to `last`, and for how many seconds the validator ran meanwhile."""

    first: int
    last: int
    seconds: float
    whole: float = 0.0  # seconds, including those in which no validator ran
    alive: float = 0.0  # seconds with a leader, each times the share of the miners that ran and could be reached

    def __contains__(self, number: int) -> bool:
        return self.first <= number <= self.last


@dataclass(frozen=True)
class Fault:
    """A fault that has happened, and the rounds that it may have affected."""

    planned: PlannedFault
    rounds: Period


@dataclass(frozen=True)
class Observed:
    """What was observed during a run, besides its records."""

    calm: Sequence[Period]  # without faults
    disturbed: Sequence[Period]  # with faults; they alternate with the calm ones
    last: Period  # without faults again; every miner had an order
    faults: Sequence[Fault]
    late: Sequence[str]  # rounds that took too long
    crashes: Sequence[str]  # programs that ended though no fault had hit their machine
    restarts: Sequence[float]  # CPU seconds of each
    takeovers: int | None = None  # None: there was no follower
    streams: bool = False  # then every miner computes all the time, so none can stand in for one that is down
    planned_seconds: float = math.inf  # of the time with faults, which the last recovery may overrun


@dataclass(frozen=True)
class Promise:
    """Something that must hold, and what contradicts it."""

    promise: str
    violations: Sequence[str]

    def __str__(self) -> str:
        more = len(self.violations) - _SHOWN
        shown = [*self.violations[:_SHOWN], *([f"{more} more"] if more > 0 else [])]
        return "\n    ".join([f"{'FAIL' if shown else 'pass'}  {self.promise}", *shown])


@dataclass(frozen=True)
class Report:
    """The result of a run."""

    share: float  # of the fault-free tokens that were admitted over the whole time, downtime included
    share_of_living: float  # of the tokens that the machines still alive could have computed
    seconds: float  # the whole time in which faults happened
    takeovers: int
    faults: int
    rounds: int  # committed while faults happened
    rounds_lost: int  # of these, rounds without an optimizer step, because too few contributions were admitted
    tokens: int  # admitted while faults happened
    tokens_without_faults: int  # expected while a validator ran, less the time of restarts
    validator_seconds: float  # for which the validator ran while faults happened
    restarts: int
    restart_seconds: float  # CPU time of the restarts
    promises: Sequence[Promise]
    holds: bool  # whether all promises were kept

    def __str__(self) -> str:
        return "\n".join(
            [
                f"{self.share:.1%} as many tokens as without faults over the whole time, {self.seconds:.0f} s",
                f"{self.share_of_living:.1%} of the tokens that the machines still alive could have computed",
                f"{many(self.faults, 'fault')}, {many(self.takeovers, 'takeover')}; "
                f"a validator led for {self.validator_seconds:.0f} s meanwhile",
                f"{many(self.rounds, 'round')}, {self.rounds_lost} of them without a step for lack of contributions",
                f"{self.tokens:,} tokens admitted; without faults in that time: {self.tokens_without_faults:,}",
                f"{many(self.restarts, 'restart')} took {self.restart_seconds:.0f} s of CPU time",
                *map(str, self.promises),
            ]
        )


def make_report(
    observed: Observed, records: Sequence[RoundRecord], receipts: Collection[Receipt], miners: Mapping[Hotkey, str]
) -> Report:
    """Check all promises. `miners`: their names by hotkey."""
    calm, disturbed, restart_seconds = observed.calm, observed.disturbed, sum(observed.restarts)
    # the programs share the cores of this machine, so a restart takes time from all others
    seconds = _seconds(disturbed) - restart_seconds / usable_cores()
    tokens, expected = _tokens(disturbed, records), _tokens(calm, records) * seconds / max(_seconds(calm), 1.0)
    share = _undiluted(tokens / expected, observed) if expected > 0 else 0.0
    possible = _tokens(calm, records) * _alive(disturbed) / max(_alive(calm), 1.0)
    of_living = _undiluted(tokens / possible, observed) if possible else 0.0
    if observed.streams:
        throughput = _at_least(_LEAST_OF_LIVING, of_living, "of the living machines' tokens were admitted")
    else:
        throughput = _at_least(_LEAST_SHARE, share, "as many tokens were admitted as without faults")
    promises = [
        throughput,
        Promise("no round ended more than 2 s after its deadline", observed.late),
        Promise("no contribution was lost that the validator had acknowledged", [*_lost(records, receipts, miners)]),
        Promise("no miner was blamed for its link or for the validator", [*_blamed(observed, records, miners)]),
        Promise("at the end, all miners had the weights of the validator", [*_behind(observed, records, miners)]),
        Promise("no program ended by itself", observed.crashes),
    ]
    whole = _undiluted(_rate(disturbed, records) / (_rate(calm, records) or math.inf), observed)
    if observed.takeovers is not None:
        kept = f"over the whole time, at least {_LEAST_SHARE:.0%} as many tokens were admitted as without faults"
        promises.append(Promise(kept, [f"{whole:.1%}"] if whole < _LEAST_SHARE else []))
    reasons = [record.reason for record in records if any(record.round in period for period in disturbed)]
    return Report(
        share=round(whole, 4),
        share_of_living=round(of_living, 4),
        seconds=round(sum(period.whole for period in disturbed), 1),
        takeovers=observed.takeovers or 0,
        faults=len(observed.faults),
        rounds=len(reasons),
        rounds_lost=reasons.count("too_few"),
        tokens=tokens,
        tokens_without_faults=round(expected),
        validator_seconds=round(_seconds(disturbed), 1),
        restarts=len(observed.restarts),
        restart_seconds=round(restart_seconds, 1),
        promises=promises,
        holds=not any(promise.violations for promise in promises),
    )


def _undiluted(share: float, observed: Observed) -> float:
    """Return a share of tokens as if all that was lost had been lost within the planned time."""
    stretch = sum(period.whole for period in observed.disturbed) / observed.planned_seconds
    if stretch <= 1 or share >= 1:
        return share
    return max(0.0, 1 - stretch * (1 - share))


def _at_least(least: float, share: float, what: str) -> Promise:
    return Promise(f"at least {least:.0%} {what}", [f"{share:.1%}"] if share < least else [])


def _alive(periods: Sequence[Period]) -> float:
    return sum(period.alive for period in periods)


def _seconds(periods: Sequence[Period]) -> float:
    return sum(period.seconds for period in periods)


def _rate(periods: Sequence[Period], records: Sequence[RoundRecord]) -> float:
    """Return the admitted tokens per second of the whole time."""
    return _tokens(periods, records) / max(sum(period.whole for period in periods), 1.0)


def _tokens(periods: Sequence[Period], records: Sequence[RoundRecord]) -> int:
    """Return the number of tokens in the contributions that were admitted in these periods."""
    return sum(record.tokens for period in periods for record in records if record.round in period)


def _lost(records: Sequence[RoundRecord], receipts: Collection[Receipt], miners: Mapping[Hotkey, str]) -> Iterator[str]:
    """Compare the receipts with the ledger."""
    admitted = {miner.work_id for record in records for miner in record.miners if miner.admitted}
    for receipt in receipts:
        if receipt.status == "admitted" and receipt.work_id not in admitted:
            yield f"round {receipt.round}: {miners[Hotkey(receipt.receiver)]}"


def _blamed(observed: Observed, records: Sequence[RoundRecord], miners: Mapping[Hotkey, str]) -> Iterator[str]:
    """Yield the faults of miners whose own machine had none in that round."""
    own = [fault for fault in observed.faults if fault.planned.fault in MACHINE]
    for record in records:
        excused = {fault.planned.member for fault in own if record.round in fault.rounds}
        for miner in record.miners:
            if miner.at_fault and (name := miners[miner.hotkey]) not in excused:
                yield f"round {record.round}: {name}: {miner.reason}: {miner.detail}"


def _behind(observed: Observed, records: Sequence[RoundRecord], miners: Mapping[Hotkey, str]) -> Iterator[str]:
    """Yield the miners without a contribution in the last rounds.

    A miner computes only if its weights have the digest that the order names, so a contribution proves that.
    """
    last = [record for record in records if record.round in observed.last]
    present = {miner.hotkey for record in last for miner in record.miners if miner.admitted}
    yield from (name for hotkey, name in miners.items() if hotkey not in present)
