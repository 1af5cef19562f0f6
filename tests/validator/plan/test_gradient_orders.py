"""The planner with miners of known speeds, on a clock of the test's own."""

from dataclasses import replace
from itertools import pairwise

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from fedgpt2.config import Aggregation, Codec, Data, Model, Optimizer, Round, ValidatorConfig
from fedgpt2.config.defaults import resolve
from fedgpt2.network.link.connected_miner import ConnectedMiner
from fedgpt2.protocol.round_record import PhaseSeconds
from fedgpt2.types import Trust
from fedgpt2.validator.aggregation.registry import rule_of
from fedgpt2.validator.audit.trace_statistics import fair_orders
from fedgpt2.validator.plan.gradient_orders import plan_round
from fedgpt2.validator.plan.workload import Workload
from tests.support.records import miner_record

SEQ_LEN, A100, AT_ONCE = 1024, 135_000, 1e12
PAUSE, TRANSFER = 0.3, 0.4  # seconds


def small(rule="default", **more):
    return full_batch(resolve(ValidatorConfig(aggregation=Aggregation(rule=rule), **more)))


def full_batch(config):
    """The settings of a run whose batch is large from the start, so that it does not hide the other limits."""
    return replace(config, optimizer=replace(config.optimizer, critical_batch=0))


def run(config, speeds, rounds, *, room=None, transfers=None, workload=None, trust=None, bounds=None):
    """Each round's plan, and the share of the round in which each miner computes."""
    names, workload = [f"miner {i}" for i in range(len(speeds))], workload or Workload()
    transfers, found = transfers or [TRANSFER] * len(speeds), []
    rooms, trusts = (dict(zip(names, each or (), strict=False)) for each in (room, trust))
    for _ in range(rounds):
        plan = plan_round(
            config,
            workload,
            names,
            SEQ_LEN,
            rooms,
            robust=rule_of(config.aggregation.rule).robust,
            trust=trusts,
            bounds=bounds,
        )
        tokens = [plan.windows[name] * SEQ_LEN for name in names]
        computing = [count / speed for count, speed in zip(tokens, speeds, strict=True)]
        rows = [
            miner_record(name, tokens=count, sent=link / 2, committed=link / 2 + spent, seconds=link + spent)
            for name, count, spent, link in zip(names, tokens, computing, transfers, strict=True)
            if count
        ]
        workload.add(rows, PhaseSeconds(step=PAUSE))
        found.append((plan, [spent / (max(row.seconds for row in rows) + PAUSE) for spent in computing]))
    return found


def windows(plan):
    return list(plan.windows.values())


def test_unequal_miners_finish_together_and_compute_nine_tenths_of_the_round():
    for plan, shares in run(small("mean"), [2000, 8000, 32000], 20)[9:]:
        assert min(shares) > 0.85
        assert (plan.record.limit, plan.record.computing) == ("time", pytest.approx(0.9, abs=0.02))
        assert windows(plan)[2] == pytest.approx(16 * windows(plan)[0], rel=0.1)


def test_a_miner_on_a_slow_link_gets_less_text():
    plan, _ = run(small("mean"), [8000] * 3, 12, transfers=[0.4, 0.4, 3.4])[-1]
    assert windows(plan)[0] - windows(plan)[2] == pytest.approx(3.0 * 8000 / SEQ_LEN, abs=1)


def test_fast_miners_get_half_a_million_tokens_a_round_and_later_a_million():
    plans = [plan for plan, _ in run(small(), [A100] * 2, 100)]
    assert [sum(windows(plan)) for plan in plans[:6]] == [16, 32, 64, 128, 256, 512]
    assert sum(windows(plans[-1])) * SEQ_LEN == 1 << 20
    assert (plans[1].record.limit, plans[-1].record.limit) == ("growth", "batch")


def test_a_miner_without_a_log_gets_an_order_that_audits_can_verify_and_delays_nobody():
    config = small(codec=Codec(gradient="int4"))
    bounds = fair_orders(config, [ConnectedMiner("miner 0", "8091", writes_log=False)])
    plan, _ = run(config, [A100] * 4, 200, bounds=bounds)[-1]
    unlogged, *others = windows(plan)
    assert unlogged * SEQ_LEN <= bounds["miner 0"] < min(others) * SEQ_LEN
    assert min(others) >= windows(run(config, [A100] * 4, 200)[-1][0])[1]


def test_the_bound_on_a_miners_share_rises_with_its_verified_history():
    histories = (0.0, 0.25, 0.5, 1.0)
    plans = [run(small(), [32000, 2000, 2000, 2000], 14, trust=[Trust(history=each)])[-1][0] for each in histories]
    shares = [windows(plan)[0] / sum(windows(plan)) for plan in plans]
    assert shares == pytest.approx([1 / 3, 1 / 2, 2 / 3, 32 / 38], abs=0.03)
    assert [plan.record.limit for plan in plans] == ["share", "share", "share", "time"]


