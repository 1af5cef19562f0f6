"""A follower rebuilds from the history the same deck that its leader has."""

from msgspec import UNSET

from fedgpt2.protocol.deal import Deal, Deck, Range
from fedgpt2.protocol.round_record import PlanRecord, StreamRecord
from fedgpt2.protocol.streaming import STREAMING
from fedgpt2.validator.followers.versions import DEALS, shared_record
from fedgpt2.validator.plan.workload import Workload
from tests.support.records import miner_record, round_record

STREAM = StreamRecord(fragment=0, fragments=6, answer_bits=4, update_bits=4, steps=1, momentum=0.5, seconds=1.0)
RECORD = round_record(
    1,
    [miner_record("a"), miner_record("late", slot=1, status="failed", reason="timed_out", fault="NETWORK")],
    plan=PlanRecord(limit="time", streaming=STREAM),
    deal=Deal({0: (Range(0, 0, 4),), 1: (Range(0, 4, 8),)}, Deck()),
)


def deck_after(record):
    workload = Workload()
    workload.add_round(record)
    return workload.deck


def test_a_late_streaming_miner_keeps_its_sequences_in_the_history():
    deck = deck_after(shared_record(RECORD, [STREAMING, DEALS]))
    assert deck.held == {1: RECORD.deal.orders[1]}
    assert deck == deck_after(RECORD)


def test_a_follower_without_deals_gets_no_field_that_it_would_refuse():
    shared = shared_record(RECORD, [STREAMING])
    assert (shared.plan.streaming, shared.deal) == (UNSET, UNSET)
