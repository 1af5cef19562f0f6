"""On a home uplink, newcomers get the weights before these are replaced, and a friend can return by updates."""

from dataclasses import replace

import pytest

from fedgpt2.config import Codec, MirrorStore, ValidatorConfig
from fedgpt2.config.defaults import resolve
from fedgpt2.network.link.connected_miner import ConnectedMiner
from fedgpt2.protocol.messages import MAX_UPDATES
from fedgpt2.protocol.round_record import PhaseSeconds
from fedgpt2.validator.plan.candidates import Group as Miners
from fedgpt2.validator.plan.lineup import lineup_for
from fedgpt2.validator.plan.link_speed import Link
from fedgpt2.validator.plan.roster import Known, select
from fedgpt2.validator.plan.run_sizes import run_of
from fedgpt2.validator.plan.speed import Speed
from fedgpt2.validator.plan.workload import Workload
from tests.support.records import membership_after, miner_record, round_record
from tests.validator.plan.plans import streaming_plan

UPLINK = 20e6 / 8  # bytes a second
HOST = ConnectedMiner("host", "8091", streams=True, duplex=True, loopback=True, own=True)


class Group:
    """A host, and friends that share its uplink and all have the weights."""

    def __init__(self, friends, store=""):
        codec = Codec(profile="lan")
        self.config = resolve(ValidatorConfig(tokens=6 * 10**9, codec=codec, mirror=MirrorStore(store=store)))
        self.config = replace(self.config, round=replace(self.config.round, streaming="planned"))
        self.run = run_of(self.config, 0.5)
        self.friends = tuple(f"friend {number}" for number in range(friends))
        self.miners = [HOST, *(ConnectedMiner(key, key, streams=True, duplex=True) for key in self.friends)]
        link = Link(downs=(friends / UPLINK,), ups=(1 / UPLINK,))
        speeds = dict.fromkeys(self.friends, Speed(paces=(1e-5,), link=link))
        speeds["host"] = Speed(paces=(1e-5,), link=Link(downs=(1e-10,), ups=(1e-10,)))
        self.workload = Workload(speeds=speeds, current=tuple(speeds))
        self.membership = membership_after([round_record(1, [*map(miner_record, speeds)])], downloads_outlast=True)
        choice = self.choice()
        self.usual = choice.estimate
        chosen = (self.run, choice.machines, self.usual.exchange, self.usual.period)
        plan = streaming_plan(self.config, self.workload, *chosen, number=1, seq_len=1024)
        self.plan = plan.record

    def choice(self):
        hotkeys = [each.hotkey for each in self.miners]
        roster = select(self.config, hotkeys, self.membership.round + 1, Known(self.membership, own={"host"}))
        return lineup_for(
            self.config, self.workload, self.run, Miners(self.miners, roster, self.membership), able=hotkeys
        )

    def add(self, records, seconds=1.0):
        self.workload.add(records, PhaseSeconds(), self.plan)
        self.membership.add(round_record(self.membership.round + 1, records, plan=self.plan), seconds)

    def next_round(self, failed=(), reason=None):
        """Return the estimate after a round that some friends have missed."""
        failure = {"status": "failed", "reason": reason, "fault": "NETWORK"}
        records = [miner_record(each.hotkey, **(failure if each.hotkey in failed else {})) for each in self.miners]
        self.add(records)
        return self.choice().estimate

    def sent_beside_updates(self, estimate, copies):
        """Return how often the complete weights fit into the uplink in half of the rounds for which they last."""
        update_bytes, _ = estimate.exchange.bytes(self.run.parameters)
        spare = estimate.period * UPLINK - copies * update_bytes
        return spare * (MAX_UPDATES / 2) / (2 * self.run.parameters)


@pytest.mark.parametrize(("friends", "new"), [(7, 7), (7, 3), (7, 1), (1, 1)])
def test_newcomers_have_time_for_the_weights(friends, new):
    group = Group(friends)
    estimate = group.next_round(group.friends[:new], "timed_out")
    assert group.sent_beside_updates(estimate, friends) >= new
    assert group.next_round().period == pytest.approx(group.usual.period)


def test_one_endless_download_lengthens_the_rounds_of_eight_little():
    group = Group(7)
    assert group.next_round(group.friends[:1], "timed_out").period < 1.3 * group.usual.period


def test_an_upload_to_the_mirror_has_time_before_any_link_is_measured():
    group = Group(7, store="s3://weights")
    group.workload.speeds |= dict.fromkeys(group.friends, Speed())
    assert group.sent_beside_updates(group.next_round(group.friends, "timed_out"), copies=1) >= 1


def test_the_host_keeps_the_pace_while_its_friends_can_return_by_updates():
    group = Group(7)
    group.next_round(group.friends, "unreachable")
    group.miners = [HOST]
    *waiting, alone = (group.next_round() for _ in range(MAX_UPDATES))
    assert {each.exchange for each in waiting} == {group.usual.exchange}
    assert waiting[-1].period == pytest.approx(group.usual.period, rel=0.01)
    assert alone.exchange is None


def test_nobody_is_left_out_for_a_small_share_of_the_hosts_uplink():
    group = Group(7)
    workload = group.workload
    workload.speeds |= dict.fromkeys(group.friends, Speed())
    failure = {"status": "failed", "reason": "timed_out", "seconds": 10.0, "round_trip": 0.1}
    records = [
        miner_record(hotkey, bytes_down=int(share * 10 * UPLINK), **failure)
        for hotkey, share in zip(group.friends, (0.02, 0.05, 0.1, 0.13, 0.2, 0.2, 0.3), strict=True)
    ]
    for _ in range(5):
        group.add([miner_record("host"), *records], seconds=10.0)
        assert not group.choice().outside
