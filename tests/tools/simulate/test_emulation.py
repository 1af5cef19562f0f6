"""Simulated miners with a stated speed and link get the planner's choices."""

import pytest

from fedgpt2.errors import UsageError
from fedgpt2.reporting.observe.observer import Observer
from fedgpt2.settings import auto
from fedgpt2.tools.simulate.program import simulate

MUON = {"name": "muon", "batch": 512}
PLANNED = {"gradient": "planned", "update": "planned"}
LINK = {"speed": 200.0, "down": 2.0, "up": 0.5, "delay": 10.0, "pause": 0.1}


class Told(Observer):
    def __init__(self):
        self.records, self.notices = [], []

    def round_done(self, record):
        self.records.append(record)

    def notice(self, line):
        self.notices.append(line)


def run(config):
    told = Told()
    simulate(config, told)
    return told


@pytest.fixture
def quick(small):
    return lambda **changes: small(miners=2, ranking={"rule": "off"}, run={"eval_every": 9}, **changes)


@pytest.mark.slow(ci=False)
@pytest.mark.gpt2_vocabulary
def test_the_planner_chooses_codecs_and_keeps_the_miners_busy(quick):
    larger = {name: 100 * LINK[name] for name in ("speed", "down", "up")} | {"scale": 100.0}  # beside its messages
    data = {"windows": auto(2), "max_pages": 0}
    told = run(quick(rounds=5, emulate=LINK | larger, data=data, optimizer=MUON, codec=PLANNED))
    first, *_, last = (record.plan.transfers for record in told.records)
    assert {first.update, *first.gradients.values()} == {"int4"}
    assert last.update.startswith("signs")
    assert all(name.startswith("sparse") for name in last.gradients.values())
    assert (last.down, last.up) == pytest.approx((2.0, 0.5), rel=0.02)
    assert any(f"updates in {last.update}" in line for line in told.notices)
    miners = told.records[-1].miners
    assert sum(each.tokens for each in miners) / 2 / LINK["speed"] > 0.9 * (max(each.seconds for each in miners) + 0.1)


@pytest.mark.slow
def test_slow_links_get_no_sparse_codecs_and_compute_nothing_ahead_by_default(quick):
    told = run(quick(rounds=4, emulate=LINK, data={"windows": auto(2), "max_pages": 0}, optimizer=MUON))
    assert not any(record.plan.transfers for record in told.records)
    assert all(record.applied for record in told.records)


@pytest.mark.slow
def test_a_given_share_is_computed_with_the_weights_of_the_round_before(quick):
    fresh, late = (run(quick(codec={"profile": "lan"}, round={"ahead": share})).records for share in (0.0, 0.5))
    assert [*late[0].plan.transfers.ahead.values()] == [16, 16]
    assert fresh[0].model == late[0].model
    assert fresh[1].model != late[1].model


@pytest.mark.parametrize(
    ("changes", "advice"),
    [
        ({"emulate": {"up": 20.0}}, "--emulate.speed"),
        ({"codec": {"gradient": "planned"}}, "--emulate.speed"),
        ({"round": {"ahead": 0.5}}, "--codec.profile lan"),
        ({"round": {"ahead": 0.5}, "codec": {"profile": "wan"}}, "--optimizer.local_steps"),
    ],
)
def test_settings_that_would_have_no_effect_are_refused(quick, changes, advice):
    with pytest.raises(UsageError, match=advice):
        simulate(quick(**changes))
