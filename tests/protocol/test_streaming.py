"""What orders and records say about streaming local steps."""

from types import SimpleNamespace

import msgspec
import pytest

from fedgpt2.errors import ProtocolError
from fedgpt2.protocol.round_record import ForecastRecord, PlanRecord, StreamRecord
from fedgpt2.protocol.streaming import Fragment, stream_request
from tests.support.records import round_record

REQUEST = {
    "steps": 5,
    "next_steps": 6,
    "lr": 0.01,
    "optimizer": "muon",
    "momentum": 0.9,
    "beta2": 0.99,
    "weight_decay": 0.0,
}
STREAM = {"fragment": 1, "fragments": 6, "answer_bits": 2, "update_bits": 4, "steps": 1, "momentum": 0.5, "seconds": 1}


def test_a_request_is_read_with_entries_of_later_versions():
    assert stream_request(SimpleNamespace(ext={"stream": REQUEST | {"later": 1}})).next_steps == 6


@pytest.mark.parametrize("wrong", [{"steps": 0}, {"optimizer": "os:system"}, {"momentum": 1}, {"lr": -1}, {"lr": "1"}])
def test_a_malformed_request_is_refused(wrong):
    with pytest.raises(ProtocolError, match=r"ext\.stream"):
        stream_request(SimpleNamespace(ext={"stream": REQUEST | wrong}))


def test_a_record_names_the_codecs_of_its_round():
    stream = msgspec.convert(STREAM, StreamRecord)
    assert (stream.answers.name, stream.update.name) == ("fragment1of6x2", "fragment1of6x4")
    assert Fragment.named(stream.update.name) == stream.update


@pytest.mark.parametrize("wrong", [{"fragment": 6}, {"fragment": -1}, {"update_bits": 3}, {"momentum": 1.0}])
def test_a_record_of_an_impossible_round_is_refused(wrong):
    with pytest.raises(msgspec.ValidationError):
        msgspec.convert(STREAM | wrong, StreamRecord)


def test_a_plan_says_who_is_left_out():
    assert PlanRecord(limit="time").left_out == {}
    forecast = ForecastRecord(seconds=1.0, alone=2.0, left_out={"a": "slow"})
    assert PlanRecord(limit="time", forecast=forecast).left_out == {"a": "slow"}


def test_the_rate_to_show_is_the_miners_times_the_share_that_the_gate_allowed():
    plan = PlanRecord(limit="time", streaming=msgspec.convert(STREAM | {"lr": 0.04}, StreamRecord))
    assert round_record(1, plan=plan, lr=0.5).learning_rate == 0.02
    assert round_record(1, lr=0.5).learning_rate == 0.5


def test_the_outer_rate_follows_from_the_momentum():
    assert msgspec.convert(STREAM | {"momentum": 0.6}, StreamRecord).outer_rate == pytest.approx(0.85)


def test_the_whole_model_is_copied_in_parts_and_a_fragment_at_once():
    whole, one = Fragment(0, 1, 4), Fragment(2, 6, 4)
    assert one.parts == [one]
    assert one in whole.parts
    assert sum(part.data_bytes(1000) for part in whole.parts) == whole.data_bytes(1000)


@pytest.mark.parametrize(("fragments", "limit", "stops"), [(6, "time", False), (1, "time", True), (1, "end", False)])
def test_a_closing_round_stops_streaming_unless_it_ends_the_run(fragments, limit, stops):
    stream = msgspec.convert(STREAM | {"fragment": 0, "fragments": fragments}, StreamRecord)
    assert PlanRecord(limit=limit, streaming=stream).stops_streaming == stops
    assert stream.usual_fragments == 6
