"""Reliability, share, presence, and pay."""

import math
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fedgpt2.compat.places.outcomes import MinerOutcome
from fedgpt2.compat.places.standing import INITIAL, Average, Rating, Standing, update_conduct
from fedgpt2.validator.ranking.rank import U16_MAX, Verdict, pay_shares, to_u16
from tests.validator.ranking.worlds import rule

RULE = rule()
PAYS = st.lists(st.floats(0, 1e12), max_size=40)


def after(*verdicts: Verdict | None, bad: bool = False, rating: Rating | None = None) -> Standing:
    """The standing of a miner with these verdicts, None for a round without an order."""
    standings = {"it": Standing(rating or Rating(25.0, 8.0))}
    for verdict in verdicts:
        outcomes = {} if verdict is None else {"it": MinerOutcome(verdict)}
        standings = update_conduct(standings, outcomes, RULE.memory, common_failure=bad)
    return standings["it"]


@pytest.mark.slow
@given(st.lists(st.floats(-100, 100), min_size=1, max_size=50), st.integers(1, 30))
def test_an_average_lies_among_its_values_and_forgets(values: list[float], rounds: int) -> None:
    average = Average()
    assert average.value(7.0) == 7.0
    for value in values:
        average = average.add(value, rounds)
    assert min(values) - 1e-9 <= average.value(7.0) <= max(values) + 1e-9
    for _ in range(40 * rounds):
        average = average.add(3.0, rounds)
    assert average.value(7.0) == pytest.approx(3.0, abs=1e-6)
    assert Average().add(values[0], rounds).value(0.0) == pytest.approx(values[0])


def test_reliability_falls_by_own_faults_alone() -> None:
    own = Verdict.OWN
    assert after(own, own, own).reliability.value(1.0) == 1.0
    assert after(own, Verdict.UNHEARD, own).reliability == after(own, own).reliability
    assert after(own, Verdict.EXCUSED, own, bad=True).reliability == after(own, own).reliability
    assert after(own, None, own).reliability == after(own, own).reliability
    assert after(own, Verdict.FAULT).reliability.value(1.0) < 0.6
    assert after(Verdict.FAULT, *[own] * 30).reliability.value(1.0) > 0.9
    assert after(Verdict.FAULT).reliability.value(1.0) == 0.0
    assert after(own, Verdict.COPY, Verdict.REPLAY).reliability.value(1.0) == 1.0


@pytest.mark.parametrize(
    ("standing", "why"),
    [
        (after(Verdict.FAULT), "all its gradients were refused, or it reported a failure"),
        (after(Verdict.OWN, Verdict.FAULT), "new: 1 of 5 rounds with a gradient of its own"),
        (after(Verdict.UNHEARD), "new: 0 of 5 rounds with a gradient of its own"),
        (after(Verdict.COPY, Verdict.REPLAY), "it sent only copies or replays"),
        (after(*[Verdict.OWN] * 5, rating=INITIAL), "not compared yet: that needs 3 admitted gradients in a round"),
        (after(*[Verdict.OWN] * 5, rating=Rating(25.0, 9.0)), "its rating is low, or still uncertain"),
        (replace(after(*[Verdict.OWN] * 5), trusted=0.0), "audits find no trace of its assigned text"),
        (after(*[Verdict.OWN] * 5, rating=Rating(25.0, 2.0)), None),
    ],
)
def test_a_pay_of_0_says_why(standing: Standing, why: str | None) -> None:
    assert standing.unpaid(RULE) == why
    assert (standing.pay(RULE) == 0.0) == (why is not None)


def test_refusals_orders_and_clean_rounds_are_counted() -> None:
    standing = after(
        Verdict.OWN,
        Verdict.FAULT,
        Verdict.EXCUSED,
        Verdict.UNHEARD,
        None,
        Verdict.COPY,
        Verdict.OWN,
    )
    assert (standing.clean, standing.refusals, standing.orders) == (2, 2, 6)


@given(st.integers(2, 6), st.lists(st.integers(0, 5), min_size=1, max_size=40))
def test_shares_of_hotkeys_that_send_one_gradient_sum_to_one(k: int, first: list[int]) -> None:
    members = {f"s{i}": Standing() for i in range(k)}
    for turn in first:
        outcomes = {f"s{i}": MinerOutcome(Verdict.OWN if i == turn % k else Verdict.COPY) for i in range(k)}
        members = update_conduct(members, outcomes, RULE.memory, common_failure=False)
    assert math.fsum(each.share.value(1.0) for each in members.values()) == pytest.approx(1.0)


def test_a_miner_present_in_half_of_the_rounds_is_paid_half() -> None:
    rating = Rating(30.0, 2.0)
    often, seldom = (after(*verdicts * 60, rating=rating) for verdicts in ([Verdict.OWN], [Verdict.OWN, None]))
    assert seldom.pay(RULE) / often.pay(RULE) == pytest.approx(0.5, abs=0.03)
    assert after(*[Verdict.OWN] * 9, bad=True).presence.value(0.0) == 1.0
    assert after(*[None] * 9, bad=True).presence == Average()


def test_newcomers_are_rated_and_not_paid() -> None:
    young, grown = (after(*[Verdict.OWN] * RULE.clean_rounds, rating=Rating(40.0, 1.0)) for _ in range(2))
    young = replace(young, clean=RULE.clean_rounds - 1)
    assert young.score == grown.score > 0.0
    assert young.pay(RULE) == 0.0
    assert grown.pay(RULE) > 0.0
    assert after(*[Verdict.COPY] * 50, rating=Rating(40.0, 1.0)).pay(RULE) == 0.0


def test_pay_is_convex_and_0_for_uncertain_ratings() -> None:
    uncertain, one, two = (after(*[Verdict.OWN] * 10, rating=Rating(mu, 5.0)) for mu in (14.0, 20.0, 25.0))
    assert (uncertain.score, one.score, two.score) == (0.0, 5.0, 10.0)
    assert two.pay(RULE) == pytest.approx(4.0 * one.pay(RULE))
    assert two.pay(rule(power=1.0)) == pytest.approx(10.0)


@given(PAYS)
def test_weights_sum_to_one_and_keep_proportion(pays: list[float]) -> None:
    found = pay_shares(pays)
    assert len(found) == len(pays)
    if not any(pays):
        assert found == [0.0] * len(pays)
        return
    assert math.fsum(found) == pytest.approx(1.0)
    assert [found[i] <= found[i + 1] for i in range(len(pays) - 1) if pays[i] < pays[i + 1]].count(False) == 0


@pytest.mark.parametrize("value", [math.nan, math.inf, -1.0])
def test_pay_that_is_negative_or_not_finite_is_refused(value: float) -> None:
    with pytest.raises(ValueError, match="finite and not negative"):
        pay_shares([1.0, value])


@given(PAYS)
def test_u16_weights_equal_those_of_bittensor(pays: list[float]) -> None:
    from bittensor.intents.weights import normalize

    found = pay_shares(pays)
    uids, values = normalize(range(len(found)), found)
    assert dict(zip(uids, values, strict=True)) == {i: v for i, v in enumerate(to_u16(found)) if v}
    assert max(to_u16(found), default=0) in (0, U16_MAX)
