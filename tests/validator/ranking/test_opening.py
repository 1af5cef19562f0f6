"""A ranking that begins at opening accounts: later rounds, a resume to before them, and plugins."""

from contextlib import closing

import pytest

from fedgpt2.errors import RunDirectoryError, UsageError
from fedgpt2.run.ledger.ledger import Ledger
from fedgpt2.validator.migrated_accounts import opening_accounts
from fedgpt2.validator.ranking.off import Off
from fedgpt2.validator.ranking.replay import differences, replay
from fedgpt2.validator.ranking.stored_ranking import RankedAgain, last_ranking, opening_table
from fedgpt2.validator.ranking.table import ranks
from tests.validator.ranking.runs import SENDER, write_run
from tests.validator.ranking.worlds import checked_rounds, fold, rule

WORK = {"a": 1.0, "b": 0.8, "debtor": 0.1}
PLUGIN = f"{__name__}:Counting"


class Counting(Off):
    pass


def opened(folder, rounds):
    write_run(folder, rounds)
    ledger = Ledger(folder / "ledger.sqlite")
    ledger.commit_opening(opening_accounts(ledger))
    return closing(ledger)


def go_on(ledger, rounds):
    for _, record in replay(rounds, table=opening_table(ledger)):
        ledger.commit_round(record, sender=SENDER)


@pytest.mark.parametrize("name", ["verified", "off", PLUGIN])
def test_later_rounds_are_ranked_as_if_the_ranking_had_never_begun_anew(tmp_path, name):
    rounds = checked_rounds(WORK, 12, rule(rule=name, period=4))
    with opened(tmp_path, rounds[:5]) as ledger:
        go_on(ledger, rounds[5:])
        again = RankedAgain(ledger, [PLUGIN])
        assert (again.kept, differences(ledger.records(), again)) == (5, [])
        assert again.lines() == ranks(fold(rounds).table)


def test_a_resume_to_an_earlier_checkpoint_keeps_the_accounts(tmp_path):
    rounds = checked_rounds(WORK, 6)
    with opened(tmp_path, rounds) as ledger:
        before = last_ranking(ledger)
        ledger.commit_resume(2, ledger.attempt() + 1)
        assert last_ranking(ledger) == before
        go_on(ledger, rounds[2:3])
        best = last_ranking(ledger)[0]
        assert (best.total, best.presence) == (7000, 1.0)


def test_opening_accounts_cannot_make_a_reader_import_a_plugin(tmp_path):
    rounds = checked_rounds(WORK, 2)
    with opened(tmp_path, checked_rounds(WORK, 1)) as ledger:
        accounts = ledger.opening_accounts().accounts.replace('"verified"', '"no_such_module:Rule"')
        ledger.commit_opening(accounts)
        ledger.commit_round(fold(rounds).records[1], sender=SENDER)
        with pytest.raises(UsageError, match="trust it"):
            last_ranking(ledger)


def test_damaged_opening_accounts_are_named(tmp_path):
    with opened(tmp_path, checked_rounds(WORK, 1)) as ledger:
        ledger.commit_opening('{"lines": 1}')
        with pytest.raises(RunDirectoryError, match="opening accounts"):
            opening_table(ledger)
