"""The measure of what faults cost, on seeded runs of five miners with a quorum of four."""

from collections.abc import Callable
from dataclasses import replace
from random import Random

import pytest
from msgspec import structs

from benchmarks.chaos.faults import PlannedFault
from benchmarks.chaos.observed import Fault, Observed, Period
from benchmarks.chaos.useful_time import UsefulShares, useful_shares
from fedgpt2.protocol.round_record import PhaseSeconds, RoundRecord
from fedgpt2.types import Hotkey
from tests.support.records import miner_record, round_record

MINERS = {Hotkey(name): name for name in "abcde"}
QUORUM = 4
SECONDS = 180.0
DRIFTS = {  # by how much the machine is slower in a second of the run
    "steady": lambda _second: 1.0,
    "slows down": lambda second: 1.0 + 0.4 * second / SECONDS,
    "speeds up": lambda second: 1.4 - 0.4 * second / SECONDS,
    "in spells": lambda second: 1.4 if second % 50 < 20 else 1.0,
}

each_seed = pytest.mark.parametrize("seed", range(3))
each_drift = pytest.mark.parametrize("drift", DRIFTS)


class Run:
    """A run that is played round by round. Its clock and its records are kept apart, as in a real one."""

    def __init__(self, seed: int = 0, drift: str = "steady") -> None:
        self.records: list[RoundRecord] = []
        self.periods: list[Period] = []
        self.faults: list[Fault] = []
        self.now = 0.0  # the end of the last round
        self._term = 1
        self._commit = 0.0
        self._down = 0.0  # seconds without a leader since that commit
        self._random = Random(seed)  # noqa: S311
        self._slowness = DRIFTS[drift]
        self.play()
        self.periods.clear()

    def play(self, *, admitted=QUORUM, alive=5, waits=0.0, late=0.0, saving=0.0, reason=None) -> None:
        """Play a round. It `waits` in vain after its last answer; miner a answers `late`; `saving` delays the step."""
        slowness = self._slowness(self.now)
        answers = [slowness * self._random.uniform(0.3, 0.4) for _ in MINERS]
        answers[0] += late
        collecting = max(answers[:admitted]) + waits
        total = collecting + saving + slowness * 0.1
        audits = slowness * self._random.uniform(0.0, 0.3)
        missing = {"reason": "cancelled", "fault": "NETWORK", "status": "failed"}
        miners = [
            miner_record(name, seconds=answers[place], **({} if place < admitted else missing))
            for place, name in enumerate(MINERS)
        ]
        number = len(self.records) + 1
        seconds = PhaseSeconds(total=total, wait=collecting, checkpoint_wait=saving, rank=audits)
        self.records.append(round_record(number, miners, seconds=seconds, reason=reason, term=self._term))

        self.now += total
        whole = self.now + audits - self._commit
        led = whole - self._down
        self.periods.append(Period(number, number, led, whole, led * alive / len(MINERS), self._down > 0))
        self._commit += whole
        self._down = 0.0

    def lose_leader(self, seconds: float, *, for_good: bool = True) -> None:
        self._term += for_good
        self.now += seconds
        self._down += seconds

    def give_up_attempt(self) -> None:
        self.now += self.records[-1].seconds.total

    def restate(self, total: float) -> None:
        """Let the record of the last round state another length than the time that went into its work."""
        self.records[-1] = structs.replace(self.records[-1], seconds=PhaseSeconds(total=total))

    def fill(self, tenth: Callable[["Run"], None] = play, until: float = SECONDS) -> "Run":
        """Play rounds until a second of the run, and let `tenth` take the place of each tenth one."""
        while self.now < until:
            for _ in range(9):
                self.play()
            tenth(self)
        return self

    def hit(self, member: str, fault: str) -> None:
        """Note a fault that has lasted for all rounds so far."""
        self.faults.append(Fault(PlannedFault(0.0, self.now, fault, member), Period(1, len(self.records), self.now)))

    def shares(self, **changes: object) -> UsefulShares:
        observed = Observed(self.periods, Period(0, 0, 0.0), self.faults, [], [], [], quorum=QUORUM)
        return useful_shares(replace(observed, **changes), self.records, MINERS)


@each_seed
@each_drift
def test_a_drift_of_the_speed_is_no_loss(seed, drift):
    assert Run(seed, drift).fill().shares() == pytest.approx((1, 1, 1))


