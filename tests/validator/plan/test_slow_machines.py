"""A streaming miner that is slow or away gets less work and no suspension, and soon has its share again."""

import pytest

from fedgpt2.config import Model, ValidatorConfig
from fedgpt2.config.defaults import resolve
from fedgpt2.protocol.round_record import PhaseSeconds
from fedgpt2.validator.plan.candidates import machines_of
from fedgpt2.validator.plan.forecast import Exchange, Run
from fedgpt2.validator.plan.membership import Membership, Rules
from fedgpt2.validator.plan.speed import Speed
from fedgpt2.validator.plan.workload import Workload
from tests.support.records import miner_record, round_record
from tests.validator.plan.plans import streaming_plan

CONFIG = resolve(ValidatorConfig(model=Model("tiny")))
RUN = Run(10**6, 10**9, batch=2000, pause=0.0, weights_bytes=1, gradient_bytes=1)
FULL = 1000  # tokens a second, and of an order: the period is 1 s


class Group:
    """The planner, a steady host and a friend."""

    def __init__(self):
        self.workload = Workload(speeds=dict.fromkeys(["host", "friend"], Speed(paces=(1 / FULL,) * 3, most=FULL)))
        self.membership = Membership(Rules(deadline=600.0))
        self.number = 0
        for _ in range(3):
            self.round()

    def round(self, speed=1.0, failure=None):
        """Return the friend's admitted tokens, if it has this share of its speed."""
        self.number += 1
        machines = machines_of(self.workload, ["host", "friend"])
        more = {"number": self.number, "seq_len": 10}
        plan = streaming_plan(CONFIG, self.workload, RUN, machines, Exchange(4, 2, 4), 1.0, **more)
        host = self.answer("host", 10 * plan.windows["host"], 1.0, None)
        friend = self.answer("friend", 10 * plan.windows["friend"], speed, failure)
        self.workload.add([host, friend], PhaseSeconds(), plan.record)
        self.membership.add(round_record(self.number, [host, friend], plan=plan.record), 1.0)
        return friend.tokens if friend.admitted else 0

    def answer(self, hotkey, tokens, speed, failure):
        computing = 0.02 + tokens / FULL / speed
        lead = self.workload.leads.get(hotkey)
        seconds = max(0.001, computing - (lead.seconds if lead else 0.0))
        times = {"tokens": tokens, "sent": 0.001, "seconds": min(seconds, 2.0)}
        if failure or seconds > 2.0:
            return miner_record(hotkey, status="failed", reason=failure or "late", fault="NETWORK", **times)
        return miner_record(hotkey, committed=seconds, claimed_seconds=computing, **times)

    @property
    def suspended_until(self):
        return self.membership.members["friend"].suspended_until


def test_a_tenth_of_the_speed_gets_a_tenth_of_the_work_until_it_is_over():
    group = Group()
    slow = [group.round(speed=0.1) for _ in range(10)]
    assert all(slow[1:])
    assert slow[-1] == pytest.approx(FULL / 10, rel=0.15)
    assert [group.round() for _ in range(4)][1:] == pytest.approx([FULL] * 3, rel=0.1)
    assert not group.suspended_until


@pytest.mark.parametrize("failures", [["unreachable"], ["late", "unreachable"]], ids=["killed", "asleep"])
def test_a_machine_that_returns_has_its_share_in_the_second_round(failures):
    group = Group()
    for _ in range(3):
        for failure in failures:
            group.round(failure=failure)
        assert [group.round() for _ in range(2)][-1] == pytest.approx(FULL, rel=0.1)
    assert not group.suspended_until


@pytest.mark.parametrize("failure", ["late", "timed_out", "bad_message"])
def test_many_misses_in_a_row_bring_no_suspension(failure):
    group = Group()
    for _ in range(20):
        group.round(failure=failure)
    assert not group.suspended_until
    assert [group.round() for _ in range(3)][-1] == pytest.approx(FULL, rel=0.1)


def test_a_machine_that_never_answers_is_suspended_but_not_for_long():
    group = Group()
    for _ in range(140):
        group.round(failure="late")
    assert group.suspended_until == group.number + 3
