"""What a friend's agreement with its host means for its credit, trust and audits. The tests choose all results."""

import pytest

from fedgpt2.types import Trust
from fedgpt2.validator.ranking.table import Table, doubts_in

from .test_accounts import lines, trust
from .test_cheap_checks import FRIENDS, streamed
from .test_sequential import WORTHLESS

PASSING = {}


def hosted(table, agreement, rounds=1, check=None):
    """The friend `a` has this agreement with the host `d`, and is checked beside it unless `check` is None."""
    run = FRIENDS | {"hosts": ("d",), "agreements": {"a": agreement, "b": 0.3, "c": 0.3}}
    return streamed(run, table, rounds, a=check, b=None, c=None, d=None if check is None else PASSING)


def test_a_friend_is_credited_and_may_grow_before_its_first_audit():
    first = lines(hosted(Table(), 0.3))["a"]
    assert (first.total, first.trusted, first.unpaid, first.shortfall) == (100, 1, None, None)
    table = hosted(Table(), 0.3, rounds=10)
    assert trust(table) == Trust(1.0, proven=True, history=1.0)
    assert doubts_in(table).checked["a"] == 1
    assert "a" in doubts_in(table).cleared - doubts_in(table).suspected


def test_a_first_gradient_is_no_standard_for_the_local_steps_that_follow():
    """A real run with LoRA had these agreements."""
    assert 0.05 < doubts_in(hosted(Table(), 0.5)).agreement_limits["a"] < 0.14


def test_an_order_that_disagrees_allows_no_larger_ones():
    assert "a" not in doubts_in(hosted(Table(), 0.0)).checked


def test_a_passed_audit_excuses_so_low_an_agreement_but_a_lasting_one_is_audited_soon():
    table = hosted(Table(), 0.3, rounds=10)
    assert 0 < doubts_in(table).agreement_limits["a"] < 0.15
    table = hosted(table, 0.0, check=PASSING)
    assert -0.05 < doubts_in(table).agreement_limits["a"] < 0
    assert "a" in doubts_in(table).cleared
    assert "a" not in doubts_in(hosted(table, 0.0, rounds=2)).cleared


def test_one_failure_costs_only_another_audit():
    table = hosted(hosted(Table(), 0.3, rounds=10), 0.0, check=WORTHLESS)
    assert "a" in doubts_in(table).suspected
    table = hosted(table, 0.3, check=PASSING)
    assert "a" not in doubts_in(table).suspected
    assert (trust(table).share, lines(table)["a"].total) == (1, 1200)


def test_three_failures_that_disagree_are_a_verdict_however_old_the_checks_of_the_other_friends_are():
    table = hosted(streamed(FRIENDS, Table()), 0.3, rounds=30)
    assert trust(hosted(table, -0.3, rounds=3, check=WORTHLESS)).share == 0
    assert trust(hosted(table, 0.3, rounds=5, check=WORTHLESS)).share == 1
    assert trust(hosted(table, 0.3, rounds=6, check=WORTHLESS)).share == 0


def test_a_friend_that_usually_agrees_little_needs_six_failures_for_a_verdict():
    table = hosted(hosted(Table(), 0.015, rounds=10), 0.015, check=PASSING)
    assert trust(hosted(table, 0.0, rounds=5, check=WORTHLESS)).share == 1
    assert trust(hosted(table, 0.0, rounds=6, check=WORTHLESS)).share == 0


def test_a_friend_whose_agreement_falls_but_stays_clear_needs_six_failures_for_a_verdict():
    table = hosted(Table(), 0.8, rounds=30)
    assert trust(hosted(table, 0.1, rounds=5, check=WORTHLESS)).share == 1
    assert trust(hosted(table, 0.1, rounds=6, check=WORTHLESS)).share == 0


@pytest.mark.parametrize(("agreement", "alignment", "share"), [(0.1, -0.01, 1), (0.0, -0.01, 0), (0.1, -0.1, 0)])
@pytest.mark.parametrize("stall", [(0.025, 0.003), (0.2, 0.003), (-0.002, -0.004)])
def test_a_host_that_stalls_excuses_only_a_friend_that_agrees_and_does_little_harm(stall, agreement, alignment, share):
    run = FRIENDS | {"hosts": ("d",), "agreements": {"a": agreement}}
    table = hosted(Table(), 0.8, rounds=30)
    for of_host in stall * 4:
        table = streamed(run, table, 1, a={"alignment": alignment}, b=None, c=None, d={"alignment": of_host})
    assert trust(table).share == share


def test_noise_that_passes_beside_an_unlucky_host_is_still_audited_at_once():
    run = FRIENDS | {"hosts": ("d",), "agreements": {"a": 0.0}}
    table = hosted(Table(), 0.3, rounds=10)
    table = streamed(run, table, 1, a={"alignment": 0.001}, b=None, c=None, d={"alignment": -0.1})
    assert "a" not in doubts_in(table).suspected
    assert doubts_in(table).agreement_limits["a"] > 0.05


@pytest.mark.parametrize("agreement", [0.0, 0.07])
def test_a_contribution_that_disagrees_and_barely_passes_is_neither_excused_nor_blamed(agreement):
    run = FRIENDS | {"hosts": ("d",), "agreements": {"a": agreement}}
    table = hosted(Table(), 0.3, rounds=10)
    table = streamed(run, table, 1, a={"alignment": 0.02}, b=None, c=None, d={"alignment": 0.1})
    assert trust(table).share == 1
    assert "a" not in doubts_in(table).suspected
    assert doubts_in(table).agreement_limits["a"] > 0.05


def test_a_friend_that_clearly_agrees_ends_a_follow_up_by_a_bare_pass():
    run = FRIENDS | {"hosts": ("d",), "agreements": {"a": 0.15}}
    table = hosted(hosted(Table(), 0.8, rounds=30), 0.15, check=WORTHLESS)
    assert "a" in doubts_in(table).suspected
    table = streamed(run, table, 1, a={"alignment": 0.02}, b=None, c=None, d={"alignment": 0.1})
    assert "a" not in doubts_in(table).suspected


def test_a_friend_must_agree_from_a_second_failure_that_disagrees_until_it_passes():
    table = hosted(Table(), 0.3, rounds=10)
    assert trust(hosted(table, 0.3, rounds=3, check=WORTHLESS)).required_agreement is None
    table = hosted(hosted(table, 0.0, check=WORTHLESS), 0.3, rounds=5)
    assert "a" in doubts_in(table).required_agreements
    assert trust(table).required_agreement is None
    table = hosted(table, 0.0, check=WORTHLESS)
    assert 0.05 < trust(table).required_agreement < 0.15
    assert trust(hosted(table, 0.0, check=PASSING)).required_agreement is None


def test_one_check_of_the_host_is_enough_for_a_verdict_after_which_one_answer_needs_no_check():
    table = hosted(hosted(Table(), 0.3, rounds=10), 0.0, check=WORTHLESS)
    run = FRIENDS | {"hosts": ("d",), "agreements": {"a": 0.0}}
    table = streamed(run, table, 2, a=WORTHLESS, b=None, c=None, d=None)
    assert (trust(table), doubts_in(table).just_convicted) == (Trust(share=0.0), {"a"})
    later = doubts_in(hosted(table, 0.0))
    assert (later.just_convicted, later.suspected) == (set(), {"a"})
