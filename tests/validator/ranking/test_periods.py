"""Pay by periods: payouts, debts, and what rare checks leave to a cheat."""

from dataclasses import replace

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from fedgpt2.config import Axons, Chain, Ranking, ReversePort, ValidatorConfig
from fedgpt2.config.defaults import resolve
from fedgpt2.errors import UsageError
from fedgpt2.protocol.pay import Draw, Opening, Period
from fedgpt2.protocol.round_record import Check, PlanRecord, StreamRecord, Trace
from fedgpt2.validator.ranking.table import (
    Table,
    advance,
    check_ranking,
    doubts_in,
    no_evidence,
    payout,
    ranks,
    trust_in,
    with_account_types,
)
from fedgpt2.validator.ranking.verified.credit import Credit, covered_chance, period_by_rounds
from tests.support.records import miner_record, round_record

RULE = resolve(ValidatorConfig()).ranking
CHAIN = Chain(netuid=1, network="test")
ON_SUBNET = resolve(ValidatorConfig(chain=CHAIN)).ranking
STREAMING = PlanRecord(
    limit="time",
    streaming=StreamRecord(fragment=0, fragments=6, answer_bits=2, update_bits=2, steps=2, momentum=0.5, seconds=1.0),
)
DRAW = (Draw("a", 0, "1" * 64),)


def after(table, tokens=100, *, rule=RULE, plan=None, **found):
    """Add a round in which the miner `a` has an order of so many tokens, or none."""
    evidence = msgspec.structs.replace(no_evidence(rule), **{"weak": ()} | found)
    miners = [miner_record("a", tokens=tokens)] if tokens else []
    return advance(table, round_record(table.round + 1, miners, plan=plan, evidence=evidence))[0]


def check(cosine=1.0, chance=1.0, steps=0):
    return (Check(hotkey="a", parts=(0, 1), chance=chance, steps=steps, cosine=cosine, alignment=0.5),)


def worked(rounds, **more):
    table = Table()
    for _ in range(rounds):
        table = after(table, checks=check(), **more)
    return table


def streamed(table, cosine, **more):
    """Add a streaming round in which the cheap check of `a` has this cosine, beside three honest miners."""
    cosines = {"a": cosine, "b": 0.9, "c": 0.9, "d": 0.9}
    checks = tuple(msgspec.structs.replace(check(found, steps=6)[0], hotkey=key) for key, found in cosines.items())
    evidence = msgspec.structs.replace(no_evidence(RULE), weak=(), checks=checks, **more)
    miners = [miner_record(key, tokens=100) for key in cosines]
    return advance(table, round_record(table.round + 1, miners, plan=STREAMING, evidence=evidence))[0]


def line(table):
    return ranks(table)[0]


def ending(table, outcome, cosine=msgspec.UNSET):
    opening = Opening("a", doubts_in(table).open_checks["a"], outcome, cosine=cosine)
    return after(table, 0, openings=(opening,))


def test_a_short_memory_forgets_no_credit():
    typed = resolve(ValidatorConfig(ranking=Ranking(memory=3))).ranking
    found = line(worked(5, rule=typed))
    assert (found.score, found.tokens) == (500, 300)


def test_an_unknown_proof_is_refused_and_an_exact_one_needs_the_rule_verified():
    with pytest.raises(UsageError, match="exact, cheap"):
        check_ranking(replace(RULE, proof="strong"))
    with pytest.raises(UsageError, match="verified"):
        check_ranking(Ranking(proof="exact", rule="off"))
    check_ranking(Ranking(proof="exact", memory=5))


@pytest.mark.slow
@given(st.lists(st.lists(st.tuples(st.booleans(), st.integers(1, 1000)), max_size=3), min_size=1, max_size=8))
def test_each_token_is_paid_once_and_one_period_late_however_long_the_rounds_are(periods):
    """A period has some orders, each before or after its payout."""
    table = Table()
    paid = []
    for number, orders in enumerate([*periods, []], 1):
        early = Period(number, max(0, number - 2), number - 1)
        late = Period(number, number - 1, number)
        for is_late, tokens in sorted(orders):
            table = after(table, tokens, checks=check(), period=late if is_late else early)
        paid.append(payout(table, late).get("a", 0))
    assert paid == [0, *(sum(tokens for _, tokens in orders) for orders in periods)]


def test_without_a_chain_the_rounds_give_the_periods_and_the_first_round_is_ranked():
    rule = replace(RULE, period=10)
    assert line(worked(1, rule=rule)).weight == 1
    assert (line(worked(15, rule=rule)).credit, line(worked(15, rule=rule)).payout) == (1500, 0)
    assert (line(worked(16, rule=rule)).credit, line(worked(16, rule=rule)).payout) == (600, 1000)


