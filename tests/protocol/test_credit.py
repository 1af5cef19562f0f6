"""What a record says about a miner's work."""

import pytest
from msgspec.structs import replace

from fedgpt2.protocol.miner_status import MinerStatus
from fedgpt2.protocol.pay import Period
from fedgpt2.protocol.round_record import Trace, Work
from tests.support.records import miner_record

WORK = Work(tokens=2048, verified=0.98, low=0.9, high=1.0, paid=1.0)


def test_the_total_leads_where_it_was_counted():
    old = replace(miner_record("a"), work=WORK, pay=0.25)
    new = replace(old, work=replace(WORK, total=9000))
    assert (old.verified_tokens, new.verified_tokens) == (None, 9000)
    assert old.pay_sentence.startswith("98% of 2,048 recent tokens")
    assert new.pay_sentence.startswith("9,000 tokens verified")


def test_a_trace_must_be_finite():
    with pytest.raises(ValueError, match="NaN"):
        Trace(hotkey="a", layer=0, spans=1, span=1, share=float("nan"), trials=1.0, sigmas=1.0)


def test_each_status_has_a_meaning_of_its_own():
    assert len({status.meaning for status in MinerStatus}) == len(MinerStatus)


def test_a_status_is_shown_without_underscores():
    assert [status.words for status in MinerStatus] == [" ".join(status.split("_")) for status in MinerStatus]


def test_a_period_names_the_miners_that_its_payout_holds_back_or_leaves_that_to_the_accounts():
    assert [Period(held_back=("a",)).holds_back(miner) for miner in "ab"] == [True, False]
    assert Period().holds_back("a") is None
