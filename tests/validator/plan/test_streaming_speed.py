"""The speed of a streaming miner, which has begun its order before it arrives."""

import pytest

from fedgpt2.protocol.round_record import MinerRecord
from fedgpt2.validator.plan.speed import Lead, Speed

TOKENS = 1000
SLOW = Speed(paces=(0.01,) * 3)


def after(*, committed, claimed):
    times = {"sent": 1.0, "committed": committed, "seconds": committed + 1, "claimed_seconds": claimed}
    miner = MinerRecord(hotkey="a", axon="a", slot=0, work_id="w", status="admitted", tokens=TOKENS, **times)
    return SLOW.after_streaming(miner, Lead(TOKENS, 9.0)).pace * TOKENS


def test_a_miner_that_was_idle_is_believed_at_once_but_only_so_far():
    assert after(committed=1.0, claimed=4.0) == pytest.approx(4.0)
    assert after(committed=1.0, claimed=1e-9) == pytest.approx(2.5)


def test_the_claim_of_a_miner_that_was_waited_for_does_not_count():
    assert after(committed=31.0, claimed=1.0) == pytest.approx(40.0)


def test_one_answer_that_is_a_little_off_changes_nothing():
    assert after(committed=1.0, claimed=8.0) == after(committed=5.0, claimed=14.0) == pytest.approx(10.0)
