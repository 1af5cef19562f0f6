"""What a federation must keep during faults, checked by the records of its rounds and its miners' receipts."""

import math
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from statistics import median
from typing import NamedTuple

from fedgpt2.protocol.messages import Receipt
from fedgpt2.protocol.round_record import RoundRecord
from fedgpt2.reporting.observe.text import many
from fedgpt2.tools.chaos.faults import MACHINE, OUTAGES, PlannedFault
from fedgpt2.tools.chaos.federation import VALIDATOR
from fedgpt2.types import Hotkey

# --- What `fedgpt2 chaos` observes of a run from outside, besides the records of its rounds.


@dataclass(frozen=True)
class Period:
    """Rounds `first` to `last`, and for how many seconds a validator led meanwhile."""

    first: int
    last: int
    seconds: float
    whole: float = 0.0  # seconds, including those in which no validator led
    alive: float = 0.0  # seconds with a leader, each times the share of the miners that ran and could be reached
    interrupted: bool = False  # whether the leader was down or replaced at some moment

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

    disturbed: Sequence[Period]  # the time with faults, cut at each commit that was seen
    last: Period  # without faults again; every miner had an order
    faults: Sequence[Fault]
    late: Sequence[str]  # rounds that took too long
    crashes: Sequence[str]  # programs that ended though no fault had hit their machine
    restarts: Sequence[float]  # CPU seconds of each
    takeovers: int | None = None  # None: there was no follower
    streams: bool = False  # then every miner computes all the time, so none can stand in for one that is down
    planned_seconds: float = math.inf  # of the time with faults, which the last recovery may overrun
    quorum: int | None = None  # contributions that a round without faults admits; None: those of all miners


# --- report ---

