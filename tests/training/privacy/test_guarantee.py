"""A hostile host plants a person at a site, and can tell no more of them than ε allows."""

import itertools
import math
import random
import shutil

import pytest
import torch

from fedgpt2.miner.site import privacy_account, protected
from fedgpt2.training.privacy.accounting import cost_of, count_noise
from fedgpt2.training.privacy.noise import mixing, standard_deviation
from tests.training.privacy.home import ROWS, SCHEDULE
from tests.training.privacy.site import random_rows

MU = 1.67  # of ε = 8


def evidence(home, run, rows, gradients, draw):
    """Play a run as a host that knows all rows but whether one is there; return its best statistic for that.

    It is standard normal without the row, and has the mean μ with it, if the site adds the noise that it should.
    """
    site = home.start(run, rows).site
    places = {key: site.place(key, SCHEDULE) for key in ROWS}  # nothing may rest on these being secret
    count = site.count().rows
    answers = {}
    for step in range(1, SCHEDULE.steps + 1):
        answers[step] = home.step(step)
        if draw.random() < 0.2:  # a restart, and a second try that would halve the noise
            earlier = draw.randint(1, step)
            answers[earlier] = (answers[earlier] + home.start(run, rows).step(earlier)) / 2
    assert home.site.count().rows == count

    def steps_of(key):
        return (torch.arange(SCHEDULE.steps) % SCHEDULE.steps_per_epoch == places[key]).double()

    rest = torch.stack(list(answers.values())) - steps_of(b"other")[:, None] * gradients[b"other"]
    noise = mixing(*torch.tensor([SCHEDULE.fresh, SCHEDULE.tied]).double())
    untied = torch.linalg.solve(noise, rest)
    expected = torch.linalg.solve(noise, steps_of(b"planted"))[:, None] * gradients[b"planted"]
    return float((untied * expected).sum() / expected.norm() / untied.std()), places[b"planted"]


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
    estimates = []
    for place in range(SCHEDULE.steps_per_epoch):
        without, with_row = (torch.tensor(found[is_there, place]) for is_there in (False, True))
        deviation = torch.cat([without - without.mean(), with_row - with_row.mean()]).std()
        mu = float((with_row.mean() - without.mean()) / deviation)
        samples = len(without) + len(with_row)
        estimates.append((mu, math.sqrt(1 / len(without) + 1 / len(with_row) + mu**2 / (2 * samples))))
    return max(estimates)


@pytest.fixture
def _seeded_keys(monkeypatch):
    monkeypatch.setattr(privacy_account.secrets, "token_bytes", random.Random(0).randbytes)  # noqa: S311


@pytest.mark.usefixtures("_seeded_keys")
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
    monkeypatch.setattr(protected, "standard_deviation", lambda *given: share * standard_deviation(*given))
    home.remember_sums()
    mu, error = estimated_mu(home, trials, random_rows(rows, seed=1, lengths=(8, 12)))
    print(f"with {rows} rows and {share} times the noise, μ = {mu:.3f} ± {error:.3f} in {2 * trials} runs")  # noqa: T201
    if share == 1:
        assert MU - 3 * error < mu < MU + 2 * error
    else:
        assert mu > MU + 2 * error


@pytest.mark.usefixtures("_seeded_keys")
def test_the_count_has_the_noise_that_its_share_of_the_budget_needs(home):
    def count(run):
        rows = {f"{run} {number}".encode(): ROWS[b"other"] for number in range(50)}
        return home.start(f"{run:08}", rows).site.count().rows

    counts = torch.tensor([*map(count, range(150))]).double()
    assert float(counts.mean()) == pytest.approx(50, abs=1.5)
    assert float(counts.std()) == pytest.approx(count_noise(8.0), rel=0.15)
    assert count_noise(8.0) ** -2 + 0.99 * cost_of(8.0) == pytest.approx(cost_of(8.0))
