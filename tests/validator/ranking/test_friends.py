"""What a friend's agreement with its host means for its credit, trust and audits. The tests choose all results."""

import pytest

from fedgpt2.types import Trust
from fedgpt2.validator.ranking.table import Table, doubts_in

from .test_accounts import lines, trust
from .test_cheap_checks import FRIENDS, streamed
from .test_drift import BLANK, WORTHLESS

PASSING = {}


def hosted(table, agreement, rounds=1, check=None):
    """The friend `a` has this agreement with the host `d`, and is checked beside it unless `check` is None."""
    run = FRIENDS | {"hosts": ("d",), "agreements": {"a": agreement, "b": 0.3, "c": 0.3}}
    return streamed(run, table, rounds, a=check, b=None, c=None, d=None if check is None else PASSING)


def test_a_friend_is_credited_and_may_grow_before_its_first_audit():
    first = lines(hosted(Table(), 0.3))["a"]
    assert (first.total, first.trusted, first.unpaid, first.shortfall, first.tier) == (100, 1, None, None, "paid")
    table = hosted(Table(), 0.3, rounds=10)
    assert trust(table) == Trust(1.0, proven=True, history=1.0)
    assert doubts_in(table).checked["a"] == 1
    assert not doubts_in(table).suspected


@pytest.mark.parametrize(
    ("agreement", "rounds", "limit"),
    [(0.9, 10, 0.3), (0.15, 10, 0.06), (0.1, 10, 0.04), (-0.08, 10, -0.14), (0.0, 1, 0.06)],
)
def test_a_low_agreement_is_audited_at_once_unless_it_is_usual_for_the_friend(agreement, rounds, limit):
    assert doubts_in(hosted(Table(), agreement, rounds)).agreement_limits["a"] == pytest.approx(limit)


@pytest.mark.parametrize(("agreements", "limit"), [((0.1, 0.14), 0.02), ((0.0, 0.4), 0.2 / 3)])
def test_a_friend_whose_agreement_varies_may_dip_further_but_cannot_hide_by_that(agreements, limit):
    table = Table()
    for agreement in 10 * agreements:
        table = hosted(table, agreement)
    assert doubts_in(table).agreement_limits["a"] == pytest.approx(limit)


def test_a_lucky_pass_does_not_excuse_a_sudden_fall_of_the_agreement():
    table = hosted(hosted(Table(), 0.3, rounds=10), 0.0, rounds=3, check=PASSING)
    assert doubts_in(table).agreement_limits["a"] == pytest.approx(0.1)


def test_an_order_that_disagrees_allows_no_larger_ones():
    assert "a" not in doubts_in(hosted(Table(), 0.0)).checked


@pytest.mark.parametrize("failure", [WORTHLESS, BLANK])
def test_after_a_failure_a_friend_is_audited_and_must_agree_until_it_has_passed_twice(failure):
    table = hosted(hosted(Table(), 0.3, rounds=10), 0.0, check=failure)
    for _ in range(2):
        assert (doubts_in(table).suspected, trust(table).required_agreement) == ({"a"}, pytest.approx(0.1))
        table = hosted(table, 0.0, check=PASSING)
    assert (doubts_in(table).suspected, trust(table).required_agreement) == (set(), None)
    assert (trust(table).share, lines(table)["a"].total) == (1, 1300)


@pytest.mark.parametrize("agreement", [-0.3, 0.0, 0.3])
def test_six_failures_are_a_verdict_whatever_the_agreement_and_the_old_checks_of_other_friends(agreement):
    table = hosted(streamed(FRIENDS, Table()), 0.3, rounds=30)
    assert trust(hosted(table, agreement, rounds=5, check=WORTHLESS)).share == 1
    assert trust(hosted(table, agreement, rounds=6, check=WORTHLESS)).share == 0


def test_a_convicted_friend_is_audited_in_every_round_until_it_has_its_weight_again():
    table = hosted(hosted(Table(), 0.3, rounds=10), 0.0, rounds=6, check=WORTHLESS)
    for _ in range(5):
        assert (doubts_in(table).suspected, trust(table).share) == ({"a"}, 0)
        table = hosted(table, 0.3, check=PASSING)
    assert (doubts_in(table).suspected, trust(table).share) == (set(), 1)


def test_a_friend_that_stalls_like_its_host_is_not_convicted():
    run = FRIENDS | {"hosts": ("d",), "agreements": {"a": 0.0}}
    table = hosted(Table(), 0.8, rounds=30)
    for of_host in (0.025, 0.003, -0.008) * 4:
        table = streamed(run, table, 1, a={"alignment": -0.005}, b=None, c=None, d={"alignment": of_host})
    assert (trust(table).share, lines(table)["a"].total) == (1, 4200)


@pytest.mark.parametrize(("usual", "fails"), [(0.5, True), (0.05, False)])
def test_a_weak_alignment_fails_only_a_friend_whose_agreement_has_collapsed(usual, fails):
    run = FRIENDS | {"hosts": ("d",), "agreements": {"a": 0.0}}
    table = streamed(run, hosted(Table(), usual, 20), 1, a={"alignment": 0.012}, b=None, c=None, d={"alignment": 0.06})
    assert ("a" in doubts_in(table).suspected) == fails


@pytest.mark.parametrize(
    ("alignments", "serves"), [((0.06, 0.04, 0.08), True), ((0.06, 0.04), False), ((0.06, 0.01, 0.08), False)]
)
def test_only_several_recent_checks_of_a_host_that_learns_spare_it_further_ones(alignments, serves):
    run = FRIENDS | {"hosts": ("d",), "agreements": {"a": 0.0}}
    table = hosted(Table(), 0.5, rounds=200)
    for alignment in alignments:
        table = streamed(run, table, 1, a=WORTHLESS, b=None, c=None, d={"alignment": alignment})
    until = doubts_in(table).standard_until["d"]
    assert (203 < until < 210) if serves else not until
