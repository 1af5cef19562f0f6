"""A delay on one streaming miner's link leaves no lasting trace in the plan."""

import pytest

from fedgpt2.protocol.round_record import PhaseSeconds
from fedgpt2.validator.plan.candidates import machines_of
from fedgpt2.validator.plan.forecast import Exchange
from fedgpt2.validator.plan.speed import Speed
from fedgpt2.validator.plan.workload import Workload
from tests.support.records import miner_record
from tests.validator.plan.plans import streaming_plan
from tests.validator.plan.test_slow_machines import CONFIG, FULL, RUN

HOTKEYS = ("a", "b", "c", "delayed")


def rounds(*, order_delay=0.0, answer_delay=0.0):
    """Yield the records of equal miners in rounds of 1 s. In round 3, a message of the last miner is delayed."""
    workload = Workload(speeds=dict.fromkeys(HOTKEYS, Speed(paces=(1 / FULL,) * 3, most=FULL)))
    began = dict.fromkeys(HOTKEYS, 0.0)  # their present orders, in seconds since the round's beginning
    for number in range(1, 13):
        more = {"number": number, "seq_len": 10}
        plan = streaming_plan(CONFIG, workload, RUN, machines_of(workload, HOTKEYS), Exchange(6, 2, 4), 1.0, **more)
        records = []
        for hotkey in HOTKEYS:
            is_delayed = hotkey == "delayed" and number == 3
            tokens = 10 * plan.windows[hotkey]
            sent = 0.01 + is_delayed * order_delay
            began[hotkey] = max(sent, began[hotkey] + tokens / FULL)
            heard = began[hotkey] + is_delayed * answer_delay
            times = {"sent": sent, "committed": heard, "seconds": heard, "claimed_seconds": tokens / FULL}
            records.append(miner_record(hotkey, tokens=tokens, **times))
        length = max(each.seconds for each in records)
        began = {hotkey: second - length for hotkey, second in began.items()}
        workload.add(records, PhaseSeconds(), plan.record)
        yield records


def test_a_miner_that_has_fallen_behind_catches_up():
    behind = [records[-1].seconds - records[0].seconds for records in rounds(order_delay=1.9)]
    assert behind[3] > 0.8
    assert 0.0 <= behind[-1] < 0.3


def test_an_answer_that_was_held_up_does_not_make_the_next_one_seem_fast():
    tokens = [records[-1].tokens for records in rounds(answer_delay=0.8)]
    assert max(tokens) == pytest.approx(FULL, rel=0.05)
