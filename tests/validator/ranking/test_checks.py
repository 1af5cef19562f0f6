"""Credit, pay and trust of miners with a work log, from checks whose results the tests choose."""

import msgspec
import numpy as np
import pytest

from fedgpt2.protocol.round_record import Check, decode_record, encode_record
from fedgpt2.validator.ranking.table import Table, advance, doubts_in, with_account_types

from .test_accounts import after, audited, by_rule, lines, rule_of, trust

TOKENS = 1024
PASSES = {}


def checked(table, **miners):
    """Add a round; each miner has the fields in which its check differs from a good one, or None for no check."""
    record = audited(table.round + 1, dict.fromkeys(miners), rule=rule_of(table))
    good = {"parts": (0, 1), "chance": 1.0, "cosine": 0.997, "alignment": 0.4}
    checks = tuple(Check(hotkey=name, **good | fields) for name, fields in miners.items() if fields is not None)
    weak = tuple(check.hotkey for check in checks if check.steps) if table.rule.period else msgspec.UNSET
    evidence = msgspec.structs.replace(record.evidence, checks=checks, weak=weak)
    record = msgspec.structs.replace(record, evidence=evidence)
    return advance(table, decode_record(encode_record(record)))[0]


def honest_for(rounds, table):
    table = checked(table, a=PASSES)
    for _ in range(rounds - 1):
        table = checked(table, a=None)
    return table


def test_rounds_without_a_check_earn_their_tokens_and_trust(empty):
    table = honest_for(30, empty)
    line = lines(table)["a"]
    paid_rounds = by_rule(table, today=30, frozen=20)
    assert (line.total, line.score, line.shortfall) == (30 * TOKENS, paid_rounds * TOKENS, None)
    assert (trust(table).share, trust(table).history) == (1.0, 1.0)
    assert line.work.sentence(line.weight, line.unpaid).count("%") == 1
    assert with_account_types(msgspec.json.decode(msgspec.json.encode(table), type=Table)).accounts == table.accounts


def test_a_failed_check_costs_twice_the_rounds_that_it_stands_for_and_says_so(empty):
    table = checked(honest_for(30, empty), a={"cosine": 0.0, "chance": 0.1})
    line = lines(table)["a"]
    score = by_rule(table, today=11 * TOKENS, frozen=0)
    assert (line.total, line.score, trust(table).share) == (11 * TOKENS, score, 0.0)
    sentence = line.work.sentence(line.weight, line.unpaid)
    assert all(words in sentence for words in ("11,264", "round 31", "20,480"))


def test_checks_go_where_the_doubt_is(empty):
    table = honest_for(9, empty)
    chances = [doubts_in(table).chances["a"]]
    for fields in [{"cosine": 0.0}] * 8 + [PASSES]:
        table = checked(table, a=fields)
        chances.append(doubts_in(table).chances["a"])
    assert chances == [0.1, *[1.0] * 7, 0.0, 1.0]


@pytest.mark.slow
@pytest.mark.parametrize("skips", [lambda chance, draw: draw < 0.2, lambda chance, draw: chance <= 0.1])
def test_skipping_some_rounds_earns_less_than_the_others_are_worth(skips):
    rng = np.random.default_rng(0)
    table, worked, paid = Table(), 0, 0.0
    for _ in range(1000):
        chance = max(0.1, doubts_in(table).chances.get("a", 1.0))
        works = not skips(chance, rng.random())
        table = checked(table, a={"cosine": float(works), "chance": chance} if rng.random() < chance else None)
        worked += works * TOKENS
        paid += lines(table)["a"].score / 20
    assert lines(table)["a"].total < worked
    assert paid < worked


@pytest.mark.parametrize("hostile", [0.0, 1.0])
def test_a_quarter_of_the_miners_cannot_move_the_usual_drift(empty, hostile):
    cosines = {"a": 0.6, "b": 0.65, "c": 0.7, "d": 0.7, "e": 0.75, "lazy": 0.25, "x": hostile, "y": hostile}
    found = lines(checked(empty, **{name: {"steps": 3, "cosine": value} for name, value in cosines.items()}))
    assert [found[name].total for name in "abcde"] == [TOKENS] * 5
    assert found["lazy"].total < TOKENS / 4


def test_half_of_the_text_does_not_pass_for_drift(empty):
    drifted = {"steps": 3, "cosine": 0.75}
    found = lines(checked(empty, a=drifted, b=drifted, half=drifted | {"coverage": 0.55}))
    assert found["half"].total < found["a"].total / 2 == TOKENS / 2


def test_worthless_answers_end_the_pay_after_three_checks(empty):
    table = empty
    for _ in range(6):
        table = checked(table, a={"alignment": 0.002}, b=PASSES)
    total = by_rule(table, today=0, frozen=2 * TOKENS)
    assert (lines(table)["a"].total, lines(table)["a"].weight, trust(table).share) == (total, 0.0, 0.0)


def test_the_total_waits_for_the_first_audit_and_outlasts_an_absence_and_a_change_of_audit(empty):
    table = checked(empty, a=None)
    assert lines(table)["a"].total == 0
    table = after(25, {"b": 1.0}, after(3, {"a": 1.0}, checked(table, a=PASSES)))
    score = by_rule(table, today=4 * TOKENS, frozen=0)  # the order before its first audit only counts in the total
    assert (lines(table)["a"].total, lines(table)["a"].score) == (5 * TOKENS, score)
    assert lines(table)["b"].total == 25 * TOKENS


def test_an_honest_miner_keeps_its_pay_while_all_alignments_fall(empty):
    table = empty
    for alignment in (0.8, 0.8, 0.8, 0.03):
        table = checked(table, **{name: {"alignment": alignment} for name in "abc"})
    for _ in range(3):
        table = checked(table, a={"alignment": 0.02}, b=None, c=None)
    assert lines(table)["a"].total == 7 * TOKENS
    for _ in range(3):
        table = checked(table, a={"alignment": 0.002}, b=None, c=None)
    assert not lines(table)["a"].weight


def test_every_round_of_the_probation_is_checked(empty):
    chances = [doubts_in(honest_for(rounds, empty)).chances["a"] for rounds in range(1, 7)]
    assert chances == [1.0, 1.0, 1.0, 1.0, 1 / 6, 1 / 7]
