"""Every stored run keeps the totals, credit, debts and verdicts that its own release prints."""

import json
import sqlite3
from contextlib import closing
from pathlib import Path

import msgspec
import pytest

import fedgpt2
from fedgpt2.cli.main import main
from fedgpt2.protocol.pay import Period
from fedgpt2.run.ledger.ledger import Ledger
from fedgpt2.run.migration.in_place import upgrade
from fedgpt2.validator.migrated_accounts import RANKING_CONVERSION
from fedgpt2.validator.ranking.replay import differences, replay
from fedgpt2.validator.ranking.stored_ranking import opening_table
from fedgpt2.validator.ranking.table import distrusted, doubts_in, payout, ranks, trust_in
from tests.released import archives, make_ninth
from tests.released.archives import unpack
from tests.support.platforms import needs_world
from tests.world.machines import play

pytestmark = pytest.mark.slow

RUNS = [
    *archives.ARCHIVES,
    *archives.FIFTH_FLAGS,
    *archives.SIXTH_FLAGS,
    *archives.SEVENTH_FLAGS,
    *archives.EIGHTH_FLAGS,
    *make_ninth.FLAGS,
    "host",
]


def printed_by_its_release(run):
    """Return the lines of the run's ranking by hotkey."""
    return {line["hotkey"]: line for line in json.loads(run.with_suffix(".ranking.json").read_text())["miners"]}


def opening_of(run):
    """Return the table at which the run goes on."""
    opened = fedgpt2.open_run(run)
    with closing(Ledger(opened.folder / "ledger.sqlite", reading=True)) as ledger:
        return opening_table(ledger)


def ranking(run, capsys, *flags):
    capsys.readouterr()
    assert main(["ranking", "--run.dir", str(run), *flags]) == 0
    return capsys.readouterr().out


def edit_meta(run, sql, *values):
    with closing(sqlite3.connect(run / "ledger.sqlite")) as db, db:
        db.execute(sql, values)


def assert_same_amounts(table, before):
    lines = {line.hotkey: line for line in ranks(table)}
    assert lines.keys() == before.keys()
    for hotkey, line in lines.items():
        for key in ("total", "credit", "payout"):
            assert (getattr(line, key) or 0) == (before[hotkey].get(key) or 0), key
        assert (line.rounds, line.refusals) == (before[hotkey]["rounds"], before[hotkey]["refusals"])


@pytest.mark.parametrize("name", RUNS)
def test_the_table_and_history_are_shown_and_the_accounts_copied(name, tmp_path, capsys):
    run = unpack(name, tmp_path)
    before = printed_by_its_release(run)
    upgrade(run, print, RANKING_CONVERSION)

    shown = json.loads(ranking(run, capsys, "--json", "--replay"))
    assert [line["hotkey"] for line in shown["miners"]] == list(before)
    assert all(before[line["hotkey"]].items() <= line.items() for line in shown["miners"])
    assert (shown["replay"]["kept"], shown["replay"]["differences"]) == (shown["round"], [])
    text = ranking(run, capsys, "--replay")
    assert all(words in text for words in (*before, "not recomputed", "hash chain is intact"))

    hotkey, line = next(iter(before.items()))
    assert len(json.loads(ranking(run, capsys, "--miner", hotkey, "--json"))["rounds"]) == line["rounds"]
    assert len(ranking(run, capsys, "--miner", hotkey).splitlines()) == 2 + line["rounds"]

    table = opening_of(run)
    assert_same_amounts(table, before)
    assert not doubts_in(table).open_checks
    assert table.rule.rule in ("verified", "off")


