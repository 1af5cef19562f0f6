"""A cheap check asks only whether a log is blank or an answer useless. The tests choose its results."""

from dataclasses import replace

import msgspec
import pytest

from fedgpt2.protocol.pay import Opening
from fedgpt2.protocol.round_record import Check
from fedgpt2.validator.ranking.table import Table, advance, doubts_in, no_evidence, with_account_types
from tests.support.records import miner_record, round_record

from .test_accounts import lines, trust
from .test_drift import BLANK, GOOD, NARROW, THREE_QUARTERS, TRUSTED, WORTHLESS
from .test_periods import DRAW, RULE, STREAMING, after, check

FRIENDS = {"rule": replace(RULE, proof="cheap"), "weak": tuple("abcd")}
STRANGERS = {"weak": ()}
STATELESS = {"weak": ("a",)}  # it streams without states, in a run with exact checks
EXACT = {"cosine": 1.0, "coverage": 1.0}

each_run = pytest.mark.parametrize("run", [FRIENDS, STRANGERS], ids=["friends", "strangers"])


def streamed(run, table, rounds=1, **miners):
    """Each miner has the fields in which its check differs from a good one, or None for no check."""
    miners = {name: {} for name in "abcd"} | miners
    checks = tuple(Check(hotkey=name, **GOOD | fields) for name, fields in miners.items() if fields is not None)
    evidence = msgspec.structs.replace(no_evidence(RULE), checks=checks, **run)
    rows = [miner_record(name, tokens=100) for name in miners]
    for _ in range(rounds):
        table, _ = advance(table, round_record(table.round + 1, rows, plan=STREAMING, evidence=evidence))
    return table


def proven(run):
    return streamed(run, Table(), 30)


def passing_an_exact_check(table, cheap=BLANK):
    table = streamed(STRANGERS | {"draws": DRAW}, table, a=cheap)
    return after(table, 0, openings=(Opening("a", table.round, "uploaded", cosine=1.0),))


@each_run
@pytest.mark.parametrize("drifted", [THREE_QUARTERS, NARROW, {"cosine": 0.2, "coverage": 0.3}])
def test_drift_costs_nothing_even_beside_miners_that_have_none(run, drifted):
    table = streamed(run, Table(), 30, a=drifted, b=EXACT, c=EXACT, d=EXACT)
    assert (lines(table)["a"].total, lines(table)["a"].shortfall, trust(table)) == (3000, None, TRUSTED)


@each_run
@pytest.mark.parametrize("bad", [{"cosine": 0.1}, WORTHLESS])
def test_one_bad_check_is_followed_up_three_give_probation_and_six_end_the_weight(run, bad):
    once, thrice, convicted = (streamed(run, proven(run), rounds, a=bad) for rounds in (1, 3, 6))
    assert (trust(once), doubts_in(once).chances["a"]) == (TRUSTED, 1)
    assert (trust(thrice).share, trust(thrice).proven, lines(thrice)["a"].total) == (1, False, 3300)
    assert trust(convicted).share == 0
    assert trust(streamed(run, convicted, 5)) == TRUSTED
    assert with_account_types(msgspec.json.decode(msgspec.json.encode(convicted), type=Table)) == convicted


@each_run
def test_useless_answers_cost_the_recent_credit_and_earn_no_more(run):
    found = lines(streamed(run, proven(run), 20, a=WORTHLESS))["a"]
    assert (found.total, found.trusted) == (100 * (36 - RULE.memory), 0)
    assert "do not lower the loss" in found.shortfall


def test_a_friend_with_noise_for_a_log_earns_nothing_from_its_third_check_on_and_is_told():
    found = lines(streamed(FRIENDS, proven(FRIENDS), 20, a=BLANK))["a"]
    assert found.total == 3200
    assert "failed checks" in found.shortfall


@pytest.mark.parametrize(("bad", "share"), [(BLANK, 1), (WORTHLESS, 0), (BLANK | WORTHLESS, 0)])
def test_an_exact_check_clears_a_blank_log_but_no_useless_answer(bad, share):
    assert trust(passing_an_exact_check(streamed(STRANGERS, proven(STRANGERS), 8, a=bad))).share == share


@pytest.mark.parametrize("cheap", [{}, None])
def test_an_exact_check_of_an_order_that_did_not_look_blank_clears_nothing(cheap):
    assert trust(passing_an_exact_check(streamed(STRANGERS, proven(STRANGERS), 8, a=BLANK), cheap)).share == 0


def test_a_takeover_does_not_free_the_stake_of_a_convicted_miner():
    table = streamed(STRANGERS, streamed(STRANGERS | {"draws": DRAW}, Table(), a=BLANK), 8, a=BLANK)
    assert lines(after(table, 0, openings=(Opening("a", 1, "cancelled"),)))["a"].credit == 0


def test_a_miner_cannot_lower_one_suspicion_in_the_follow_ups_of_the_other():
    table = proven(STRANGERS)
    for _ in range(6):
        table = streamed(STRANGERS, streamed(STRANGERS, table, a=WORTHLESS), 3, a=BLANK)
        table = passing_an_exact_check(table)
    assert trust(table).share == 0


@each_run
def test_drift_that_all_miners_share_is_no_evidence(run):
    cosines = {"a": 0.04, "b": 0.15, "c": 0.18, "d": 0.21}
    assert (
        trust(streamed(run, proven(run), 10, **{name: {"cosine": each} for name, each in cosines.items()})) == TRUSTED
    )


@each_run
def test_old_checks_of_the_others_can_clear_a_miner_but_not_accuse_it(run):
    unchecked = dict.fromkeys("bcd")
    assert trust(streamed(run, streamed(run, Table(), 2), 10, a=BLANK, **unchecked)) == TRUSTED
    assert trust(streamed(run, streamed(run, Table(), 3, a=BLANK), 10, **unchecked)) == TRUSTED


@pytest.mark.parametrize("bad", [BLANK, WORTHLESS])
@pytest.mark.parametrize("hostile", [BLANK | {"alignment": -1.0}, EXACT | {"alignment": 1.0}])
def test_a_minority_can_neither_accuse_nor_cover_another_miner(bad, hostile):
    table = streamed(STRANGERS, proven(STRANGERS), 8, a=bad, e={}, x=hostile)
    assert (trust(table).share, trust(table, "b")) == (0, TRUSTED)


def test_a_failed_check_of_a_friends_gradient_holds_when_streaming_begins():
    assert trust(streamed(FRIENDS, after(Table(), checks=check(0.0)), a=BLANK)).share == 0


def test_a_friend_that_has_only_streamed_earns_for_gradients_before_their_first_check():
    assert lines(after(proven(FRIENDS), rule=FRIENDS["rule"]))["a"].total == 3100


@pytest.mark.parametrize(("found", "share"), [({}, 1.0), (THREE_QUARTERS, 0.76), (NARROW, 0.0)])
def test_the_work_of_a_stranger_without_states_is_estimated(found, share):
    convicted = streamed(STATELESS, proven(STATELESS), 6, a=found)
    later = streamed(STATELESS, convicted, 10, a=found)
    assert trust(later).share == pytest.approx(share)
    assert lines(later)["a"].total - lines(convicted)["a"].total == pytest.approx(1000 * share, abs=1)
