"""Credit, pay and trust of miners with a work log, from checks whose results the tests choose."""

import msgspec
import numpy as np
import pytest

from fedgpt2.protocol.round_record import Check, decode_record, encode_record
from fedgpt2.validator.ranking.table import Table, advance, doubts_in, with_account_types

from .test_accounts import after, audited, lines, trust

TOKENS = 1024
PASSES = {}


def checked(table, **miners):
    """Add a round; each miner has the fields in which its check differs from a good one, or None for no check."""
    record = audited(table.round + 1, dict.fromkeys(miners))
    good = {"parts": (0, 1), "chance": 1.0, "cosine": 0.997, "alignment": 0.4}
    checks = tuple(Check(hotkey=name, **good | fields) for name, fields in miners.items() if fields is not None)
    evidence = msgspec.structs.replace(record.evidence, checks=checks, weak=())
    record = msgspec.structs.replace(record, evidence=evidence)
    return advance(table, decode_record(encode_record(record)))[0]


def honest_for(rounds, table):
    table = checked(table, a=PASSES)
    for _ in range(rounds - 1):
        table = checked(table, a=None)
    return table


def test_rounds_without_a_check_earn_their_tokens_and_trust():
    table = honest_for(30, Table())
    line = lines(table)["a"]
    assert (line.total, line.score, line.shortfall) == (30 * TOKENS, 30 * TOKENS, None)
    assert (trust(table).share, trust(table).history) == (1.0, 1.0)
    assert line.work.sentence(line.weight, line.unpaid).count("%") == 1
    assert with_account_types(msgspec.json.decode(msgspec.json.encode(table), type=Table)).accounts == table.accounts


def test_a_failed_check_costs_twice_the_rounds_that_it_stands_for_and_says_so():
    table = checked(honest_for(30, Table()), a={"cosine": 0.0, "chance": 0.1})
    line = lines(table)["a"]
    assert (line.total, line.score, trust(table).share) == (11 * TOKENS, 11 * TOKENS, 0.0)
    sentence = line.work.sentence(line.weight, line.unpaid)
    assert all(words in sentence for words in ("11,264", "round 31", "20,480"))


def test_checks_go_where_the_doubt_is():
    table = honest_for(9, Table())
    chances = [doubts_in(table).chances["a"]]
    for fields in [{"cosine": 0.0}] * 8 + [PASSES]:
        table = checked(table, a=fields)
        chances.append(doubts_in(table).chances["a"])
    assert chances == [0.1, *[1.0] * 7, 0.0, 1.0]


@pytest.mark.slow
@pytest.mark.parametrize("skips", [lambda chance, draw: draw < 0.2, lambda chance, draw: chance <= 0.1])
def test_skipping_some_rounds_earns_less_than_the_others_are_worth(skips):
    rng = np.random.default_rng(0)
    table, worked = Table(), 0
    for _ in range(1000):
        chance = max(0.1, doubts_in(table).chances.get("a", 1.0))
        works = not skips(chance, rng.random())
        table = checked(table, a={"cosine": float(works), "chance": chance} if rng.random() < chance else None)
        worked += works * TOKENS
    assert lines(table)["a"].total < worked
    assert lines(table)["a"].score < worked


def test_worthless_answers_end_the_pay_after_three_checks():
    table = Table()
    for _ in range(6):
        table = checked(table, a={"alignment": 0.002}, b=PASSES)
    assert (lines(table)["a"].total, lines(table)["a"].weight, trust(table).share) == (0, 0.0, 0.0)


def test_the_total_waits_for_the_first_audit_and_outlasts_an_absence_and_a_change_of_audit():
    table = checked(Table(), a=None)
    assert lines(table)["a"].total == 0
    table = after(25, {"b": 1.0}, after(3, {"a": 1.0}, checked(table, a=PASSES)))
    score = 4 * TOKENS  # the order before its first audit only counts in the total
    assert (lines(table)["a"].total, lines(table)["a"].score) == (5 * TOKENS, score)
    assert lines(table)["b"].total == 25 * TOKENS


def test_an_honest_miner_keeps_its_pay_while_all_alignments_fall():
    table = Table()
    for alignment in (0.8, 0.8, 0.8, 0.03):
        table = checked(table, **{name: {"alignment": alignment} for name in "abc"})
    for _ in range(3):
        table = checked(table, a={"alignment": 0.02}, b=None, c=None)
    assert lines(table)["a"].total == 7 * TOKENS
    for _ in range(3):
        table = checked(table, a={"alignment": 0.002}, b=None, c=None)
    assert not lines(table)["a"].weight


def test_every_round_of_the_probation_is_checked():
    chances = [doubts_in(honest_for(rounds, Table())).chances["a"] for rounds in range(1, 7)]
    assert chances == [1.0, 1.0, 1.0, 1.0, 1 / 6, 1 / 7]
