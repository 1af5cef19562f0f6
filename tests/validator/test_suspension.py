"""Who took orders and let the deadline pass, or whose link did, sits out; everybody else does not."""

import pytest

from fedgpt2.aggregation.registry import terms
from fedgpt2.config import Data, Round, ValidatorConfig
from fedgpt2.errors import NetworkError, Reason
from fedgpt2.link.base import ConnectedMiner, OrderResult
from fedgpt2.plan.workload import Speed
from fedgpt2.validator.miners.roster import Known, select
from fedgpt2.validator.miners.suspension import Suspensions, latest
from tests.records import miner_record, round_record

from .conftest import MINERS, answer, gone, nan, run_row

HERE, THERE = ConnectedMiner(MINERS[0], "127.0.0.1:1"), ConnectedMiner(MINERS[1], "127.0.0.1:2")
LATE = Reason.LATE.value


def add(suspensions, number, reasons):
    """Round `number`, in which these miners failed for these reasons, or for none."""
    statuses = {hotkey: "failed" if reason else "admitted" for hotkey, reason in reasons.items()}
    record = round_record(
        number, [miner_record(key, reason=reason, status=statuses[key]) for key, reason in reasons.items()]
    )
    suspensions.add(record.round, record.reason, record.miners)
    return record


def roster(suspensions, miners, number, at_least):
    config = ValidatorConfig(data=Data(max_slots=32), round=Round(min_miners=at_least))
    return select(config, [miner.hotkey for miner in miners], number, Known(suspensions.histories))


def active(suspensions, miners, number, at_least):
    """The miners that get an order."""
    slots = roster(suspensions, miners, number, at_least).slots
    return [miner for miner in miners if miner.hotkey in slots]


def not_relied_on(suspensions, miners):
    return roster(suspensions, miners, 10**6, 1).not_relied_on


def late(issued):
    return OrderResult(issued, failure=NetworkError(Reason.LATE, "no answer by the deadline"))


def at_work(reasons, rounds, *, at_least=1):
    """Rounds of `rounds` in which the first of two miners had work, if it then does what `reasons` says, in turn."""
    suspensions, turns, worked = Suspensions(), iter(reasons), []
    for number in range(1, rounds + 1):
        working = active(suspensions, [HERE, THERE], number, at_least)
        add(suspensions, number, {miner.hotkey: next(turns, None) if miner == HERE else None for miner in working})
        worked += [number] if HERE in working else []
    return worked


@pytest.mark.parametrize("reason", [LATE, "timed_out", "cut_off", "unreachable", "compute_failed", "wrong_state"])
def test_one_lapse_is_free_and_further_ones_cost_more_and_more(reason):
    assert at_work([reason] * 6, 100)[:7] == [1, 2, 6, 22, 54, 86]


def test_whoever_fails_twice_in_six_rounds_is_left_out_whatever_it_does_between():
    assert at_work([LATE, None, None, None, None, None, LATE, None], 8) == list(range(1, 9))
    assert at_work([LATE, None, None, None, None, LATE, None], 10) == [1, 2, 3, 4, 5, 6, 10]


@pytest.mark.parametrize("reason", [None, "busy", "cancelled"])
def test_nothing_else_makes_anybody_sit_out(reason):
    assert at_work([reason] * 9, 9) == list(range(1, 10))


@pytest.mark.parametrize(
    ("behaviour", "unsteady"),
    [
        ({"waited": 0.9, "seconds": 1.4}, False),
        ({"waited": 30.0, "seconds": 30.5}, True),
        ({"waited": 30.0, "seconds": 30.0, "status": "failed", "reason": "busy"}, True),
    ],
)
def test_waiting_for_a_turn_never_suspends_but_rounds_stop_waiting_for_one_miner(behaviour, unsteady):
    federation = Federation(4)
    for number in range(1, 9):
        federation.round(number, **behaviour)
        assert active(federation.suspensions, federation.miners, number + 1, 1) == federation.miners
    assert bool(not_relied_on(federation.suspensions, federation.miners)) is unsteady