_LEAST_SHARE = 0.95
_LEAST_OF_LIVING = 0.98
_SHOWN = 5  # violations of a promise that are printed; the others are counted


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

    share: float  # of the whole time that went into admitted work, downtime included; see `useful_time`
    share_of_living: float  # the same of the time in which a validator led, and as far as miners were alive
    seconds: float  # the whole time in which faults happened
    takeovers: int
    faults: int
    rounds: int  # committed while faults happened
    rounds_lost: int  # of these, rounds without an optimizer step, because too few contributions were admitted
    tokens: int  # admitted while faults happened
    tokens_without_faults: int  # that the time with a leader would have given if none of it had been lost
    validator_seconds: float  # for which the validator ran while faults happened
    restarts: int
    restart_seconds: float  # CPU time of the restarts
    promises: Sequence[Promise]
    holds: bool  # whether all promises were kept

    def __str__(self) -> str:
        return "\n".join(
            [
                f"{self.share:.1%} of the whole time, {self.seconds:.0f} s, went into admitted work",
                f"{self.share_of_living:.1%} of the time in which a validator led and miners were alive did so",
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
    disturbed = observed.disturbed
    shares = useful_shares(observed, records, miners)
    least = _LEAST_OF_LIVING if observed.streams else _LEAST_SHARE
    promises = [
        _at_least(least, shares.of_living, "of the living miners' time went into admitted work"),
        Promise("no round ended more than 2 s after its deadline", observed.late),
        Promise("no contribution was lost that the validator had acknowledged", [*_lost(records, receipts, miners)]),
        Promise("no miner was blamed for its link or for the validator", [*_blamed(observed, records, miners)]),
        Promise("at the end, all miners had the weights of the validator", [*_behind(observed, records, miners)]),
        Promise("no program ended by itself", observed.crashes),
    ]
    if observed.takeovers is not None:
        promises.append(_at_least(_LEAST_SHARE, shares.of_whole, "of the whole time went into admitted work"))
    numbers = {number for period in disturbed for number in range(period.first, period.last + 1)}
    rounds = [record for record in records if record.round in numbers]
    tokens = sum(record.tokens for record in rounds)
    return Report(
        share=round(shares.of_whole, 4),
        share_of_living=round(shares.of_living, 4),
        seconds=round(sum(period.whole for period in disturbed), 1),
        takeovers=observed.takeovers or 0,
        faults=len(observed.faults),
        rounds=len(rounds),
        rounds_lost=sum(record.reason == "too_few" for record in rounds),
        tokens=tokens,
        tokens_without_faults=round(tokens / shares.of_led) if shares.of_led else 0,
        validator_seconds=round(sum(period.seconds for period in disturbed), 1),
        restarts=len(observed.restarts),
        restart_seconds=round(sum(observed.restarts), 1),
        promises=promises,
        holds=not any(promise.violations for promise in promises),
    )


def _at_least(least: float, share: float, what: str) -> Promise:
    return Promise(f"at least {least:.0%} {what}", [f"{share:.1%}"] if share < least else [])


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


# --- Measure the share of a run's time that went into admitted work. No I/O.
# Tokens a second cannot show what faults cost, because a machine's speed drifts by more than that. So each round counts
# with its own seconds, however slow it was, and their sum is compared with the time that has passed. These are lost:
# - the time outside committed rounds, such as takeovers, restarts, and attempts that were given up; - a round that had
# too few contributions for a step; - the part of a round for which contributions are missing, such as a quarter if
# three of a quorum of four were admitted; - the time in which a round only waits for answers that it does not admit, or
# for a program that has a fault.
# The validator's work on a step belongs to the round, because it takes as long without faults.

_USUAL_ROUNDS = 5  # so many rounds before a mistimed one tell how long it would have taken


class UsefulShares(NamedTuple):
    """The time that went into admitted work, as shares from 0 to 1 of three different times."""

    of_whole: float  # of all the time with faults
    of_led: float  # of the time in which a validator led
    of_living: float  # of that time, less the part of each quorum that the living miners could not fill


def useful_shares(observed: Observed, records: Sequence[RoundRecord], miners: Mapping[Hotkey, str]) -> UsefulShares:
    """Return how much of the time with faults went into admitted work; all shares are 0 if no round was committed.

    `observed`: the periods and the faults of the run.
    `records`: all its rounds, in their order.
    `miners`: the names by which the faults know the miners, by hotkey.
    """
    periods = observed.disturbed
    if not periods:
        return UsefulShares(0.0, 0.0, 0.0)
    quorum = observed.quorum or len(miners)
    by_number = {record.round: record for record in records}
    working = _working_seconds(observed, by_number, miners)

    useful = 0.0
    useful_while_led = 0.0
    for period in periods:
        numbers = filter(by_number.__contains__, range(period.first, period.last + 1))
        seconds = sum(working[number] * _filled(by_number[number], quorum) for number in numbers)
        useful += seconds
        # miners finish their orders while no validator leads, which must not make up for losses at other times
        useful_while_led += min(seconds, period.seconds) if period.interrupted else seconds

    # Periods end at commits, but rounds at their steps. The difference cancels except at both ends of the run.
    shift = _commit_delay(by_number.get(periods[-1].last)) - _commit_delay(by_number.get(periods[0].first - 1))
    whole = sum(period.whole for period in periods)
    led = sum(period.seconds for period in periods)
    living = sum(min(period.seconds, period.alive * len(miners) / quorum) for period in periods)

    # a long last recovery must not dilute the loss, so all of it counts against the planned time
    stretch = max(1.0, whole / observed.planned_seconds)
    return UsefulShares(
        of_whole=_share(useful, whole - shift, stretch),
        of_led=_share(useful_while_led, led - shift, stretch),
        of_living=_share(useful_while_led, living - shift, stretch),
    )


def _share(useful: float, possible: float, stretch: float) -> float:
    """Return `useful` seconds as a share of the `possible` ones, with a loss that is `stretch` times as large."""
    if possible <= 0:
        return 0.0
    lost = max(0.0, 1 - useful / possible)
    return max(0.0, 1 - stretch * lost)


def _filled(record: RoundRecord, quorum: int) -> float:
    """Return the share of a `quorum` of contributions that a round has admitted; 0 if they were too few for a step."""
    if record.reason == "too_few":
        return 0.0
    return min(1.0, sum(miner.admitted for miner in record.miners) / quorum)


def _working_seconds(
    observed: Observed, records: Mapping[int, RoundRecord], miners: Mapping[Hotkey, str]
) -> dict[int, float]:
    """Return the seconds of each round without those in which its miners were idle in vain, by its number."""
    mistimed = _mistimed_rounds(observed.disturbed, records)
    working: dict[int, float] = {}
    measured: list[float] = []
    for number, record in records.items():
        if number in mistimed and measured:
            working[number] = median(measured[-_USUAL_ROUNDS:])
            continue
        faults = [fault for fault in observed.faults if number in fault.rounds]
        total = record.seconds.total
        busy = total - _waiting_seconds(record, faults, miners)
        # Streaming miners go on while a round waits. They have computed this round, and a part of the next if that
        # was shorter than their work on it.
        busy = max(busy, _computed_seconds(record))
        if following := records.get(number + 1):
            busy += max(0.0, _computed_seconds(following) - following.seconds.total)
        working[number] = min(total, busy)
        measured.append(working[number])
    return working


def _mistimed_rounds(periods: Sequence[Period], records: Mapping[int, RoundRecord]) -> set[int]:
    """Return the numbers of the rounds whose recorded seconds do not say how long their work took.

    A successor's first round is too short, because the miners have computed it while no validator led. If a leader
    goes on after an interruption, its clock may have counted the time for which it was stopped.
    """
    taken_over = {later.round for earlier, later in pairwise(records.values()) if later.term != earlier.term}
    mistimed = set(taken_over)
    for period in periods:
        under_way = range(period.first, period.last + 2)  # a round begins before the last one is committed
        if period.interrupted and taken_over.isdisjoint(under_way):
            mistimed.update(under_way)
    return mistimed


def _waiting_seconds(record: RoundRecord, faults: Sequence[Fault], miners: Mapping[Hotkey, str]) -> float:
    """Return for how long a round only waited for answers that it did not admit, or for programs with `faults`."""
    phases = record.seconds
    faulty = {fault.planned.member for fault in faults}
    admitted = [miner for miner in record.miners if miner.admitted]
    sound = [miner for miner in admitted if miners[miner.hotkey] not in faulty] or admitted
    # a streaming miner may answer before its update has arrived
    answered = max((max(miner.seconds, miner.sent or 0.0) for miner in sound), default=0.0)
    waiting = max(0.0, phases.send + phases.wait + phases.receive - answered)

    # after an outage, the round's leader is another program than the one that had it
    if any(fault.planned.member == VALIDATOR and fault.planned.fault not in OUTAGES for fault in faults):
        waiting += phases.rank_wait + phases.checkpoint_wait
    return waiting


def _computed_seconds(record: RoundRecord) -> float:
    """Return for how long most admitted miners computed their orders; 0 unless they say so, as streaming ones do."""
    return median([miner.claimed_seconds or 0.0 for miner in record.miners if miner.admitted] or [0.0])


def _commit_delay(record: RoundRecord | None) -> float:
    """Return the seconds from the end of a round until its commit."""
    if record is None:
        return 0.0
    return record.seconds.rank + record.seconds.evaluate + record.seconds.checkpoint
