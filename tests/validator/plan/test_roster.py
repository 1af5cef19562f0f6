"""Each connected miner has one status, from which its order, the quorum and its receipt follow."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fedgpt2.config import Data, ValidatorConfig
from fedgpt2.protocol.miner_status import MinerStatus
from fedgpt2.run.ledger.receipts import receipts_of
from fedgpt2.types import Trust
from fedgpt2.validator.plan.membership import TRANSITIONS, Member, Membership
from fedgpt2.validator.plan.roster import Known, select
from fedgpt2.validator.plan.rotation import Stay
from tests.support.records import miner_record, round_record

CONFIG = ValidatorConfig(data=Data(max_slots=7))
CONNECTED = ["left_out", "suspended", "joining", "on_trial", "unsteady", "distrusted", "on_probation", "active"]


def known(statuses, own=()):
    """Miners in these states, all of which have answered before."""
    paused = {"suspended_until": 9, "left_out_until": 600.0, "stay": Stay(admitted=1)}
    return Known(Membership(members={key: Member(status, **paused) for key, status in statuses.items()}), own=own)


KNOWN = known({status.value: status for status in TRANSITIONS})


def test_each_miner_gets_the_status_after_which_it_is_named():
    roster = select(ValidatorConfig(data=Data(max_slots=8)), [*CONNECTED, "no_text", "no_slot"], 1, KNOWN)
    roster = roster.with_orders(set(roster.slots) - {"no_text"}, left_out=())
    roster = roster.with_audits({"distrusted"}, {"on_probation": Trust(), "active": Trust(proven=True)})
    assert roster.statuses == {name: name for name in CONNECTED} | {"no_text": "waiting", "no_slot": "waiting"}
    assert [*roster.slots] == CONNECTED[2:]
    assert roster.not_relied_on == set(CONNECTED[:5])
    assert "suspended" in roster.leased


def test_after_a_failed_round_all_get_orders_but_are_not_relied_on():
    roster = select(CONFIG, ["left_out", "suspended", "active"], 1, KNOWN, everyone=True)
    assert [*roster.slots] == ["left_out", "suspended", "active"]
    assert roster.not_relied_on == {"left_out", "suspended"}


def test_a_miner_that_the_plan_leaves_out_still_counts():
    roster = select(CONFIG, ["active", "no_text"], 1, KNOWN).with_orders({"active"}, left_out={"no_text"})
    assert (roster.statuses["no_text"], roster.not_relied_on) == (MinerStatus.LEFT_OUT, {"no_text"})


def test_further_miners_are_on_trial_in_turn():
    config = ValidatorConfig(data=Data(max_slots=4, trial_share=0.25))
    statuses = [*select(config, [*"abcdef"], 1, Known()).statuses.values()]
    assert sorted(statuses) == ["active"] * 3 + ["on_trial"] + ["waiting"] * 2


@given(st.lists(st.sampled_from([*TRANSITIONS]), min_size=1, max_size=16), st.booleans(), st.integers(1, 16))
def test_no_round_is_sent_that_cannot_reach_its_quorum(statuses, has_host, max_orders):
    miners = {f"miner {place}": status for place, status in enumerate(statuses)}
    miners = {"host": MinerStatus.ACTIVE} | miners if has_host else miners
    roster = select(ValidatorConfig(), [*miners], 1, known(miners, own={"host"} & miners.keys()))
    roster = roster.with_orders([*roster.slots][:max_orders], left_out=())  # as for the last sequences of an epoch
    downloading = roster.having(MinerStatus.JOINING) if has_host else set()  # else a majority is worth waiting for
    able = roster.slots.keys() - downloading
    terms = roster.quorum("default").terms(admitted=len(able), strangers=len(able - {"host"}), refused=0, gone=0)
    assert len(able) >= terms.least


@given(st.lists(st.sampled_from([MinerStatus.ACTIVE, MinerStatus.SUSPENDED, MinerStatus.LEFT_OUT]), min_size=4))
def test_pauses_never_give_a_hostile_quarter_of_strangers_the_majority(statuses):
    miners = {f"miner {place}": status for place, status in enumerate(statuses)}
    roster = select(ValidatorConfig(data=Data(max_slots=len(miners))), [*miners], 1, known(miners))
    hostile = len(miners) // 4
    assert len(roster.slots) > 2 * hostile
    assert roster.quorum("default").terms(admitted=2 * hostile, strangers=2 * hostile, refused=0, gone=0).f == hostile


@pytest.mark.parametrize(("working", "is_safe"), [(0, True), (1, True), (2, False), (3, True)])
def test_a_host_of_eight_is_not_left_with_two_friends_who_could_outvote_it(working, is_safe):
    miners = dict.fromkeys(["host", *"abcdefg"], MinerStatus.ACTIVE)
    roster = select(ValidatorConfig(), [*miners], 1, known(miners, own={"host"}))
    assert roster.is_safe(["host", *"abcdefg"[:working]]) is is_safe


def test_a_receipt_names_an_unusual_status():
    roster = {"a": MinerStatus.ACTIVE, "b": MinerStatus.ON_PROBATION}
    record = round_record(1, [miner_record("a"), miner_record("b")], roster=roster)
    usual, unusual = receipts_of(record, "0" * 64, "validator", "0" * 64)
    assert (usual.detail, unusual.detail) == ("", "status: on probation")
