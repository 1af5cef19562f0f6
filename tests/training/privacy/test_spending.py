"""What runs spend of a data set's budget, and that no sequence of them takes more than the site allows."""

import math
import random
import re

import pytest
import torch

from fedgpt2.config.privacy import Privacy
from fedgpt2.errors import Refused, SetupError
from fedgpt2.miner.site.data_sets import statement
from fedgpt2.protocol.sites import Terms
from fedgpt2.training.privacy.accounting import COUNT_SHARE, cost_of, epsilon_of
from tests.training.privacy.home import DATA_SET, FIRST_EPOCH, ROWS, keyed, untied

LITTLE_NOISE = Terms(epsilon=400.0, epochs=2.0)
ALIKE = keyed([ROWS[b"other"]] * 100)


def weight_in(home, answer):
    """Return the weight that the units `ALIKE` have had in an `answer`."""
    return float(answer @ home.gradient(ROWS[b"other"])) / len(ALIKE)


def advised(text):
    return float(re.search(r"--privacy\.epsilon ([\d.]+)", str(text))[1])


@pytest.mark.parametrize("left", [0.0, 0.25, 1.5])
def test_a_second_run_gives_all_units_the_weight_that_is_left(home, left):
    terms = Terms(epsilon=100.0, epochs=1.0)
    home.epsilon = epsilon_of((1 + left) * cost_of(100.0))
    assert weight_in(home, home.start("one", ALIKE, terms).step(1, untied(1))) == pytest.approx(1, abs=0.01)
    weight = math.sqrt(min(1, left))
    assert home.start("another", ALIKE, terms).count() == pytest.approx(100 * weight, abs=3)
    assert weight_in(home, home.step(1, untied(1))) == pytest.approx(weight, abs=0.01)
    assert home.spent() == pytest.approx((1 + weight**2) * cost_of(100.0), rel=1e-4)


def test_a_site_with_a_lower_epsilon_than_the_run_shrinks_its_units_to_fit(home):
    home.epsilon = 50.0
    weight = weight_in(home, home.start(rows=ALIKE, terms=LITTLE_NOISE).step(1, untied(1)))
    assert weight == pytest.approx(math.sqrt(cost_of(50.0) / cost_of(400.0)), rel=0.03)


def test_a_run_that_is_given_up_leaves_what_its_later_epochs_would_take(home):
    home.start().count()
    assert home.spent() == pytest.approx(COUNT_SHARE * cost_of(8.0))
    home.step(2)
    assert home.spent() == pytest.approx(FIRST_EPOCH)
    assert 0.6 * cost_of(8.0) > FIRST_EPOCH
    home.step(3)
    assert home.spent() == pytest.approx(cost_of(8.0))


def test_a_restart_with_a_lower_limit_is_refused_and_costs_nothing(home):
    home.start().step(1)
    home.epsilon = 3.0
    with pytest.raises(Refused) as refused:
        home.start().step(3)
    assert home.spent() == pytest.approx(FIRST_EPOCH)
    home.epsilon = advised(refused.value)
    assert home.epsilon == 8
    home.start().step(3)


def test_a_run_whose_budget_another_has_taken_is_refused_with_advice_that_works(home):
    home.start("one").step(1)
    home.start("another").step(4)
    home.start("one").step(2)  # which it has paid for
    with pytest.raises(Refused) as refused:
        home.step(3)
    assert home.spent() == pytest.approx(cost_of(8.0))

    home.epsilon = advised(refused.value) - 0.1
    with pytest.raises(Refused):
        home.start("one").step(3)
    home.epsilon = advised(refused.value)
    home.start("one").step(3)
    home.step(4)
    assert home.epsilon - 0.1 < epsilon_of(home.spent()) <= home.epsilon


def test_a_run_that_has_not_begun_counts_anew_once_another_has_spent_the_budget(home):
    assert home.start("one", ALIKE).count() > 60
    home.start("another", ALIKE).step(4)
    assert home.start("one", ALIKE).count() < 40


def test_each_start_before_the_first_step_pays_for_a_new_count_and_a_repeated_question_for_none(home):
    counts = [[home.start(rows=ALIKE).count(), home.count()] for _ in range(8)]
    assert all(first == again for first, again in counts)
    assert len({first for first, _ in counts}) > 4
    assert home.spent() == pytest.approx(8 * COUNT_SHARE * cost_of(8.0), rel=0.05)


@pytest.mark.parametrize(("epsilon", "advice"), [(8.0, "--privacy.epsilon 12.3"), (400.0, "next to nothing")])
def test_a_site_that_has_spent_its_budget_is_told_what_another_run_needs(home, epsilon, advice):
    home.epsilon = epsilon
    home.start(terms=Terms(epsilon=epsilon, epochs=2.0)).step(3)
    assert advice in statement(home.account, DATA_SET, Privacy(str(epsilon)))
    assert "--privacy.epsilon" not in statement(home.account, DATA_SET, Privacy(str(epsilon)), in_run=True)


@pytest.mark.parametrize("own", [1.0, 8.0, 20.0])
def test_no_sequence_of_runs_takes_a_data_set_beyond_its_sites_own_epsilon(home, own):
    home.epsilon = own
    draw = random.Random(own)  # noqa: S311
    for run in range(12):
        home.start(f"{run:08}", terms=Terms(epsilon=draw.choice([0.5, 8.0, 400.0]), epochs=2.0)).count()
        if draw.random() < 0.5:
            home.step(draw.choice([1, 4]))
        assert home.spent() <= cost_of(own) * (1 + 1e-9)
    assert epsilon_of(home.spent()) == pytest.approx(own, rel=1e-3)


def fail(*_):
    raise TypeError("a fault of ours")


@pytest.mark.parametrize(
    ("hook", "cause"), [(fail, "a fault of ours"), (lambda _module, _read, rows: rows * torch.inf, "overflow")]
)
@pytest.mark.parametrize("done", [0, 2])
def test_a_fault_on_made_up_rows_stops_the_site_before_anything_is_paid(home, hook, cause, done):
    home.start()
    for step in range(done):
        home.step(step + 1)
    spent = home.spent()
    with home.model.get_submodule("wte").register_forward_hook(hook):
        for request in (lambda: home.step(done + 1), lambda: home.start().count(), lambda: home.step(done + 1)):
            with pytest.raises(SetupError, match=cause):
                request()
    assert home.spent() == spent == pytest.approx(FIRST_EPOCH if done else 0)
    home.step(done + 1)
    assert home.spent() > spent