def test_a_debt_outlasts_payouts_and_absence_until_it_is_worked_off():
    rule = replace(RULE, period=2)
    table = after(Table(), 1000, rule=rule, checks=check(0.0))
    for _ in range(50):
        table = after(table, 0, rule=rule)
    assert "debt of 1,000" in line(table).unpaid
    paid = 0
    for number in range(20):
        table = after(table, 100 if number < 12 else 0, rule=rule, checks=check() if number < 12 else ())
        paid += line(table).payout * (table.round % 2 == 0)
    assert paid == pytest.approx(200)


def expected_pay(credit, orders, number, *, is_doomed=False, rounds_open=0):
    """Return the mean credit that a streaming miner gets out of `orders`, over all draws.

    An order is (tokens, whether they are computed, whether the miner refuses a bad draw at once). Otherwise it waits as
    long as it can, in the hope of another draw. An upload takes two rounds, and a period four.
    """
    paid_before = credit.paid_until
    credit = credit.at(period_by_rounds(number, 4))
    paid = credit.payout if credit.paid_until > paid_before else 0.0
    if not orders:
        return paid + max(0.0, credit.unpaid - (credit.check.stake if is_doomed else 0.0))
    (tokens, is_computed, refuses), *later = orders
    chance = covered_chance(tokens, credit.collateral)
    drawn = expected_pay(credit.drawn(number, tokens), later, number + 1, is_doomed=not is_computed)
    credit = credit.plus(tokens)
    if credit.check and (refuses if is_doomed else rounds_open):
        credit = credit.settled(credit.check.stake if is_doomed else 0.0)
        is_doomed = False
    spared = expected_pay(credit, later, number + 1, is_doomed=is_doomed, rounds_open=1) if chance < 1 else 0.0
    return paid + chance * drawn + (1 - chance) * spared


@pytest.mark.slow
@given(st.lists(st.tuples(st.integers(1, 10_000), st.booleans(), st.booleans()), min_size=1, max_size=9))
def test_a_streaming_miner_expects_exactly_what_it_has_computed(orders):
    computed = sum(tokens for tokens, is_computed, _ in orders if is_computed)
    assert expected_pay(Credit(), orders, 1) == pytest.approx(computed, abs=1e-6)


def test_an_open_check_holds_a_payout_back_until_the_next():
    table = worked(3, period=Period(1, 0, 0))
    table = after(table, plan=STREAMING, draws=DRAW, period=Period(2, 0, 1))
    assert line(table).at_stake == 400
    assert payout(table, Period(2, 1, 2)) == {}
    table = after(table, plan=STREAMING, period=Period(2, 1, 2))
    assert payout(ending(table, "uploaded", 0.999), Period(3, 2, 3)) == {"a": 500}


def test_a_missing_upload_costs_the_order_divided_by_its_chance_but_no_trust():
    before = worked(9)
    chance = covered_chance(100, doubts_in(before).collateral["a"])
    table = ending(after(before, plan=STREAMING, draws=DRAW), "missing")
    assert line(table).total == 1000 - 100 / chance
    assert "without an upload" in line(table).shortfall
    assert trust_in(table, "a")["a"].share == 1


def test_a_failed_exact_check_costs_the_unpaid_credit_and_the_weight_until_one_passes():
    table = ending(after(worked(9), plan=STREAMING, draws=DRAW), "uploaded", 0.1)
    assert (line(table).credit, trust_in(table, "a")["a"].share) == (0, 0)
    assert covered_chance(100, doubts_in(table).collateral["a"]) == 1
    refused = ending(after(table, plan=STREAMING, draws=DRAW), "missing")
    assert (line(refused).credit, trust_in(refused, "a")["a"].share) == (0, 0)
    passed = ending(after(refused, plan=STREAMING, draws=DRAW), "uploaded", 1.0)
    assert (line(passed).credit, trust_in(passed, "a")["a"].share) == (100, 1)


def test_the_end_of_a_check_that_was_replaced_changes_nothing():
    table = after(worked(9), plan=STREAMING, draws=DRAW)
    table = after(table, plan=STREAMING, draws=DRAW, openings=(Opening("a", 10, "uploaded", cosine=1.0),))
    assert doubts_in(table).open_checks == {"a": 11}