def test_a_wait_at_all_miners_changes_neither_their_standing_nor_their_speed():
    suspensions, speeds = Suspensions(deadline=10.0), []
    for number, waited in enumerate((0.0, 64.0, 64.0), 1):
        times = {"waited": waited, "sent": waited + 1, "committed": waited + 3, "seconds": waited + 4}
        miners = [miner_record(hotkey, **times) for hotkey in MINERS[:4]]
        suspensions.add(number, None, miners)
        speeds.append(Speed().after(miners[0]))
    assert not any(history.unsteady or history.until for history in suspensions.histories.values())
    assert speeds[0] == speeds[1]


class Federation:
    """Rounds of `n` miners, a quarter of them hostile, as far as selection and quorum decide them."""

    def __init__(self, n, deadline=2.2):
        self.miners = [ConnectedMiner(f"miner-{i}", f"127.0.0.1:{i}") for i in range(n)]
        self.hostile, self.deadline = {miner.hotkey for miner in self.miners[: n // 4]}, deadline
        self.suspensions = Suspensions(deadline=deadline)

    def round(self, number, **behaviour):
        """Whether the round took a step, and its seconds; `behaviour`: fields of a hostile miner's record."""
        asked = {miner.hotkey for miner in active(self.suspensions, self.miners, number, 1)}
        unsteady = not_relied_on(self.suspensions, self.miners)
        records = [
            miner_record(hotkey, **({"seconds": 0.5} | (behaviour if hotkey in self.hostile else {})))
            for hotkey in sorted(asked)
        ]
        admitted = {record.hotkey for record in records if record.admitted}
        faults = sum(record.at_fault for record in records)
        by = terms("default", len(asked | unsteady), faults, len(unsteady - admitted))
        applied = len(admitted) >= by.least
        assert by.f == len(self.miners) // 4 - faults
        self.suspensions.add(number, None if applied else "too_few", records)
        patience = min(self.deadline, latest(0.5)) if self.hostile <= unsteady else self.deadline
        return applied, min(patience, max(record.seconds for record in records)) + 0.15


@pytest.mark.parametrize("fault", ["MINER", "NETWORK"])
@pytest.mark.parametrize("n", [4, 8, 12])
def test_a_quarter_that_vetoes_every_third_round_costs_at_most_two_steps_of_forty(n, fault):
    federation, veto = Federation(n), {"reason": "timed_out", "status": "failed", "fault": fault}
    lost = [not federation.round(number, **({} if number % 3 else veto))[0] for number in range(1, 41)]
    assert sum(lost) <= 2


@pytest.mark.parametrize("deadline", [2.2, 30.0])
def test_whoever_answers_at_the_deadline_soon_costs_less_than_a_tenth_of_the_rounds(deadline):
    federation = Federation(4, deadline)
    seconds = [federation.round(number, seconds=0.95 * deadline)[1] for number in range(1, 101)]
    assert 90 * 0.65 / sum(seconds[10:]) >= 0.9


def test_where_too_few_would_be_left_all_have_work():
    assert at_work([LATE] * 9, 9, at_least=2) == list(range(1, 10))


@pytest.mark.parametrize(("present", "lapsing", "left"), [(16, 15, 16), (16, 8, 16), (16, 7, 9), (4, 2, 4), (3, 2, 1)])
def test_an_outage_does_not_hand_the_model_to_whoever_was_spared(present, lapsing, left):
    miners = [ConnectedMiner(f"miner-{i}", f"127.0.0.1:{i}") for i in range(present)]
    suspensions = Suspensions()
    for number in (1, 2):
        add(suspensions, number, {miner.hotkey: LATE if i < lapsing else None for i, miner in enumerate(miners)})
    assert len(active(suspensions, miners, 3, 1)) == left


def test_whoever_answers_after_an_outage_is_back_for_good():
    miners = [ConnectedMiner(f"miner-{i}", f"127.0.0.1:{i}") for i in range(17)]
    suspensions = Suspensions()
    for number in range(1, 9):
        late = miners[:8] if number < 6 else []
        add(suspensions, number, {miner.hotkey: LATE if miner in late else None for miner in miners[:16]})
    assert active(suspensions, miners[:15], 9, 1) == miners[:15]  # one of them left
    assert active(suspensions, miners, 9, 1) == miners  # or one came


def test_a_resumed_run_remembers():
    suspensions = Suspensions()
    rows = []
    for number in (1, 2):
        rows.append(add(suspensions, number, {HERE.hotkey: LATE, THERE.hotkey: None}))
    again = Suspensions(rows)
    for number in range(3, 9):
        assert active(again, [HERE, THERE], number, 1) == active(suspensions, [HERE, THERE], number, 1)
    assert active(again, [HERE, THERE], 3, 1) == [THERE]


def test_a_resumed_run_remembers_who_stayed_away_for_long():
    suspensions, rows = Suspensions(), []
    for number in range(1, 40):
        reasons = {THERE.hotkey: None} if 2 < number < 39 else {HERE.hotkey: LATE, THERE.hotkey: None}
        rows.append(add(suspensions, number, reasons))
    again = Suspensions(rows)
    for each in (suspensions, again):
        assert [active(each, [HERE, THERE], number, 1) for number in (54, 55)] == [[THERE], [HERE, THERE]]


@pytest.mark.parametrize("lapsing", [late, gone])
async def test_the_round_gives_a_rest_to_a_miner_that_is_silent_or_gone_and_to_nobody_else(running, config, lapsing):
    with running(config, {MINERS[0]: answer, MINERS[1]: lapsing, MINERS[2]: nan, MINERS[3]: answer}) as run:
        rows = [await run_row(run, number, 0) for number in (1, 2, 3)]
        assert active(Suspensions(run.directory.ledger.records()), [THERE], 4, 0) == [THERE]
    assert [len(row["miners"]) for row in rows] == [4, 4, 3]
    assert [row["roster"][MINERS[1]] for row in rows] == ["active", "active", "suspended"]
    assert {miner["hotkey"] for miner in rows[2]["miners"]} == {MINERS[0], MINERS[2], MINERS[3]}


@pytest.mark.parametrize(
    ("received", "mirror", "left_out"), [(20 << 20, False, False), (1 << 20, False, True), (1 << 10, True, False)]
)
def test_who_receives_the_weights_over_many_rounds_is_not_left_out(received, mirror, left_out):
    suspensions = Suspensions(updates=True, mirror=mirror)
    for number in range(1, 60):
        newcomer = miner_record(HERE.hotkey, status="failed", reason="timed_out", fault="NETWORK", bytes_down=received)
        suspensions.add(number, None, [newcomer, miner_record(THERE.hotkey)])
        assert (active(suspensions, [HERE, THERE], number + 1, 1) == [THERE]) == (left_out and number > 1), number
        if left_out and number > 1:
            break
    assert HERE.hotkey in not_relied_on(suspensions, [HERE, THERE])  # no round waits long for it


@pytest.mark.parametrize(("received", "left_out"), [(550_000, False), (3_000, True)])
def test_a_newcomer_that_short_rounds_cut_off_is_left_out_only_if_it_takes_nothing(received, left_out):
    suspensions = Suspensions(updates=True, planned=True)
    for number in (1, 2, 3):
        newcomer = miner_record(HERE.hotkey, status="failed", reason="timed_out", fault="NETWORK", bytes_down=received)
        suspensions.add(number, None, [newcomer, miner_record(THERE.hotkey)])
    assert (active(suspensions, [HERE, THERE], 4, 1) == [THERE]) == left_out
