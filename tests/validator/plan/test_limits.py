"""`fedgpt2 plan` knows miners on the validator's machine, the slots, and the time of the audits."""

import pytest

import fedgpt2
from fedgpt2.errors import UsageError

pytestmark = pytest.mark.slow

FAST = {"validator": {"down": 0, "up": 0}, "down": ["10000"], "up": ["10000"]}


def test_local_miners_need_no_link():
    slow = {"speeds": ["135000"] * 3, "down": ["0.01"], "up": ["0.01"]}
    assert fedgpt2.forecast(**slow, local=2).left_out.keys() == {3}
    assert fedgpt2.forecast(**slow, local=3).hours == fedgpt2.forecast(speeds=slow["speeds"], local=3).hours


def test_local_miners_wait_for_the_validator_in_each_round():
    quick, slow = (fedgpt2.forecast(speeds=["135000"] * 3, local=3, validator={"pause": each}) for each in (0.1, 0.6))
    assert slow.round_seconds == pytest.approx(quick.round_seconds + 0.5)
    assert slow.hours > quick.hours


@pytest.mark.parametrize("streaming", ["planned", "off"])
@pytest.mark.parametrize("local", [1, 3])
def test_a_machine_that_gets_no_orders_changes_nothing(local, streaming):
    usual = {"local": local, "down": ["0.1"], "up": ["0.1"], "round": {"streaming": streaming}}
    alone = fedgpt2.forecast(speeds=["135000"] * local, **usual)
    beside = fedgpt2.forecast(speeds=["135000"] * (local + 1), **usual)
    assert beside.left_out.keys() == {local + 1}
    for name in ("hours", "group_tokens", "way", "round_seconds"):
        assert getattr(beside, name) == getattr(alone, name)


def test_more_local_miners_than_speeds_are_refused():
    with pytest.raises(UsageError, match="--local 3"):
        fedgpt2.forecast(speeds=["1", "1"], local=3)


def test_machines_without_a_slot_add_nothing():
    crowd = fedgpt2.forecast(speeds=["110000"] * 6, data={"max_slots": 4}, **FAST)
    assert crowd.hours == fedgpt2.forecast(speeds=["110000"] * 4, **FAST).hours
    assert [place for place, why in crowd.left_out.items() if "--data.max_slots" in why] == [5, 6]


def test_rounds_wait_for_a_validator_that_is_too_slow_for_its_audits():
    fast, slow = (
        fedgpt2.forecast(speeds=[first, *["110000"] * 7], ranking={"proof": "exact"}, **FAST)
        for first in ("110000", "4000")
    )
    assert 0 < fast.audit_share < 0.5
    assert slow.audit_share == 1
    assert slow.hours > 2 * fast.hours
