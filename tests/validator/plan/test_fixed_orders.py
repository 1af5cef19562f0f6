"""How much text slow miners get if `--data.windows` is given."""

import pytest

from fedgpt2.config import Data, ValidatorConfig
from fedgpt2.protocol.round_record import PhaseSeconds
from fedgpt2.validator.plan.gradient_orders import plan_round
from fedgpt2.validator.plan.workload import Workload
from tests.support.records import miner_record

TOKENS = 1000  # in all windows
FAST, SLOW = "fast", "slow"


def worked(hotkey, seconds, *, tokens=TOKENS, sent=5.0, **more):
    """A miner that had the weights after 5 seconds and computed for `seconds`."""
    return miner_record(hotkey, tokens=tokens, sent=sent, committed=sent + seconds, seconds=sent + seconds + 9, **more)


def late(hotkey, waited, tokens=TOKENS):
    return miner_record(hotkey, reason="late", status="failed", tokens=tokens, sent=5.0, seconds=5.0 + waited)


def shares(*rounds, hotkeys=(FAST, SLOW), **settings):
    """The fraction of the windows, of one token each, that each miner gets after these rounds."""
    workload = Workload()
    for miners in rounds:
        workload.add(miners, PhaseSeconds())
    plan = plan_round(ValidatorConfig(data=Data(windows=TOKENS)), workload, hotkeys, 1, {}, **settings)
    return {hotkey: windows / TOKENS for hotkey, windows in plan.windows.items()}


def test_everyone_gets_all_of_it_at_first():
    assert shares() == {FAST: 1.0, SLOW: 1.0}
    assert shares([worked(FAST, 1.0), worked(SLOW, 9.0)]) == {FAST: 1.0, SLOW: 1.0}  # it may have just started
    assert shares([worked(FAST, 1.0), worked(SLOW, 24.0)])[SLOW] == pytest.approx(0.1)


@pytest.mark.parametrize(
    ("fast", "slow", "share"),
    [(0.1, 3.0, 1.0), (0.1, 12.0, 0.2), (30.0, 60.0, 1.0), (30.0, 122.0, 0.4), (0.0, 0.0, 1.0)],
    ids=["three seconds", "slow", "twice the median", "slower still", "at once"],
)
def test_a_slow_miner_gets_what_it_can_do_in_time(fast, slow, share):
    assert shares(*[[worked(FAST, fast), worked(SLOW, slow)]] * 2) == pytest.approx({FAST: 1.0, SLOW: share})


def test_speed_is_that_for_a_token():
    assert shares(*[[worked(FAST, 30.0), worked(SLOW, 61.0, tokens=TOKENS // 2)]] * 2)[SLOW] == pytest.approx(0.4)


def test_each_answer_that_never_came_means_less_text():
    here, once, twice = worked(FAST, 1.0), late(SLOW, 20.0), late(SLOW, 20.0, tokens=TOKENS // 4)
    assert shares([here], [here, once])[SLOW] == pytest.approx(0.04)
    assert shares([here], [here, once], [here, twice])[SLOW] == pytest.approx(0.01)


def test_a_miner_cut_off_early_is_as_slow_as_before():
    slow = [worked(FAST, 1.0), worked(SLOW, 60.0)]
    assert shares(slow, slow, [worked(FAST, 1.0), late(SLOW, 0.5)])[SLOW] == shares(slow, slow)[SLOW] < 1.0


def test_one_odd_answer_changes_nothing():
    usual, cold = [worked(FAST, 1.0), worked(SLOW, 1.0)], [worked(FAST, 1.0), worked(SLOW, 40.0)]
    repeated = [worked(FAST, 1.0), worked(SLOW, 0.0)]
    assert shares(usual, usual, cold)[SLOW] == shares(cold, usual)[SLOW] == 1.0
    assert shares(cold, cold, repeated)[SLOW] == shares(cold, cold)[SLOW] == pytest.approx(0.06)


def test_the_speed_of_others_does_not_matter_to_a_miner_alone():
    assert shares([worked(SLOW, 500.0)], [worked(SLOW, 500.0)], hotkeys=[SLOW]) == {SLOW: 1.0}


@pytest.mark.parametrize("reason", ["cut_off", "late"])
def test_who_never_had_the_weights_was_not_slow(reason):
    failed = miner_record(SLOW, reason=reason, status="failed", tokens=TOKENS, seconds=500.0)
    assert shares(*[[worked(FAST, 30.0), failed]] * 3) == {FAST: 1.0, SLOW: 1.0}


def test_ranked_miners_keep_half_of_their_text_and_few_quick_ones_set_no_pace():
    steady = [worked(f"steady {i}", 30.0) for i in range(2)]
    quick = [worked(f"quick {i}", 0.0) for i in range(4)]
    found = shares(*[[*steady, *quick, worked(SLOW, 500.0)]] * 2, hotkeys=[SLOW, "steady 0"])
    assert found == {SLOW: 0.5, "steady 0": 1.0}


def test_shares_do_not_depend_on_who_is_there():
    rounds = [[worked(FAST, 1.0), worked(SLOW, 30.0)]] * 2
    assert shares(*rounds, hotkeys=[SLOW])[SLOW] == shares(*rounds)[SLOW] == pytest.approx(0.08)


def test_simulated_miners_are_never_slow():
    assert shares(*[[worked(FAST, 1.0), worked(SLOW, 500.0)]] * 2, timed=False)[SLOW] == 1.0
