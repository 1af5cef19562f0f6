"""A hostile host plants a person at a site, and can tell no more of them than ε allows."""

import itertools
import math
import random
import shutil

import msgspec
import numpy as np
import pytest
import torch

from fedgpt2.data.packing.examples import Example
from fedgpt2.training.privacy import mechanism
from fedgpt2.training.privacy.accounting import COUNT_SHARE, SIZE_SHARE, STEP_SHARE, cost_of
from fedgpt2.training.privacy.noise import mixing, standard_deviation
from fedgpt2.training.privacy.sizes import SENSITIVITY, Sizes, cells_of
from tests.training.privacy.home import ROWS, SCHEDULE, keyed, untied
from tests.training.privacy.site import random_rows

MU = 1.67  # of ε = 8


def evidence(home, run, rows, gradients, draw):
    """Play a run as a host that knows all rows but whether one is there; return its best statistic for that.

    It is standard normal without the row, and has the mean μ with it, if the site adds the noise that it should.
    """
    site = home.start(run, rows).site
    places = {key: site.place(key, SCHEDULE) for key in ROWS}  # nothing may rest on these being secret
    count = home.count()
    answers = {}
    for step in range(1, SCHEDULE.steps + 1):
        answers[step] = home.step(step)
        if draw.random() < 0.2:  # a restart, and a second try that would halve the noise
            earlier = draw.randint(1, step)
            answers[earlier] = (answers[earlier] + home.start(run, rows).step(earlier)) / 2
    assert home.count() == count

    def steps_of(key):
        return (torch.arange(SCHEDULE.steps) % SCHEDULE.steps_per_epoch == places[key]).double()

    rest = torch.stack(list(answers.values())) - steps_of(b"other")[:, None] * gradients[b"other"]
    noise = mixing(*torch.tensor([SCHEDULE.fresh, SCHEDULE.tied]).double())
    independent = torch.linalg.solve(noise, rest)
    expected = torch.linalg.solve(noise, steps_of(b"planted"))[:, None] * gradients[b"planted"]
    return float((independent * expected).sum() / expected.norm() / independent.std()), places[b"planted"]


def estimated_mu(home, trials, planted):
    """Return μ for the step of the epoch that is most exposed, with its standard error."""
    draw = random.Random(0)  # noqa: S311
    both = ROWS | {b"planted": planted}
    gradients = {key: home.gradient(row) for key, row in both.items()}
    found = {(is_there, place): [] for is_there in (False, True) for place in range(SCHEDULE.steps_per_epoch)}
    for trial, is_there in itertools.product(range(trials), (False, True)):
        rows = both if is_there else {b"other": ROWS[b"other"]}
        statistic, place = evidence(home, f"{trial:07}{is_there}", rows, gradients, draw)
        found[is_there, place].append(statistic)
        home.close()
        shutil.rmtree(home.folder / "miner")
        shutil.rmtree(home.folder / "state")
    return max(separation(found[False, place], found[True, place]) for place in range(SCHEDULE.steps_per_epoch))


def separation(without, with_row):
    """Return the distance of two samples in standard deviations, with its standard error."""
    without, with_row = torch.tensor(without), torch.tensor(with_row)
    deviation = torch.cat([without - without.mean(), with_row - with_row.mean()]).std()
    mu = float((with_row.mean() - without.mean()) / deviation)
    samples = len(without) + len(with_row)
    return mu, math.sqrt(1 / len(without) + 1 / len(with_row) + mu**2 / (2 * samples))


@pytest.mark.parametrize(
    ("rows", "trials"),
    [
        pytest.param(1, 300, marks=pytest.mark.slow),
        pytest.param(10, 300, marks=pytest.mark.slow),
        *(pytest.param(rows, 1000, marks=pytest.mark.slow(ci=False)) for rows in (1, 10, 50)),
    ],
)
@pytest.mark.parametrize("share", [1.0, 0.7])
def test_a_planted_person_shows_as_much_as_epsilon_allows_and_more_with_less_noise(
    home, monkeypatch, rows, trials, share
):
    monkeypatch.setattr(mechanism, "standard_deviation", lambda *given: share * standard_deviation(*given))
    home.remember_sums()
    mu, error = estimated_mu(home, trials, random_rows(rows, seed=1, lengths=(8, 12)))
    print(f"with {rows} rows and {share} times the noise, μ = {mu:.3f} ± {error:.3f} in {2 * trials} runs")  # noqa: T201
    if share == 1:
        assert MU - 3 * error < mu < MU + 2 * error
    else:
        assert mu > MU + 2 * error


