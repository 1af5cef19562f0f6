"""The state of each miner follows from the records: who is suspended, on trial or left out, and for how long."""

import pytest

from fedgpt2.config import Data, Round, ValidatorConfig
from fedgpt2.errors import NetworkError, Reason
from fedgpt2.network.link.connected_miner import ConnectedMiner
from fedgpt2.network.link.interface import OrderResult
from fedgpt2.protocol.miner_status import MinerStatus
from fedgpt2.protocol.round_record import ForecastRecord, PlanRecord
from fedgpt2.validator.aggregation.registry import terms
from fedgpt2.validator.plan.membership import TRANSITIONS, Membership, Rules
from fedgpt2.validator.plan.roster import Known, select
from fedgpt2.validator.plan.speed import Speed
from fedgpt2.validator.plan.workload import late_after
from tests.support.records import membership_after, miner_record, round_record
from tests.validator.conftest import MINERS, answer, gone, nan, run_row

HERE, THERE = ConnectedMiner(MINERS[0], "127.0.0.1:1"), ConnectedMiner(MINERS[1], "127.0.0.1:2")
LATE = Reason.LATE.value


def add(membership, number, reasons):
    """Round `number`, in which these miners failed for these reasons, or for none."""
    statuses = {hotkey: "failed" if reason else "admitted" for hotkey, reason in reasons.items()}
    record = round_record(
        number, [miner_record(key, reason=reason, status=statuses[key]) for key, reason in reasons.items()]
    )
    membership.add(record, 1.0)
    return record


def roster(membership, miners, number, at_least):
    config = ValidatorConfig(data=Data(max_slots=32), round=Round(min_miners=at_least))
    return select(config, [miner.hotkey for miner in miners], number, Known(membership))


def active(membership, miners, number, at_least):
    """The miners that get an order."""
    slots = roster(membership, miners, number, at_least).slots
    return [miner for miner in miners if miner.hotkey in slots]


def not_relied_on(membership, miners):
    return roster(membership, miners, membership.round + 1, 1).not_relied_on


def late(issued):
    return OrderResult(issued, failure=NetworkError(Reason.LATE, "no answer by the deadline"))


def at_work(reasons, rounds, *, at_least=1):
    """Rounds of `rounds` in which the first of two miners had work, if it then does what `reasons` says, in turn."""
    membership, turns, worked = Membership(), iter(reasons), []
    for number in range(1, rounds + 1):
        working = active(membership, [HERE, THERE], number, at_least)
        add(membership, number, {miner.hotkey: next(turns, None) if miner == HERE else None for miner in working})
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
        assert active(federation.membership, federation.miners, number + 1, 1) == federation.miners
    assert bool(not_relied_on(federation.membership, federation.miners)) is unsteady


def test_a_wait_at_all_miners_changes_neither_their_standing_nor_their_speed():
    membership, speeds = Membership(Rules(deadline=10.0)), []
    for number, waited in enumerate((0.0, 64.0, 64.0), 1):
        times = {"waited": waited, "sent": waited + 1, "committed": waited + 3, "seconds": waited + 4}
        miners = [miner_record(hotkey, **times) for hotkey in MINERS[:4]]
        membership.add(round_record(number, miners), 1.0)
        speeds.append(Speed().after(miners[0]))
    assert {each.status for each in membership.members.values()} == {MinerStatus.ACTIVE}
    assert speeds[0] == speeds[1]


