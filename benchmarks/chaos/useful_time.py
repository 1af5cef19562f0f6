"""Measure the share of a run's time that went into admitted work. No I/O.

Tokens a second cannot show what faults cost, because a machine's speed drifts by more than that. So each round counts
with its own seconds, however slow it was, and their sum is compared with the time that has passed. These are lost:

- the time outside committed rounds, such as takeovers, restarts, and attempts that were given up;
- a round that had too few contributions for a step;
- the part of a round for which contributions are missing, such as a quarter if three of a quorum of four were admitted;
- the time in which a round only waits for answers that it does not admit, or for a program that has a fault.

The validator's work on a step belongs to the round, because it takes as long without faults.
"""

from collections.abc import Mapping, Sequence
from itertools import pairwise
from statistics import median
from typing import NamedTuple

from benchmarks.chaos.faults import OUTAGES
from benchmarks.chaos.federation import VALIDATOR
from benchmarks.chaos.observed import Fault, Observed, Period
from fedgpt2.protocol.round_record import RoundRecord
from fedgpt2.types import Hotkey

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
