"""Without a host, a round is sized for a slow miner too, unless that miner has stopped answering."""

import pytest

from fedgpt2.config import Round, ValidatorConfig
from fedgpt2.config.defaults import resolve
from fedgpt2.network.link.connected_miner import ConnectedMiner
from fedgpt2.validator.plan.candidates import Group
from fedgpt2.validator.plan.lineup import lineup_for
from fedgpt2.validator.plan.membership import Member, Membership
from fedgpt2.validator.plan.roster import Known, select
from fedgpt2.validator.plan.rotation import Stay
from fedgpt2.validator.plan.run_sizes import run_of
from fedgpt2.validator.plan.speed import Speed
from fedgpt2.validator.plan.workload import Workload

CONFIG = resolve(ValidatorConfig(tokens=10**10, round=Round(streaming="on")))


def miner(answers=5, missed=0):
    return Member(weights_of=9, missed=missed, stay=Stay(last=9, admitted=answers))


def outside(fast=1, **slow):
    """Return the `slow` miners, of which each needs 100 s for a sequence, for which the round is not sized."""
    members = {f"fast{number}": miner() for number in range(fast)} | slow
    membership = Membership(members=members, round=9)
    workload = Workload(speeds={hotkey: Speed(paces=(0.1 if hotkey in slow else 1e-5,)) for hotkey in members})
    miners = [ConnectedMiner(hotkey, hotkey, streams=True) for hotkey in members]
    group = Group(miners, select(CONFIG, [*members], 10, Known(membership)), membership)
    return set(lineup_for(CONFIG, workload, run_of(CONFIG, 0.5), group, able=members).outside)


def test_a_miner_that_has_stopped_answering_does_not_lengthen_the_rounds_of_the_only_other():
    assert outside(slow=miner(missed=2)) == {"slow"}


@pytest.mark.parametrize("slow", [miner(), miner(missed=1), miner(answers=0, missed=2)], ids=["slow", "late", "new"])
def test_a_quick_stranger_does_not_get_the_run_to_itself(slow):
    assert not outside(slow=slow)


def test_a_miner_that_has_stopped_does_not_take_along_one_that_answers():
    assert len(outside(stopped=miner(missed=2), slow=miner())) <= 1


def test_miners_that_have_stopped_stay_if_hostile_ones_could_be_half_of_the_rest():
    assert len(outside(fast=2, first=miner(missed=2), second=miner(missed=2))) <= 1
