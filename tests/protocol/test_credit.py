"""What a record says about a miner's work."""

import pytest
from msgspec.structs import replace

from fedgpt2.protocol.miner_status import MinerStatus
from fedgpt2.protocol.round_record import Trace, Work
from tests.support.records import miner_record

RELEASED = Work(tokens=2048, verified=0.98, low=0.9, high=1.0, paid=1.0)


def test_the_total_leads_where_it_was_counted():
    old = replace(miner_record("a"), work=RELEASED, pay=0.25)
    new = replace(old, work=replace(RELEASED, total=9000))
    assert (old.verified_tokens, new.verified_tokens) == (None, 9000)
    assert old.pay_sentence.startswith("2,048 tokens assigned")
    assert new.pay_sentence.startswith("9,000 tokens verified")


def test_a_trace_must_be_finite():
    with pytest.raises(ValueError, match="NaN"):
        Trace(hotkey="a", layer=0, spans=1, span=1, share=float("nan"), trials=1.0, sigmas=1.0)


def test_each_status_has_a_meaning_of_its_own():
    assert len({status.meaning for status in MinerStatus}) == len(MinerStatus)