@pytest.mark.parametrize("name", ["default", "streaming", "checked", "staked", "logged", "audited", "host", "subnet"])
def test_a_run_whose_table_a_resume_has_deleted_has_the_same_accounts(name, tmp_path):
    run = unpack(name, tmp_path)
    before = printed_by_its_release(run)
    convicted = distrusted(opening_of(run), before)
    edit_meta(run, "DELETE FROM meta WHERE key = 'ranking'")

    table = opening_of(run)
    assert_same_amounts(table, before)
    assert distrusted(table, before) == convicted
    shares = {line.hotkey: line.weight for line in fedgpt2.open_run(run).ranking()}
    assert shares == pytest.approx({hotkey: line["weight"] for hotkey, line in before.items()})


@pytest.mark.parametrize("name", ["checked", "staked", "audited", "host", "subnet"])
def test_the_convicted_miner_stays_so_and_no_other_becomes_it(name, tmp_path):
    run = unpack(name, tmp_path)
    *others, last = printed_by_its_release(run)
    assert distrusted(opening_of(run), [*others, last]) == {last}


@pytest.mark.parametrize("name", make_ninth.FLAGS)
def test_todays_rule_pays_as_0_7_0_and_keeps_its_trust(name, tmp_path):
    run = unpack(name, tmp_path)
    records = list(fedgpt2.open_run(run).records())
    tables, ranked = zip(*replay(records), strict=True)
    assert differences(records, ranked) == []
    miners = printed_by_its_release(run)
    assert trust_in(opening_of(run), miners) == trust_in(tables[-1], miners)


def test_a_payout_since_the_last_round_is_neither_repeated_nor_given_what_it_held_back(tmp_path):
    """Version 0.5 did not store whom a payout had held back."""
    run = unpack("stopped", tmp_path)
    before = printed_by_its_release(run)
    checked, other = sorted(before, key=lambda hotkey: -before[hotkey]["at_stake"])
    edit_meta(run, "INSERT INTO meta VALUES ('payout', ?)", msgspec.json.encode({"period": Period(1, 0, 1)}).decode())

    table = opening_of(run)
    assert payout(table, Period(1, 0, 1)) == {other: before[other]["credit"]}
    assert payout(table, Period(2, 1, 2)) == {checked: before[checked]["credit"]}


@needs_world
@pytest.mark.usefixtures("short_samples")
def test_a_subnet_goes_on_and_pays_each_token_once(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    run = unpack("subnet", Path())
    before = printed_by_its_release(run)
    *honest, debtor = before

    async def scene(world):
        subnet = make_ninth.stored_subnet(world)
        validator, *_ = make_ninth.start_subnet(world, subnet)
        await validator.wait(2.1 * subnet.epoch_seconds)
        await validator.end()
        return subnet.chain, validator.records

    chain, records = play(scene, ".", log=print)
    shown = json.loads(ranking(run, capsys, "--json", "--replay"))
    after = {line["hotkey"]: line for line in shown["miners"]}
    assert shown["replay"]["rounds"] - shown["replay"]["kept"] == len(records) > 0

    payouts = {}  # by the block before which they were earned
    for table, _ in replay(records, table=opening_of(run)):
        payouts[table.period.paid_until] = payout(table, table.period)
    assert list(payouts) == [130, 140, 150]
    assert payouts[130] == {hotkey: before[hotkey]["payout"] for hotkey in honest}
    for hotkey in honest:
        earned = after[hotkey]["total"] - before[hotkey]["total"]
        worked = sum(each.tokens for record in records for each in record.miners if each.hotkey == hotkey)
        assert earned == pytest.approx(worked, rel=0.01)  # in so small a model, a check may miss a few tokens
        paid = payouts[140][hotkey] + payouts[150][hotkey]
        assert paid + after[hotkey]["credit"] == pytest.approx(before[hotkey]["credit"] + earned, abs=1)
    assert after[debtor]["credit"] == before[debtor]["credit"] < 0

    assert [block // make_ninth.TEMPO for block, _, _ in chain.weights] == [10, 11, 12, 13, 14, 15]  # one in an epoch
    for epoch, tokens in zip(chain.epochs, payouts.values(), strict=False):
        assert epoch.pay == pytest.approx({key: each / sum(tokens.values()) for key, each in tokens.items()}, abs=1e-4)
