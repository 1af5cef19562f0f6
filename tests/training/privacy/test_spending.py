"""What runs spend of a row's budget, and that no sequence of them takes more than the site allows."""

import math
import random

import pytest

from fedgpt2.config.privacy import Privacy
from fedgpt2.data.sites.protected_rows import Units
from fedgpt2.errors import Refused
from fedgpt2.miner.site.privacy_account import statement
from fedgpt2.protocol.sites import Schedule, Terms
from fedgpt2.training.privacy.accounting import cost_of, epsilon_of
from tests.training.privacy.home import FIRST_EPOCH, ROWS, UNITS


def test_rows_that_have_spent_their_budget_have_no_effect_and_fresh_ones_all_of_it(home):
    home.start("one", {b"other": ROWS[b"other"]}).step(4)
    weights = home.start("another").site.record.pay(b"-", UNITS, ROWS, cost_of(8.0), 1.0)
    assert weights == {b"planted": 1.0, b"other": pytest.approx(0.1, abs=1e-3)}  # what no count has taken
    assert home.start("a third").site.record.pay(b"-", UNITS, ROWS, cost_of(8.0), 1.0) == {
        b"planted": 0.0,
        b"other": 0.0,
    }


def test_a_restart_with_a_lower_limit_is_refused_and_costs_no_row_its_part(home):
    record = home.start().site.record
    record.pay(b"-", UNITS, ROWS, cost_of(8.0), 0.5)
    record.account.limit = cost_of(3.0)
    with pytest.raises(Refused, match=r"--privacy\.epsilon 8;"):
        record.pay(b"-", UNITS, ROWS, cost_of(8.0), 1.0)
    record.account.limit = cost_of(8.0)
    assert record.pay(b"-", UNITS, ROWS, cost_of(8.0), 1.0) == dict.fromkeys(ROWS, 1.0)


def test_a_run_that_is_given_up_leaves_what_its_later_epochs_would_take(home):
    home.start().site.count()
    home.step(2)
    assert list(home.spent().values()) == pytest.approx([FIRST_EPOCH] * 2)
    assert 0.6 * cost_of(8.0) > FIRST_EPOCH


def test_rows_leave_a_run_whose_later_epochs_another_has_taken_and_their_owner_is_told(home):
    home.start("one").step(1)
    home.start("another").step(4)
    home.start("one").step(3)
    assert max(home.spent().values()) <= cost_of(8.0) * (1 + 1e-9)
    assert any("no budget left" in line for line in home.lines)


def test_a_run_that_has_not_begun_counts_anew_once_another_has_spent_the_budget(home):
    rows = dict.fromkeys((bytes([number]) for number in range(100)), ROWS[b"other"])
    assert home.start("one", rows).site.count().rows > 60
    home.start("another", rows).step(4)
    assert home.start("one", rows).site.count().rows < 40


def test_whether_rows_are_counted_anew_does_not_show_which_of_them_a_template_has_let_through(home):
    rows = dict.fromkeys((bytes([number]) for number in range(100)), ROWS[b"other"])
    counts = {home.start(rows=rows | dict.fromkeys(list(rows)[:first])).site.count() for first in range(8)}
    assert len(counts) == 1


@pytest.mark.parametrize(("epsilon", "advice"), [(8.0, "--privacy.epsilon 12.3"), (400.0, "next to nothing")])
def test_a_site_whose_rows_have_spent_their_budget_is_told_what_another_run_needs(home, monkeypatch, epsilon, advice):
    monkeypatch.setenv("XDG_STATE_HOME", str(home.folder / "state"))
    home.epsilon = epsilon
    terms = Terms(epsilon=epsilon, epochs=2.0)
    home.start("one", terms=terms).site.count()
    home.step(4)
    assert advice in statement(Units(UNITS), Privacy(str(epsilon)))


def test_a_site_in_the_last_epoch_of_its_run_is_not_advised_to_begin_another(home, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(home.folder / "state"))
    record = home.start().site.record
    home.site.count()
    assert not record.is_under_way()
    home.step(3)
    assert "--privacy.epsilon" not in statement(Units(UNITS), Privacy("8"), in_run=record.is_under_way())
    home.step(4)
    assert "--privacy.epsilon" in statement(Units(UNITS), Privacy("8"), in_run=record.is_under_way())


@pytest.mark.parametrize("own", [1.0, 8.0, 20.0])
def test_no_sequence_of_runs_takes_a_row_beyond_its_sites_own_epsilon(home, own):
    home.epsilon = own
    draw = random.Random(own)  # noqa: S311
    for run in range(12):
        terms = Terms(epsilon=draw.choice([0.5, 8.0, 400.0]), epochs=2.0)
        home.start(f"{run:08}", terms=terms).site.count()
        if draw.random() < 0.5:
            home.step(draw.choice([1, 4]))
    assert [epsilon_of(cost) for cost in home.spent().values()] == pytest.approx([own] * 2, rel=1e-3)


def test_a_site_with_a_lower_epsilon_than_the_run_shrinks_its_rows_to_fit(home):
    home.epsilon = 50.0
    terms = Terms(epsilon=400.0, epochs=2.0)
    schedule = Schedule(steps_per_epoch=1, fresh=(1.0,), tied=(0.0,), batch=1.0)
    rows = {bytes([number]): ROWS[b"other"] for number in range(30)}
    along = home.start(rows=rows, terms=terms).step(1, schedule) @ home.gradient(ROWS[b"other"])
    assert float(along) / 30 == pytest.approx(math.sqrt(cost_of(50.0) / cost_of(400.0)), rel=0.03)


def test_a_row_that_is_added_after_the_first_step_takes_no_part(home):
    terms = Terms(epsilon=400.0, epochs=2.0)
    home.epsilon = 400.0
    schedule = Schedule(steps_per_epoch=1, fresh=(1.0, 1.0), tied=(0.0, 0.0), batch=1.0)
    home.start(rows={b"other": ROWS[b"other"]}, terms=terms).step(1, schedule)
    rest = home.start(terms=terms).step(2, schedule) - home.gradient(ROWS[b"other"])
    assert abs(rest @ home.gradient(ROWS[b"planted"])) < 0.3
    assert any("take no part" in line for line in home.lines)