@pytest.mark.parametrize("rounds", [0, 3])
def test_a_cancelled_check_is_free(rounds):
    found = line(ending(after(worked(rounds), plan=STREAMING, draws=DRAW), "cancelled"))
    assert (found.credit, found.at_stake) == (100 * (rounds + 1), 0)


@given(st.integers(0, 20), st.integers(0, 12), st.floats(-1, 1), st.floats(-1, 100), st.booleans())
def test_an_exact_check_costs_at_most_the_unpaid_credit(before, meanwhile, cosine, rise, is_missing):
    rule = replace(RULE, period=6)
    table = after(worked(before, rule=rule), rule=rule, plan=STREAMING, draws=DRAW)
    for _ in range(meanwhile):
        table = after(table, rule=rule, plan=STREAMING)
    opening = Opening("a", before + 1, "missing" if is_missing else "uploaded", cosine=cosine, rise=rise)
    settled = line(after(table, 0, rule=rule, openings=(opening,)))
    assert settled.credit >= 0
    assert settled.total >= line(table).total - line(table).credit


def test_orders_that_fail_their_exact_checks_work_off_no_debt():
    table = after(Table(), 1000, checks=check(0.0))
    assert line(ending(after(table, plan=STREAMING, draws=DRAW), "missing")).credit == line(table).credit == -1000


def test_a_cheap_check_that_finds_no_work_makes_an_exact_one_certain_but_replaces_none():
    def chance(table):
        return covered_chance(100, doubts_in(table).collateral_of_draws["a"])

    honest = streamed(worked(8), 0.9)
    assert chance(honest) == 0.1
    assert chance(streamed(honest, 0.0)) == 1
    assert chance(streamed(honest, 0.0, draws=DRAW)) < 0.1


def test_the_cheap_check_takes_the_weight_of_a_miner_with_the_full_proof_but_not_its_pay():
    table = worked(1)
    for _ in range(8):
        table = after(table, plan=STREAMING, checks=check(0.0, steps=6))
    assert (line(table).credit, trust_in(table, "a")["a"].share) == (900, 0)


def test_a_weaker_proof_is_marked_and_on_a_subnet_discounted():
    for rule, credit in ((RULE, 100), (ON_SUBNET, 50)):
        found = line(after(Table(), rule=rule, plan=STREAMING, weak=("a",), checks=check(0.9, steps=6)))
        assert (found.credit, found.proof) == (credit, "weaker")
        assert "weaker proof" in found.shortfall
    among_friends = replace(RULE, proof="cheap")
    assert not line(after(Table(), rule=among_friends, plan=STREAMING, weak=("a",), checks=check(steps=6))).shortfall


def test_on_a_subnet_noise_with_a_weaker_proof_earns_nothing_before_any_verdict():
    noise = after(Table(), rule=ON_SUBNET, plan=STREAMING, weak=("a",), checks=check(0.1, steps=6))
    assert line(noise).credit == 0

    def traced(table, share, sigmas):
        trace = Trace(hotkey="a", layer=0, spans=8, span=8, share=share, trials=8, sigmas=sigmas)
        return after(table, rule=ON_SUBNET, weak=("a",), traces=(trace,))

    honest = traced(Table(), 1.0, 20.0)
    assert line(honest).credit == line(traced(honest, 0.05, 1.0)).credit == 2
    assert line(traced(honest, 0.1, 20.0)).score < 2.4  # the honest order does not raise the pay of a thin one


@pytest.mark.parametrize(
    ("rule", "without_log", "without_states"),
    [
        (ON_SUBNET, 2, 50),
        (resolve(ValidatorConfig(chain=CHAIN, ranking=Ranking(discount=0.25))).ranking, 75, 75),
        (RULE, 100, 100),
    ],
    ids=["a subnet", "a typed discount", "no chain"],
)
def test_work_without_a_log_earns_least_on_a_subnet_and_is_told_the_remedy(rule, without_log, without_states):
    trace = Trace(hotkey="a", layer=0, spans=8, span=8, share=1.0, trials=8, sigmas=20.0)
    unlogged = line(after(Table(), rule=rule, weak=("a",), traces=(trace,)))
    stateless = line(after(Table(), rule=rule, plan=STREAMING, weak=("a",), checks=check(0.9, steps=6)))
    assert (unlogged.credit, unlogged.weight, stateless.credit) == (without_log, 1, without_states)
    assert ("--gradient.log on" in unlogged.shortfall) == (without_log < 100)


