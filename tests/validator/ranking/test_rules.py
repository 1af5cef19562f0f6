"""The table asks the rule that a round names: `off`, a change of rules within a run, and faulty plugins."""

from dataclasses import dataclass, field, replace

import pytest

from fedgpt2.config import Ranking, ValidatorConfig
from fedgpt2.config.defaults import resolve
from fedgpt2.errors import SetupError, UsageError
from fedgpt2.setting_fields import plain
from fedgpt2.validator.ranking.off import Off
from fedgpt2.validator.ranking.replay import differences, replay
from fedgpt2.validator.ranking.table import (
    Table,
    advance,
    check_ranking,
    confirmed,
    distrusted,
    no_evidence,
    ranks,
    trust_in,
)
from fedgpt2.validator.ranking.verified.rule import Verified
from tests.support.records import miner_record, round_record
from tests.validator.ranking.test_accounts import RULE, after, audited, lines

OFF = plain(Ranking(rule="off"))


def unmeasured(number, evidence):
    return round_record(number, [miner_record("a", reason="late"), miner_record("b")], evidence=evidence)


def test_off_pays_nobody_and_says_why():
    table, record = advance(Table(), unmeasured(1, no_evidence(OFF)))
    assert [(line.hotkey, line.weight, line.refusals) for line in ranks(table)] == [("b", 0.0, 0), ("a", 0.0, 1)]
    assert all("--ranking.rule off" in miner.pay_sentence for miner in record.miners)


def test_a_run_that_goes_back_to_a_rule_continues_its_accounts():
    ranked = after(7, {"a": 0.0, "b": 1.0})
    paused, _ = advance(ranked, unmeasured(8, no_evidence(OFF)))
    assert [distrusted(table, "ab") for table in (ranked, paused)] == [{"a"}, set()]
    assert [confirmed(table, "b") for table in (ranked, paused)] == [True, False]
    assert trust_in(paused.under(RULE), "ab") == trust_in(ranked, "ab")


@dataclass(frozen=True)
class Unstorable:
    value: object = field(default_factory=object)


class Forgetful(Off):
    account = Unstorable


class Failing(Off):
    def advance(self, accounts, record):
        raise ZeroDivisionError("nothing to divide")


@pytest.mark.parametrize(
    ("name", "words"),
    [
        ("json:dumps", "expected a subclass of"),
        ("fedgpt2.validator.ranking.rule:RankingRule", "abstract"),
        (f"{__name__}:Forgetful", "unsupported"),
    ],
)
def test_a_plugin_that_is_no_usable_rule_is_refused_at_the_start(name, words):
    with pytest.raises(UsageError, match=f"^--ranking.rule {name}: .*{words}"):
        check_ranking(Ranking(rule=name))


def test_a_plugin_that_fails_is_named():
    evidence = no_evidence(plain(Ranking(rule=f"{__name__}:Failing")))
    with pytest.raises(SetupError, match=r"^--ranking.rule .*:Failing: ZeroDivisionError: nothing to divide$"):
        advance(Table(), unmeasured(1, evidence))


class Doubling(Verified):
    def lines(self, accounts, settings, number):
        return [replace(line, score=2 * line.score) for line in super().lines(accounts, settings, number)]


def test_a_plugin_derived_from_verified_pays_by_periods():
    settings = resolve(ValidatorConfig(ranking=Ranking(rule=f"{__name__}:Doubling", audits=64))).ranking
    table = Table()
    records = []
    for number in range(1, 31):
        table, record = advance(table, audited(number, {"a": 1.0, "b": 0.0}, rule=settings))
        records.append(record)
    assert lines(table)["a"].score == 2 * 30 * 1024
    assert distrusted(table, "ab") == {"b"}
    assert differences(records, [ranked for _, ranked in replay(records)]) == []
