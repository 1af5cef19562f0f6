"""What is said of miners that do not deliver, and of slow links."""

import pytest

from fedgpt2.config import Aggregation, Codec, ValidatorConfig
from fedgpt2.protocol.round_record import PhaseSeconds
from fedgpt2.reporting.observe.observer import Observer
from fedgpt2.validator.notices.rounds import Watch
from tests.support.records import miner_record, round_record

CONFIG = ValidatorConfig(aggregation=Aggregation(rule="mean"))


class Listener(Observer):
    """Keeps the notices."""

    def __init__(self):
        self.lines = []

    def notice(self, line):
        self.lines.append(line)


def test_a_refusal_is_told_once_although_nobody_signed_it():
    refused = {"status": "failed", "fault": "NETWORK", "detail": "too large"}
    miners = [miner_record("a", reason="unsupported_model", **refused), miner_record("b", reason="cut_off", **refused)]
    listener = Listener()
    watch = Watch(CONFIG, listener)
    for number in (1, 2):
        watch.round_done(round_record(number, miners))
    assert listener.lines == ["axon-a: unsupported_model: too large"]


def test_the_order_of_a_miner_that_has_left_gets_no_notice_of_its_own():
    """The collector's notice is withdrawn when the miner is back; this one would stay."""
    left = miner_record("a", status="failed", fault="NETWORK", reason="cancelled", detail="the miner has left")
    listener = Listener()
    Watch(CONFIG, listener).round_done(round_record(1, [left]))
    assert listener.lines == []


@pytest.mark.parametrize(
    ("codec", "send", "notices"),
    [("none", 40.0, 1), ("none", 20.0, 0), ("int4", 40.0, 0)],
    ids=["slow", "fast", "done"],
)
def test_slow_links_are_told_once_with_the_way_out(codec, send, notices):
    listener = Listener()
    watch = Watch(ValidatorConfig(aggregation=CONFIG.aggregation, codec=Codec(update=codec)), listener)
    for number in (1, 2):
        watch.round_done(round_record(number, seconds=PhaseSeconds(total=100.0, send=send, receive=10.0)))
    assert len(listener.lines) == notices
    assert all(line.startswith("transfers took 50% of round 1; --codec.update int4") for line in listener.lines)
