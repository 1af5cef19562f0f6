"""What a record says about periods and exact checks has a fixed form, and is checked when it is read."""

import json

import msgspec
import pytest

from fedgpt2.config import ValidatorConfig
from fedgpt2.config.defaults import resolve
from fedgpt2.protocol.messages import BlobRef
from fedgpt2.protocol.pay import Draw, Opening, Period
from fedgpt2.protocol.round_record import Evidence

STATE = BlobRef(digest="5e" * 32, length=260, codec="fragment0of1x4")
PLAIN = Evidence(rule=resolve(ValidatorConfig()).ranking)
NEW = {
    "period": Period(number=2, paid_from=0, paid_until=1),
    "weak": ("c",),
    "draws": (Draw("a", 1, STATE.digest),),
    "openings": (Opening("a", 7, "uploaded", STATE, 0.9991), Opening("b", 3, "missing"), Opening("d", 8, "cancelled")),
}


def test_the_golden_evidence(golden):
    text = msgspec.json.encode(msgspec.structs.replace(PLAIN, **NEW))
    read = msgspec.json.decode(text, type=Evidence)
    assert {name: getattr(read, name) for name in NEW} == NEW
    golden("exact_checks.json", {name: json.loads(text)[name] for name in NEW})


def test_a_run_without_periods_records_none_of_it():
    assert not NEW.keys() & json.loads(msgspec.json.encode(PLAIN)).keys()


@pytest.mark.parametrize(
    ("kind", "fields"),
    [
        (Period, {"number": -1}),
        (Period, {"paid_until": 2**53}),
        (Draw, {"hotkey": "a", "step": -1, "state": STATE.digest}),
        (Draw, {"hotkey": "a", "step": 0, "state": "../state"}),
        (Draw, {"hotkey": "a", "step": 0}),
        (Opening, {"hotkey": "a", "round": 1, "outcome": "passed"}),
        (Opening, {"hotkey": "a", "round": -1, "outcome": "missing"}),
        (Opening, {"hotkey": "a", "round": 1, "outcome": "uploaded", "cosine": 1.01}),
        (Opening, {"hotkey": "a", "round": 1, "outcome": "uploaded", "state": STATE.digest}),
    ],
)
def test_values_out_of_bounds_are_refused(kind, fields):
    with pytest.raises(msgspec.ValidationError):
        msgspec.json.decode(json.dumps(fields), type=kind)