def test_the_history_of_others_lifts_no_newcomers_bound():
    plan, _ = run(small(), [AT_ONCE, 2000, 2000, 2000], 14, trust=[Trust(), *[Trust(history=1.0)] * 3])[-1]
    assert windows(plan)[0] / sum(windows(plan)) <= 1 / 3


def test_three_of_twelve_that_answer_at_once_get_a_third_of_the_tokens():
    speeds = [AT_ONCE] * 3 + [5000] * 9
    shares = [sum(windows(plan)[:3]) / sum(windows(plan)) for plan, _ in run(small(), speeds, 30)]
    assert 0.32 < max(shares) <= 1 / 3
    plan, _ = run(small("mean"), speeds, 30)[-1]
    assert sum(windows(plan)[:3]) / sum(windows(plan)) > 0.9


def test_a_quarter_that_looks_slow_takes_no_text_from_the_others():
    _, shares = run(small(), [200] * 3 + [5000] * 9, 15)[-1]
    assert min(shares[3:]) > 0.85


def test_the_plan_says_that_fast_miners_wait_for_slow_ones():
    plan, _ = run(small(), [1000, A100], 15)[-1]
    assert (plan.record.limit, windows(plan)[1]) == ("share", 2 * windows(plan)[0])


@pytest.mark.slow
@settings(max_examples=60)
@given(
    speeds=st.lists(st.sampled_from([3.0, 200.0, 5000.0, A100, AT_ONCE]), min_size=1, max_size=17),
    room=st.lists(st.integers(0, 300), max_size=16),
    rule=st.sampled_from(["default", "mean"]),
)
def test_the_limits_hold_for_any_speeds_and_slots(speeds, room, rule):
    room = [500, *room]
    orders = [windows(plan) for plan, _ in run(small(rule), speeds, 10, room=room)]
    for before, now in pairwise(orders):
        assert all(count <= 2 * last for last, count in zip(before, now, strict=True))
    for now in orders:
        asked = sorted(filter(None, now), reverse=True)
        assert sum(now) * SEQ_LEN <= 1 << 20
        assert all(min(1, most) <= count <= most for count, most in zip(now, room, strict=False))
        assert rule == "mean" or 3 * sum(asked[: len(asked) // 4]) <= sum(asked)


def test_an_order_fits_the_deadline():
    plan, _ = run(small(round=Round(deadline=4.0)), [8000], 10)[-1]
    assert (plan.record.limit, plan.record.seconds) == ("deadline", pytest.approx(2.0 - TRANSFER, abs=0.15))


@pytest.mark.parametrize("data", [Data(), Data(windows=512)])
def test_a_slot_with_too_little_text_is_named_as_the_limit(data):
    plan, _ = run(small(data=data), [A100] * 2, 6, room=[24, 24])[-1]
    assert (windows(plan), plan.record.limit) == ([24, 24], "text")


def test_a_given_number_of_windows_is_what_every_miner_gets():
    for plan, _ in run(small(data=Data(windows=600)), [A100, A100, AT_ONCE], 3):
        assert (windows(plan), plan.record.limit) == ([600] * 3, "fixed")


def test_the_last_round_has_the_tokens_that_are_left():
    plans = [plan for plan, _ in run(small(tokens=300_000), [A100] * 2, 5)]
    assert 0 <= sum(sum(windows(plan)) for plan in plans) * SEQ_LEN - 300_000 < 2 * SEQ_LEN
    assert plans[-1].record.limit == "end"


def test_only_an_admitted_answer_lets_an_order_grow():
    workload = Workload()
    times = {"tokens": 8 * SEQ_LEN, "sent": 0.1, "committed": 0.11, "seconds": 0.2}
    workload.add(
        [miner_record("a", **times), miner_record("b", status="refused", reason="non_finite", **times)], PhaseSeconds()
    )
    assert plan_round(small("mean"), workload, ["a", "b"], SEQ_LEN, {}, robust=False).windows == {"a": 16, "b": 8}


def test_orders_shrink_after_a_round_in_which_all_were_late():
    config, workload = small(), Workload()
    plan, _ = run(config, [8000], 10, workload=workload)[-1]
    workload.shrink([("miner 0", windows(plan)[0] * SEQ_LEN)])
    assert windows(run(config, [8000], 1, workload=workload)[0][0]) == [windows(plan)[0] // 4]


def test_the_first_orders_of_many_miners_stay_within_the_batch():
    config = replace(small(model=Model("nano")), optimizer=Optimizer(batch=64 * SEQ_LEN))
    assert windows(run(config, [1000] * 16, 1)[0][0]) == [2] * 16
