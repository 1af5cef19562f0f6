"""Miners that stream without states, whose checks estimate amounts of work. The tests choose their results."""

import msgspec
import numpy as np
import pytest
from msgspec.structs import replace

from fedgpt2.protocol.round_record import Check, PlanRecord, StreamRecord
from fedgpt2.types import Trust
from fedgpt2.validator.ranking.replay import differences, is_current, replay
from fedgpt2.validator.ranking.table import Table, advance, doubts_in, no_evidence, with_account_types
from fedgpt2.validator.ranking.verified.rule import VERIFIED
from fedgpt2.validator.ranking.verified.sequential import Finding, Suspicion

from .test_accounts import after, audited, lines, rule_of, trust
from .test_checks import TOKENS, checked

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
    weak = tuple(miners) if table.rule.period else msgspec.UNSET
    evidence = replace(no_evidence(rule_of(table)), checks=checks, weak=weak)
    plan = PlanRecord(limit="time", streaming=STREAM)
    return replace(audited(table.round + 1, dict.fromkeys(miners)), plan=plan, evidence=evidence)


def streamed(table, rounds=1, **miners):
    for _ in range(rounds):
        table, _ = advance(table, streaming_round(table, **miners))
    return table


@pytest.fixture(scope="module")
def proven(empty):
    return streamed(empty, 12, a={})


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
def test_a_verdict_takes_back_what_was_credited_meanwhile(bad, checks, most):
    proven = streamed(Table(), 12, a={})
    table = streamed(streamed(proven, 9, a=None), checks - 1, a=bad)
    assert lines(table)["a"].total == table.round * TOKENS
    assert not trust(table).proven
    table = streamed(table, a=bad)
    assert lines(table)["a"].total <= (12 + most * (9 + checks)) * TOKENS
    assert trust(table).share <= most
    assert with_account_types(msgspec.json.decode(msgspec.json.encode(table), type=Table)) == table


@pytest.mark.parametrize(("cosine", "is_suspicious"), [(0.83, False), (0.5, True)])
def test_beside_exact_newcomers_a_miner_may_drift_as_much_as_the_host(empty, cosine, is_suspicious):
    """The cosines are those of seeded group 88."""
    exact = {"cosine": 1.0, "coverage": 1.0}
    table = empty
    for _ in range(6):
        record = streaming_round(table, a={"cosine": cosine}, b=exact, c=exact, d={"cosine": 0.86})
        table, _ = advance(table, replace(record, evidence=replace(record.evidence, hosts=("d",))))
    assert (lines(table)["a"].total < 6 * TOKENS) == is_suspicious


def test_the_others_are_checked_along_with_a_miner_on_probation_so_that_its_check_can_clear_it():
    proven = streamed(Table(), 12, a={})
    table = streamed(streamed(proven, 3, a=THREE_QUARTERS), a={})
    assert not trust(table).proven
    chances = doubts_in(table).chances
    assert chances["b"] == chances["a"] < 1

    cleared = streamed(table, a={})
    assert trust(cleared).proven
    for later in (cleared, streamed(table), streamed(table, 3, a=BLANK)):  # or it has left, or is convicted
        assert doubts_in(later).chances["b"] < doubts_in(later).chances["a"]


@pytest.mark.parametrize(
    ("empty", "revision", "rounds", "is_barred"),
    [
        ("today", VERIFIED.revision, 5, False),
        ("today", VERIFIED.revision, 7, True),
        ("frozen", 10, 5, False),
        ("frozen", 10, 7, True),
        ("frozen", 9, 5, True),
    ],
    indirect=["empty"],
)
def test_five_slightly_negative_effects_are_no_proof_of_harm(empty, revision, rounds, is_barred):
    """The five are an honest newcomer's, with orders of one or two sequences. Released rounds keep their verdict."""
    effects = [(-0.0156, -0.012), (-0.0058, 0.0038), (-0.0086, 0.0055), (-0.0059, 0.01), (-0.0133, 0.0062)]
    table = empty
    for own, other in (2 * effects)[:rounds]:
        record = streaming_round(table, a={})
        evidence = replace(record.evidence, revision=revision, effects={"a": own, "b": other})
        table, _ = advance(table, replace(record, evidence=evidence))
    assert (trust(table).share == 0) == is_barred


def test_a_repaired_miner_recovers_but_not_by_a_round_without_a_log(proven):
    table = streamed(proven, 20, a=BLANK)
    assert trust(streamed(table, 5, a={})) == TRUSTED
    assert trust(streamed(after(1, {"a": 1.0}, table), a=BLANK)).share == 0.0


def test_the_verdict_of_an_exact_check_holds_when_streaming_begins(empty):
    assert lines(streamed(checked(empty, a={"cosine": 0.0}), 2, a=BLANK))["a"].weight == 0.0


def test_drift_that_all_miners_share_is_no_evidence(proven):
    cosines = {"a": 0.04, "b": 0.15, "c": 0.18, "d": 0.21}
    table = streamed(proven, 10, **{name: {"cosine": each, "coverage": 0.6} for name, each in cosines.items()})
    assert trust(table) == TRUSTED


def test_a_check_is_not_compared_with_those_from_before_the_weights_drifted(empty):
    table = streamed(streamed(empty, 2, a={}), 10, a={"cosine": 0.3}, b=None, c=None, d=None)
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


def test_a_released_streaming_round_keeps_its_verdict_and_is_still_checked_by_a_replay():
    record = streaming_round(Table(), a=BLANK)
    _, stored = advance(Table(), replace(record, evidence=replace(record.evidence, revision=8)))
    assert {miner.hotkey for miner in stored.miners if not miner.pay} == {"a"}
    assert is_current(stored)
    forged = replace(stored, miners=tuple(replace(miner, pay=0.25) for miner in stored.miners))
    assert differences([forged], [ranked for _, ranked in replay([forged])])