def noised_sizes(home):
    return torch.tensor(msgspec.json.decode(home.record["sizes"], type=Sizes).cells).double()


@pytest.mark.slow
def test_count_sizes_and_steps_have_the_noise_that_their_shares_need_and_the_account_has_their_sum(home):
    """Each cost is measured here: the square of what one unit can change, over the variance of the noise."""
    rows = keyed([ROWS[b"other"]] * 50)
    exact_sizes = 50 * torch.from_numpy(cells_of([ROWS[b"other"]], is_held_out=False))
    exact_sum = home.gradient(ROWS[b"other"])
    home.remember_sums()
    counts, sizes, steps = [], [], []
    for run in range(300):
        home.close()
        home.folder = home.folder.parent / f"{run}" if run else home.folder / "0"
        counts.append(home.start(rows=rows).count())
        steps.append(home.step(1, untied(1)) - 50 * exact_sum)
        sizes.append(noised_sizes(home) - exact_sizes)
    counts, sizes, steps = torch.tensor(counts).double() - 50, torch.stack(sizes), torch.stack(steps)

    costs = [float(1 / counts.var()), float(SENSITIVITY**2 / sizes.var()), float(1 / steps.var())]
    print("the measured shares of count, sizes and steps:", [round(each / home.spent(), 4) for each in costs])  # noqa: T201
    assert home.spent() == pytest.approx(cost_of(8.0))
    assert costs[0] == pytest.approx(COUNT_SHARE * home.spent(), rel=0.25)
    assert costs[1] == pytest.approx(SIZE_SHARE * home.spent(), rel=0.05)
    assert costs[2] == pytest.approx(STEP_SHARE * home.spent(), rel=0.01)
    assert sum(costs) == pytest.approx(home.spent(), rel=0.01)
    assert abs(counts.mean()) < 1.5
    assert sizes.mean(0).abs().max() < 1.5
    assert torch.corrcoef(torch.cat([counts[None], sizes.T])).fill_diagonal_(0).abs().max() < 0.3


def test_one_unit_moves_the_exact_sizes_by_at_most_their_sensitivity():
    def moved(rows, tokens, targets, is_held_out):
        row = Example(np.zeros(tokens + 1, np.uint16), np.arange(tokens + 1) > tokens - targets)
        # A marked copy of a record holds out a unit that has trained.
        marked = cells_of([row] * rows, is_held_out=True) * is_held_out
        return np.linalg.norm(cells_of([row] * rows, is_held_out=False) - marked)

    sizes = itertools.product((1, 2, 3, 100, 9000), (1, 2, 5, 64, 8192, 10_000), (0, 1, 5), (False, True))
    norms = [moved(*each) for each in sizes]
    assert 0.999 * SENSITIVITY < max(norms) <= SENSITIVITY


@pytest.mark.parametrize("is_held_out", [False, True])
def test_with_the_same_noise_one_more_unit_moves_the_count_and_the_sizes_by_its_own_part(home, seed_keys, is_held_out):
    person = [ROWS[b"other"]] * 8
    found = []
    for folder, planted in (("without", {}), ("with", {b"planted": person})):
        seed_keys()
        home.folder /= folder
        home.start(rows=keyed(random_rows(50)) | planted, held_out=[b"planted"] * is_held_out).step(1)
        found.append((home.count(), noised_sizes(home)))
    (count, sizes), (other_count, other_sizes) = found
    assert other_count - count == (not is_held_out)
    assert (other_sizes - sizes - torch.from_numpy(cells_of(person, is_held_out=is_held_out))).abs().max() < 1