class Federation:
    """Rounds of `n` miners, a quarter of them hostile, as far as selection and quorum decide them."""

    def __init__(self, n, deadline=2.2):
        self.miners = [ConnectedMiner(f"miner-{i}", f"127.0.0.1:{i}") for i in range(n)]
        self.hostile, self.deadline = {miner.hotkey for miner in self.miners[: n // 4]}, deadline
        self.membership = Membership(Rules(deadline=deadline))

    def round(self, number, **behaviour):
        """Whether the round took a step, and its seconds; `behaviour`: fields of a hostile miner's record."""
        asked = {miner.hotkey for miner in active(self.membership, self.miners, number, 1)}
        unsteady = not_relied_on(self.membership, self.miners)
        records = [
            miner_record(hotkey, **({"seconds": 0.5} | (behaviour if hotkey in self.hostile else {})))
            for hotkey in sorted(asked)
        ]
        admitted = {record.hotkey for record in records if record.admitted}
        faults = sum(record.at_fault for record in records)
        by = terms("default", len(asked | unsteady), faults, len(unsteady - admitted))
        applied = len(admitted) >= by.least
        assert by.f == len(self.miners) // 4 - faults
        self.membership.add(round_record(number, records, reason=None if applied else "too_few"), 1.0)
        patience = min(self.deadline, late_after(0.5)) if self.hostile <= unsteady else self.deadline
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
    membership = Membership()
    for number in (1, 2):
        add(membership, number, {miner.hotkey: LATE if i < lapsing else None for i, miner in enumerate(miners)})
    assert len(active(membership, miners, 3, 1)) == left


def test_whoever_answers_after_an_outage_is_back_for_good():
    miners = [ConnectedMiner(f"miner-{i}", f"127.0.0.1:{i}") for i in range(17)]
    membership = Membership()
    for number in range(1, 9):
        late = miners[:8] if number < 6 else []
        add(membership, number, {miner.hotkey: LATE if miner in late else None for miner in miners[:16]})
    assert active(membership, miners[:15], 9, 1) == miners[:15]  # one of them left
    assert active(membership, miners, 9, 1) == miners  # or one came


def test_a_resumed_run_remembers():
    membership = Membership()
    rows = []
    for number in (1, 2):
        rows.append(add(membership, number, {HERE.hotkey: LATE, THERE.hotkey: None}))
    again = membership_after(rows)
    assert again == membership
    assert active(again, [HERE, THERE], 3, 1) == [THERE]


def test_a_resumed_run_remembers_who_stayed_away_for_long():
    membership, rows = Membership(), []
    for number in range(1, 40):
        reasons = {THERE.hotkey: None} if 2 < number < 39 else {HERE.hotkey: LATE, THERE.hotkey: None}
        rows.append(add(membership, number, reasons))
    again = membership_after(rows)
    for each in (membership, again):
        for number in range(40, 55):
            assert active(each, [HERE, THERE], number, 1) == [THERE]
            add(each, number, {THERE.hotkey: None})
        assert active(each, [HERE, THERE], 55, 1) == [HERE, THERE]


@pytest.mark.slow
@pytest.mark.parametrize("lapsing", [late, gone])
async def test_the_round_gives_a_rest_to_a_miner_that_is_silent_or_gone_and_to_nobody_else(running, config, lapsing):
    with running(config, {MINERS[0]: answer, MINERS[1]: lapsing, MINERS[2]: nan, MINERS[3]: answer}) as run:
        rows = [await run_row(run, number, 0) for number in (1, 2, 3)]
        assert active(membership_after(run.directory.ledger.records()), [THERE], 4, 0) == [THERE]
    assert [len(row["miners"]) for row in rows] == [4, 4, 3]
    assert [row["roster"][MINERS[1]] for row in rows] == ["active", "active", "suspended"]
    assert {miner["hotkey"] for miner in rows[2]["miners"]} == {MINERS[0], MINERS[2], MINERS[3]}


@pytest.mark.parametrize(
    ("received", "mirror", "left_out"), [(20 << 20, False, False), (1 << 20, False, True), (1 << 10, True, False)]
)
def test_who_receives_the_weights_over_many_rounds_is_not_left_out(received, mirror, left_out):
    membership = Membership(Rules(updates=True, mirror=mirror))
    for number in range(1, 60):
        newcomer = miner_record(HERE.hotkey, status="failed", reason="timed_out", fault="NETWORK", bytes_down=received)
        membership.add(round_record(number, [newcomer, miner_record(THERE.hotkey)]), 1.0)
        assert (active(membership, [HERE, THERE], number + 1, 1) == [THERE]) == (left_out and number > 1), number
        if left_out and number > 1:
            break
    assert HERE.hotkey in not_relied_on(membership, [HERE, THERE])  # no round waits long for it


def test_a_download_that_no_round_waits_for_brings_no_suspension_until_it_seems_endless():
    membership = Membership(Rules(updates=True, downloads_outlast=True))
    statuses = []
    for number in range(1, 131):
        newcomer = miner_record(HERE.hotkey, status="failed", reason="timed_out", fault="NETWORK", bytes_down=3000)
        membership.add(round_record(number, [newcomer, miner_record(THERE.hotkey)]), 1.0)
        statuses.append(membership.member(HERE.hotkey).status)
    assert set(statuses[:126]) == {MinerStatus.JOINING}
    assert statuses[-1] is MinerStatus.SUSPENDED


def planned(number, miners, **left_out):
    forecast = ForecastRecord(seconds=1, alone=1, left_out=left_out)
    return round_record(number, miners, plan=PlanRecord(limit="time", forecast=forecast))


def test_a_newcomer_joins_is_on_trial_and_is_relied_on_from_its_first_answer():
    membership = membership_after([planned(1, [miner_record("host")])], adapts=True)
    failed = {"status": "failed", "fault": "NETWORK"}
    orders = [failed | {"reason": "timed_out"}, *[failed | {"reason": "late", "sent": 0.1}] * 3, {"sent": 0.1}]
    statuses = [membership.member("new").status]
    for number, order in enumerate(orders, 2):
        membership.add(planned(number, [miner_record("host"), miner_record("new", **order)]), 1.0)
        statuses.append(membership.member("new").status)
    assert statuses == ["joining", "joining", "on_trial", "on_trial", "on_trial", "active"]


@pytest.mark.parametrize(
    ("order", "cause"),
    [
        ({"reason": "late", "sent": 0.1}, "device"),
        ({"reason": "late", "sent": 0.9}, "link"),
        ({"reason": "late", "sent": 0.1, "committed": 0.3}, "link"),
        ({"reason": "not_finite", "sent": 0.1}, "other"),
    ],
)
def test_the_cause_of_a_miss_is_what_took_the_time(order, cause):
    membership = membership_after([planned(1, [miner_record("host"), miner_record("new", seconds=1.0, **order)])])
    assert membership.member("new").cause == cause


@pytest.mark.slow
def test_a_miner_that_slows_the_run_is_tried_ever_more_rarely():
    membership = Membership(Rules(adapts=True))
    trials = []
    for number in range(1, 1400):
        is_tried = membership.member("slow").status is not MinerStatus.LEFT_OUT
        trials += [membership.seconds] * is_tried
        membership.add(planned(number, [miner_record("host")], slow="it is slow"), 10.0)
    assert trials == [0, 600, 3000, 12_600]
    assert "it is slow" in membership.why_left_out("slow")


def test_a_miner_that_was_left_out_is_tried_when_another_leaves():
    membership = membership_after([planned(1, [miner_record("a"), miner_record("b")], third="too many")], adapts=True)
    assert membership.member("third", {"a", "b", "third"}).status is MinerStatus.LEFT_OUT
    assert membership.member("third", {"a", "third"}).status is MinerStatus.JOINING


def test_a_vacancy_stays_until_the_planner_has_declined_to_fill_it():
    rounds = [planned(1, [miner_record("a"), miner_record("b")], third="too many")]
    rounds.append(planned(2, [miner_record("a")], third="too many"))
    membership = membership_after(rounds, adapts=True)
    assert membership.member("third", {"a", "third"}).status is MinerStatus.JOINING
    membership.close_vacancies("third", {"a", "third"})
    assert membership.member("third", {"a", "third"}).status is MinerStatus.LEFT_OUT
    assert membership.member("third", {"third"}).status is MinerStatus.JOINING


@pytest.mark.parametrize("first", TRANSITIONS)
def test_every_state_can_lead_to_every_other(first):
    reached = {first}
    for _ in TRANSITIONS:
        reached |= {after for status in reached for after in TRANSITIONS[status].values()}
    assert reached == set(TRANSITIONS)
