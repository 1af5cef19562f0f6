"""Miners that cannot stream are set aside by the verified work of both sides, and not by their keys."""

import pytest

from fedgpt2.network.link.connected_miner import ConnectedMiner
from fedgpt2.validator.plan.cannot_stream import TRIED, may_wait, reasons_to_wait
from fedgpt2.validator.plan.membership import Member, Membership
from fedgpt2.validator.plan.rotation import Stay


def decision(able, weak, *, answers=TRIED, is_streaming=False, min_miners=1, local=()):
    """`able`, `weak`: the verified tokens of each miner; `local`: the names of the operator's own."""
    work = {f"able{i}": tokens for i, tokens in enumerate(able)} | {f"weak{i}": tokens for i, tokens in enumerate(weak)}
    miners = [
        ConnectedMiner(
            key, key, streams=True, writes_log=key.startswith("able"), loopback=key in local, own=key in local
        )
        for key in work
    ]
    members = {key: Member(stay=Stay(admitted=answers)) for key in work}
    membership = Membership(members=members, is_streaming=is_streaming)
    return may_wait(miners, reasons_to_wait(miners, audited=True), membership, work, min_miners=min_miners)


@pytest.mark.parametrize(
    ("able", "weak", "waits"),
    [
        ([100, 100], [0] * 50, True),
        ([100, 100], [4] * 50, True),
        ([100, 100], [201], False),
        ([100], [0] * 50, True),
        ([100], [50, 50], True),
        ([1000], [1, 1, 1], False),
        ([1000, 0, 0], [1, 1, 1], False),
        ([0, 0, 0], [0], False),
        ([], [0], False),
    ],
)
def test_verified_work_decides_but_gives_no_single_stranger_the_run(able, weak, waits):
    assert decision(able, weak) is waits


def test_streaming_begins_only_after_a_probation_but_newcomers_do_not_end_it():
    assert not decision([100, 100], [0], answers=TRIED - 1)
    assert decision([100, 100], [0], answers=1, is_streaming=True)


def test_the_others_must_be_enough_for_a_round():
    assert not decision([100, 100], [0], min_miners=3)


def test_a_host_never_waits_and_does_not_stream_alone():
    assert not decision([100, 100], [1], local={"weak0"})
    assert not decision([100], [1], local={"able0"})
    assert decision([100, 0], [1, 1, 1], local={"able0"})


def test_a_log_is_needed_only_with_audits_and_each_reason_names_its_remedy():
    miners = [ConnectedMiner("old", "a", writes_log=True), ConnectedMiner("unlogged", "b", streams=True)]
    assert reasons_to_wait(miners, audited=False).keys() == {"old"}
    reasons = reasons_to_wait(miners, audited=True)
    assert "update" in reasons["old"]
    assert "--gradient.log on" in reasons["unlogged"]