@each_seed
@each_drift
def test_a_takeover_costs_the_same_at_any_drift(seed, drift):
    run = Run(seed, drift).fill(until=60)
    run.lose_leader(5.4)
    shares = run.fill().shares(planned_seconds=SECONDS)
    assert shares.of_whole == pytest.approx(0.97, abs=0.002)
    assert shares.of_living == pytest.approx(1, abs=0.003)


WASTES = {
    "a round without a step": lambda run: run.play(admitted=2, reason="too_few"),
    "an attempt that is given up": Run.give_up_attempt,
    "a wait for an answer that never comes": lambda run: run.play(waits=1.1 * run.records[-1].seconds.total),
}


@each_seed
@each_drift
@pytest.mark.parametrize("waste", WASTES)
def test_a_wasted_tenth_is_seen_at_any_drift(seed, drift, waste):
    assert Run(seed, drift).fill(WASTES[waste]).shares() == pytest.approx((0.9, 0.9, 0.9), abs=0.01)


@each_seed
@each_drift
def test_a_tenth_of_the_contributions_is_refused(seed, drift):
    run = Run(seed, drift)
    while run.now < SECONDS:
        for admitted in (4, 3, 4, 3, 4):
            run.play(admitted=admitted)
    assert run.shares() == pytest.approx((0.9, 0.9, 0.9), abs=0.01)


def test_contributions_beyond_the_quorum_make_up_for_nothing():
    run = Run()
    for _ in range(100):
        run.play(admitted=5)
        run.play(admitted=3)
    assert run.shares().of_whole == pytest.approx(0.875, abs=0.01)


@pytest.mark.parametrize(("alive", "of_living"), [(3, 1.0), (4, 0.75)])
def test_only_dead_miners_excuse_an_unfilled_quorum(alive, of_living):
    run = Run()
    for _ in range(100):
        run.play(admitted=3, alive=alive)
    assert run.shares() == pytest.approx((0.75, 0.75, of_living), abs=0.01)


@pytest.mark.parametrize(
    ("member", "fault", "delay"), [("a", "slow link", {"late": 0.5}), ("validator", "slow disk", {"saving": 0.5})]
)
def test_waiting_for_a_program_is_a_loss_if_it_has_a_fault(member, fault, delay):
    run = Run()
    for _ in range(100):
        run.play(**delay)
    assert run.shares().of_whole == pytest.approx(1)
    run.hit(member, fault)
    assert run.shares().of_whole == pytest.approx(0.5, abs=0.02)


@pytest.mark.parametrize(("for_good", "stated"), [(True, 0.05), (False, 9.5)], ids=["taken over", "stopped"])
def test_an_interrupted_round_counts_as_a_usual_one(for_good, stated):
    run = Run().fill(until=60)
    run.lose_leader(9.0, for_good=for_good)
    run.play()
    run.restate(stated)
    assert run.fill().shares(planned_seconds=SECONDS).of_whole == pytest.approx(0.95, abs=0.001)


@pytest.mark.parametrize("place", [-2, -1], ids=["the round that waits", "the next round"])
def test_a_wait_is_no_loss_while_streaming_miners_compute(place):
    run = Run().fill(until=5)
    run.play(waits=0.5)
    run.play()
    assert run.shares().of_whole < 0.95
    record = run.records[place]
    miners = tuple(structs.replace(miner, claimed_seconds=1.0) for miner in record.miners)
    run.records[place] = structs.replace(record, miners=miners)
    assert run.shares().of_whole == pytest.approx(1)


def test_a_long_recovery_does_not_dilute_the_loss():
    run = Run().fill(until=60)
    run.lose_leader(18.0)
    run.fill(until=2 * SECONDS)
    assert run.shares().of_whole == pytest.approx(0.95, abs=0.002)
    assert run.shares(planned_seconds=SECONDS).of_whole == pytest.approx(0.9, abs=0.002)


def test_a_run_that_stands_still_at_the_end_loses_that_time():
    run = Run().fill()
    rounds = len(run.records)
    run.periods.append(Period(rounds + 1, rounds, 0.0, run.now, interrupted=True))
    assert run.shares().of_whole == pytest.approx(0.5, abs=0.01)
