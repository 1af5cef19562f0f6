"""Miners that stream without states, whose checks estimate amounts of work. The tests choose their results."""

import msgspec
import numpy as np
import pytest
from msgspec.structs import replace

from fedgpt2.protocol.round_record import Check, PlanRecord, StreamRecord
from fedgpt2.types import Trust
from fedgpt2.validator.ranking.table import Table, advance, doubts_in, no_evidence, with_account_types
from fedgpt2.validator.ranking.verified.suspicion import Finding, Suspicion

from .test_accounts import RULE, after, audited, lines, trust
from .test_log_checks import TOKENS, checked

STREAM = StreamRecord(fragment=0, fragments=6, answer_bits=1, update_bits=2, steps=1, momentum=0.5, seconds=1.0)
GOOD = {"parts": (0, 1), "chance": 0.1, "steps": 6, "cosine": 0.9, "coverage": 0.99, "alignment": 0.04}
THREE_QUARTERS = {"cosine": 0.8, "coverage": 0.88}
NARROW = {"cosine": 0.63}
BLANK = {"cosine": 0.0, "coverage": 0.1}
WORTHLESS = {"alignment": 0.0}
TRUSTED = Trust(1.0, proven=True, history=1.0)


def streaming_round(table, **miners):
    """Each miner has the fields in which its check differs from a good one, or None for no check."""
    miners = {"b": {}, "c": {}, "d": {}} | miners
    checks = tuple(Check(hotkey=name, **GOOD | fields) for name, fields in miners.items() if fields is not None)
    evidence = replace(no_evidence(RULE), checks=checks, weak=tuple(miners))
    plan = PlanRecord(limit="time", streaming=STREAM)
    return replace(audited(table.round + 1, dict.fromkeys(miners)), plan=plan, evidence=evidence)


def streamed(table, rounds=1, **miners):
    for _ in range(rounds):
        table, _ = advance(table, streaming_round(table, **miners))
    return table


@pytest.fixture(scope="module")
def proven():
    return streamed(Table(), 12, a={})


@pytest.mark.parametrize("bad", [THREE_QUARTERS, NARROW, BLANK, WORTHLESS])
def test_one_bad_check_costs_nothing_and_is_followed_up(proven, bad):
    table = streamed(proven, a=bad)
    assert lines(table)["a"].total == 13 * TOKENS
    assert lines(table)["a"].shortfall == lines(table)["b"].shortfall
    assert "failed" not in (lines(table)["a"].shortfall or "")
    assert trust(table) == TRUSTED
    assert doubts_in(table).chances["a"] == 1.0
    assert doubts_in(streamed(table, a={})).chances["a"] < 0.1


@pytest.mark.parametrize(
    ("bad", "checks", "most"), [(THREE_QUARTERS, 6, 0.8), (NARROW, 6, 0.1), (BLANK, 3, 0.0), (WORTHLESS, 6, 0.0)]
)
def test_nothing_is_lost_before_a_verdict_and_the_weight_with_it(proven, bad, checks, most):
    table = streamed(streamed(proven, 9, a=None), checks - 1, a=bad)
    assert lines(table)["a"].total == table.round * TOKENS
    assert not trust(table).proven
    table = streamed(table, a=bad)
    assert lines(table)["a"].total < table.round * TOKENS
    assert trust(table).share <= most
    assert with_account_types(msgspec.json.decode(msgspec.json.encode(table), type=Table)) == table


@pytest.mark.parametrize(("cosine", "is_suspicious"), [(0.83, False), (0.5, True)])
def test_beside_exact_newcomers_a_miner_may_drift_as_much_as_the_host(cosine, is_suspicious):
    """The cosines are those of seeded group 88."""
    exact = {"cosine": 1.0, "coverage": 1.0}
    table = Table()
    for _ in range(6):
        record = streaming_round(table, a={"cosine": cosine}, b=exact, c=exact, d={"cosine": 0.86})
        table, _ = advance(table, replace(record, evidence=replace(record.evidence, hosts=("d",))))
    assert (lines(table)["a"].total < 6 * TOKENS) == is_suspicious


@pytest.mark.parametrize(("rounds", "is_barred"), [(5, False), (7, True)])
def test_five_slightly_negative_effects_are_no_proof_of_harm(rounds, is_barred):
    """The five are an honest newcomer's, with orders of one or two sequences."""
    effects = [(-0.0156, -0.012), (-0.0058, 0.0038), (-0.0086, 0.0055), (-0.0059, 0.01), (-0.0133, 0.0062)]
    table = Table()
    for own, other in (2 * effects)[:rounds]:
        record = streaming_round(table, a={})
        evidence = replace(record.evidence, effects={"a": own, "b": other})
        table, _ = advance(table, replace(record, evidence=evidence))
    assert (trust(table).share == 0) == is_barred


def test_a_repaired_miner_recovers_but_not_by_a_round_without_a_log(proven):
    table = streamed(proven, 20, a=BLANK)
    assert trust(streamed(table, 5, a={})) == TRUSTED
    assert trust(streamed(after(1, {"a": 1.0}, table), a=BLANK)).share == 0.0


def test_the_verdict_of_an_exact_check_holds_when_streaming_begins():
    assert lines(streamed(checked(Table(), a={"cosine": 0.0}), 2, a=BLANK))["a"].weight == 0.0


def test_drift_that_all_miners_share_is_no_evidence(proven):
    cosines = {"a": 0.04, "b": 0.15, "c": 0.18, "d": 0.21}
    table = streamed(proven, 10, **{name: {"cosine": each, "coverage": 0.6} for name, each in cosines.items()})
    assert trust(table) == TRUSTED


def test_a_check_is_not_compared_with_those_from_before_the_weights_drifted():
    table = streamed(streamed(Table(), 2, a={}), 10, a={"cosine": 0.3}, b=None, c=None, d=None)
    assert trust(table) == TRUSTED


@pytest.mark.parametrize("hostile", [BLANK | {"alignment": -1.0}, {"cosine": 1.0, "coverage": 1.0, "alignment": 1.0}])
def test_a_minority_can_neither_accuse_nor_cover_another_miner(proven, hostile):
    table = streamed(proven, 8, a=THREE_QUARTERS, e={}, x=hostile)
    assert trust(table).share < 0.8
    assert trust(table, "b") == TRUSTED


@pytest.mark.slow
@pytest.mark.parametrize("skips", [lambda chance, draw: draw < 0.25, lambda chance, draw: chance < 1])
def test_working_in_some_rounds_or_only_when_watched_does_not_pay(proven, skips):
    rng = np.random.default_rng(0)
    table = proven
    worked = table.round * TOKENS
    for _ in range(600):
        chance = max(0.1, doubts_in(table).chances["a"])
        works = not skips(chance, rng.random())
        check = {} if works else BLANK
        table = streamed(table, a=check if rng.random() < chance else None)
        worked += works * TOKENS
    assert lines(table)["a"].total < worked


@pytest.mark.slow
def test_false_alarms_are_as_rare_as_stated():
    findings = [Finding.SUSPICIOUS, Finding.BLANK, Finding.PASSED]
    drawn = np.random.default_rng(0).choice(3, 200_000, p=[1 / 15, 1 / 1000, 14 / 15 - 1 / 1000])
    suspicion = Suspicion()
    verdicts = 0
    for index in drawn:
        suspicion = suspicion.after(findings[index])
        if suspicion.convicted:
            verdicts += 1
            suspicion = Suspicion()
    assert 0 < verdicts <= len(drawn) / 10_000
