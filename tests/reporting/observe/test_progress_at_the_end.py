"""The speed on the last screen of a run that has streamed."""

from fedgpt2.protocol.round_record import PhaseSeconds, PlanRecord, StreamRecord
from fedgpt2.reporting.observe.progress import Progress
from tests.support.records import miner_record, round_record


def test_a_short_closing_round_does_not_set_the_speed_alone():
    closing = StreamRecord(fragment=0, fragments=1, answer_bits=4, update_bits=4, steps=1, momentum=0.5, seconds=10.0)
    progress = Progress()
    miners = [miner_record("a", tokens=1000)]
    for number in range(1, 5):
        progress.add(round_record(number, miners, tokens=1000, seconds=PhaseSeconds(total=10.0)))
    usual = progress.speed
    plan = PlanRecord(limit="growth", streaming=closing)
    progress.add(round_record(5, miners, tokens=1000, seconds=PhaseSeconds(total=0.1), plan=plan))
    assert usual < progress.speed < 1.5 * usual