@pytest.mark.parametrize("invite", [False, True])
def test_a_stranger_has_its_discount_whether_or_not_friends_are_invited_and_they_have_none(invite):
    config = ValidatorConfig(axons=Axons(("203.0.113.7:8091",)), validator=ReversePort(port=8089, invite=invite))
    rule = resolve(config).ranking
    trace = Trace(hotkey="a", layer=0, spans=8, span=8, share=1.0, trials=8, sigmas=20.0)
    proofs = {"traces": (trace,)}, {"plan": STREAMING, "checks": check(0.9, steps=6)}

    strangers = [line(after(Table(), rule=rule, weak=("a",), **proof)) for proof in proofs]
    friends = [line(after(Table(), rule=rule, weak=("a",), invited=("a",), **proof)) for proof in proofs]

    assert [each.credit for each in strangers] == [2, 50]
    assert [each.credit for each in friends] == [100, 100]
    assert not any("earns" in each.shortfall for each in friends)


def test_the_history_that_a_follower_takes_unchecked_is_not_paid_again():
    table = after(after(Table(), weak=msgspec.UNSET), checks=check())
    assert (line(table).total, line(table).credit) == (200, 100)


def test_a_follower_that_catches_up_again_pays_neither_its_first_history_nor_more_than_the_discount():
    trace = Trace(hotkey="a", layer=0, spans=8, span=8, share=1.0, trials=8, sigmas=20.0)
    table = after(Table(), 10_000, rule=ON_SUBNET, weak=msgspec.UNSET)
    table = after(table, rule=ON_SUBNET, weak=("a",), traces=(trace,))
    found = line(after(table, rule=ON_SUBNET, weak=msgspec.UNSET))
    assert (found.credit, found.trusted) == (4, 1)


def test_only_a_second_missing_upload_in_a_row_costs_the_weight():
    table = worked(9)
    shares = []
    for outcome in ("missing", "uploaded", "missing", "missing", "uploaded"):
        table = ending(after(table, plan=STREAMING, draws=DRAW), outcome, 1.0)
        shares.append(trust_in(table, "a")["a"].share)
    assert shares == [1, 1, 1, 0, 1]


def test_a_summary_keeps_credit_and_open_checks():
    table = after(after(worked(2), checks=check(0.5)), plan=STREAMING, draws=DRAW, period=Period(7, 3, 5))
    assert with_account_types(msgspec.json.decode(msgspec.json.encode(table), type=Table)) == table


def test_a_miner_that_has_failed_for_long_is_checked_for_certain_when_it_returns():
    table = Table()
    for _ in range(8):
        table = after(table, checks=check(0.0))
    assert doubts_in(table).chances["a"] == 0
    for _ in range(RULE.memory):
        table = after(table, 0)
    assert doubts_in(table).chances["a"] == 1


def test_a_miner_that_has_failed_for_long_gets_no_unchecked_credit_after_one_good_log():
    table = Table()
    for _ in range(7):
        table = after(table, checks=check(0.69))
    useless = msgspec.structs.replace(check()[0], alignment=0.0)
    table = after(table, checks=(useless,))
    assert doubts_in(table).collateral["a"] == pytest.approx(line(table).credit, abs=1)


def test_a_miner_that_no_audit_has_reached_has_no_credit():
    assert line(after(Table())).credit == 0


@pytest.mark.parametrize(("rise", "credit"), [(-0.5, 1000), (0.3, 1000), (0.38, 800), (0.5, 0), (7.0, 0)])
def test_weights_that_predict_badly_cost_the_stake_even_with_a_right_gradient(rise, credit):
    table = after(worked(9), plan=STREAMING, draws=DRAW)
    table = after(table, 0, openings=(Opening("a", 10, "uploaded", cosine=1.0, rise=rise),))
    assert line(table).credit == pytest.approx(credit)


def test_without_a_discount_unclear_audits_are_paid_until_three_show_that_the_work_has_stopped():
    def credit(*audits):
        table = Table()
        for share, sigmas in audits:
            trace = Trace(hotkey="a", layer=0, spans=8, span=8, share=share, trials=8, sigmas=sigmas)
            table = after(table, weak=("a",), traces=(trace,))
        return line(table).credit

    clear, faint, blank = (1.0, 20.0), (1.0, 1.5), (0.0, 0.0)
    assert credit(clear, faint, faint, faint) == 400
    assert credit(clear, blank, blank) > 100
    assert credit(clear, blank, blank, blank) == pytest.approx(100)
    assert credit(clear, *[blank] * 30) == pytest.approx(100)
    lossy = [(1.0, 5.0)] * 10  # honest work that shows no more strongly is sometimes missed
    assert credit(*lossy, blank, blank, blank) >= credit(*lossy, blank, blank)
