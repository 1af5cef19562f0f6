"""What the planner learns from an answer that has overtaken the update."""

import pytest

from fedgpt2.protocol.round_record import MinerRecord
from fedgpt2.validator.plan.link_speed import Link
from fedgpt2.validator.plan.speed import Lead, Speed


def record(sent=10.0):
    times = {"round_trip": 1e-6, "committed": 2.0, "sent": sent, "seconds": 10.0, "bytes_up": 10**6}
    return MinerRecord(hotkey="a", axon="a", slot=0, work_id="w", status="admitted", tokens=1000, **times)


@pytest.mark.parametrize("sent", [10.0, None])
@pytest.mark.parametrize(("known", "learnt"), [(1e-6, 1e-6), (20e-6, 8e-6)])
def test_an_upload_that_ended_first_can_only_show_a_faster_link(sent, known, learnt):
    assert Link(ups=(known,)).after(record(sent)).after(record(sent)).up == pytest.approx(learnt)


@pytest.mark.parametrize("lead", [None, Lead(2000, 9.0)])
def test_an_order_that_was_begun_at_an_unknown_time_does_not_seem_to_take_none(lead):
    assert Speed(paces=(0.01,)).after_streaming(record(), lead).pace == 0.01
