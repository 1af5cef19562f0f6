"""Simulated miners with a stated speed and link get the planner's choices."""

import pytest

from fedgpt2.errors import UsageError
from fedgpt2.reporting.observe.observer import Observer
from fedgpt2.setting_fields import auto
from fedgpt2.tools.simulate.program import simulate

MUON = {"name": "muon", "batch": 512}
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


@pytest.mark.slow
def test_slow_links_train_a_number_of_rounds_by_gradients(quick):
    told = run(quick(rounds=4, emulate=LINK, data={"windows": auto(2), "max_pages": 0}, optimizer=MUON))
    assert not any(record.plan.streaming for record in told.records)
    assert all(record.applied for record in told.records)


def test_a_link_without_a_speed_is_refused(quick):
    with pytest.raises(UsageError, match=r"--emulate\.speed"):
        simulate(quick(emulate={"up": 20.0}))
