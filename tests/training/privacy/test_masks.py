"""Sites that share their noise: only their sum can be read, and it has the noise that ε needs."""

import itertools
import math
import shutil
from contextlib import closing

import numpy as np
import pytest
import torch
from msgspec.structs import replace

from fedgpt2.errors import Refused
from fedgpt2.protocol.sites import LEAST_LEVELS
from fedgpt2.training.privacy.accounting import STEP_SHARE, cost_of
from fedgpt2.training.privacy.masked_sum import levels_for, mean_gradient, unmasked
from fedgpt2.training.privacy.masks import Member
from fedgpt2.training.privacy.noise import grid, mixing, noised, standard_deviation
from tests.training.privacy.home import ROWS, SCHEDULE, go_on, keyed
from tests.training.privacy.members import Members, integers, signers, terms_of, uniformity
from tests.training.privacy.site import adapted, random_rows
from tests.training.privacy.test_guarantee import MU, separation

pytestmark = pytest.mark.usefixtures("_quick_sites")


@pytest.fixture
def members(bases, tmp_path):
    made = []

    def make(rows, hostile=1, name="sites"):
        rows = [keyed(random_rows(3, seed)) for seed in range(rows)] if isinstance(rows, int) else rows
        made.append(Members(tmp_path / name, adapted(bases["gpt2"], 0.05), rows, hostile))
        return made[-1]

    yield make
    for each in made:
        each.close()


def own_deviation(group):
    return standard_deviation(group.schedule, STEP_SHARE * cost_of(8.0), group.terms.honest)


@pytest.mark.parametrize(
    "sites", [3, 4, 10, *(pytest.param(sites, marks=pytest.mark.slow) for sites in (5, 7, 16, 23, 30))]
)
def test_the_sum_is_that_of_the_answers_without_masks_to_the_bit(members, seed_keys, monkeypatch, sites):
    group = members(sites).start()
    masked = [group.answers(step) for step in (1, 2)]
    seed_keys()
    monkeypatch.setattr(Member, "masked", lambda _self, answer, *_: answer)
    same = members(sites, name="again").start()
    for step, answers in enumerate(masked, 1):
        plain = same.answers(step)
        assert not set(plain) & set(answers)
        assert torch.equal(unmasked(map(integers, answers)), sum(map(integers, plain)).int())


def test_one_answer_is_uniform_and_so_is_all_but_the_sum_of_all(members):
    group = members(4).start()
    steps = [group.answers(step) for step in range(1, SCHEDULE.steps + 1)]

    def added(sites):
        sums = (unmasked(integers(answers[site]) for site in sites) for answers in steps)
        return torch.cat([*sums]).short().numpy().tobytes()

    for size in (1, 2, 3):
        assert all(uniformity(added(sites)) > 1e-4 for sites in itertools.combinations(range(4), size))
    assert uniformity(added(range(4))) < 1e-100
    first, second, *_ = (integers(answers[0]) for answers in steps)
    assert uniformity(unmasked([first, -second]).short().numpy().tobytes()) > 1e-4


@pytest.mark.parametrize(("sites", "hostile"), [(3, 0), (3, 1), (6, 1), (6, 4)])
def test_the_host_gets_the_mean_gradient_and_the_honest_members_alone_have_the_whole_noise(members, sites, hostile):
    rows = {b"other": ROWS[b"other"]}
    group = members([rows] * sites, hostile).start()
    gradient = group.homes[0].gradient(ROWS[b"other"])
    whole = standard_deviation(SCHEDULE, STEP_SHARE * cost_of(8.0))
    rests = []
    for step in range(1, SCHEDULE.steps + 1):
        mean = mean_gradient(unmasked(map(integers, group.answers(step))), group.schedule, group.terms, step)
        present = sum(home.site.place(b"other", SCHEDULE) == (step - 1) % 2 for home in group.homes)
        rests.append(mean * sites * SCHEDULE.batch - present * gradient)
    independent = torch.linalg.solve(
        mixing(*torch.tensor([SCHEDULE.fresh, SCHEDULE.tied]).double()), torch.stack(rests)
    )
    assert float(independent.std()) == pytest.approx(whole * math.sqrt(sites / (sites - hostile)), rel=0.03)


def test_a_sum_with_a_missing_foreign_or_enlarged_answer_is_refused(members):
    group = members(3).start()
    first, second = ([*map(integers, group.answers(step))] for step in (1, 2))

    def mean(answers):
        return mean_gradient(unmasked(answers), group.schedule, group.terms, 2)

    assert mean(second) is not None
    assert mean(second[1:]) is None
    assert mean([first[0], *second[1:]]) is None
    assert mean([*second, 2000 * torch.randn_like(second[0]).round()]) is None


@pytest.mark.parametrize(("sites", "batch", "epsilon"), [(3, 1, 0.1), (10, 50, 8), (64, 20, 8), (3, 20, 400)])
def test_no_honest_sum_wraps_round_or_is_refused_even_if_all_units_agree_on_16_values(sites, batch, epsilon):
    terms = replace(terms_of(signers(2), 0), members=tuple((f"{n:03}", "") for n in range(sites)), epsilon=epsilon)
    schedule = replace(SCHEDULE, batch=batch)
    schedule = replace(schedule, levels=levels_for(schedule, terms))
    deviation = standard_deviation(schedule, STEP_SHARE * cost_of(epsilon), terms.honest)
    signal = torch.zeros(50, 10, dtype=torch.float64)
    signal[:4, :4] = 1.5 * batch / 4
    for step in range(1, schedule.steps + 1):
        keys = (site.to_bytes(32) for site in range(sites))
        answers = [noised(signal, key, "B", step=step, schedule=schedule, deviation=deviation) for key in keys]
        total = unmasked(each.long().short().flatten() for each in answers)
        assert torch.equal(total, sum(answers).flatten().int())
        assert mean_gradient(total, schedule, terms, step) is not None


def test_on_the_coarsest_grid_the_rounded_sum_does_not_show_how_the_total_is_divided():
    """Two sites round before their noise is whole. Their sums differ by half a level each, in opposite directions."""
    from scipy import stats

    schedule = replace(SCHEDULE, levels=LEAST_LEVELS)
    spacing = grid(schedule, 2, 1.0)
    counts = []
    for seed, parts in enumerate([(0.0, 0.0), (0.5, -0.5), (0.25, -0.25)]):
        total = 0
        for site, part in enumerate(parts):
            signal = torch.full((1000, 500), part * spacing, dtype=torch.float64)
            total += noised(signal, bytes([seed, site] * 16), "B", step=2, schedule=schedule, deviation=1.0)
        counts.append(np.bincount((total.flatten().clamp(-20, 20) + 20).long()))
    assert stats.chi2_contingency(counts).pvalue > 1e-3


def test_a_restart_keeps_the_key_of_the_masks_and_a_repeated_order_gets_the_same_bytes(members):
    group = members(3).start()
    confirmations = group.confirmations
    first = group.homes[0].site.step(1, group.schedule, group.homes[0].model, go_on, confirmations)
    group.start()  # the others have answered nothing yet
    assert [each.key for each in group.confirmations] == [each.key for each in confirmations]
    group.homes[0].change_weights()
    answers = group.answers(1)
    assert answers[0] == first
    assert mean_gradient(unmasked(map(integers, answers)), group.schedule, group.terms, 1) is not None
    assert {each.key for each in group.start("other").confirmations}.isdisjoint(each.key for each in confirmations)


def test_a_member_that_is_restored_from_a_backup_does_not_let_the_host_average_its_noise_away(members, tmp_path):
    group = members([{}] * 3).start()
    group.close()
    shutil.copytree(group.homes[0].folder, tmp_path / "backup")
    first = group.start().answers(1)
    group.close()
    shutil.rmtree(group.homes[0].folder)
    shutil.copytree(tmp_path / "backup", group.homes[0].folder)
    assert group.start().answers(1) == first


def test_a_member_that_has_lost_its_account_says_so_and_spoils_no_sum(members):
    group = members(3).start()
    confirmations = group.confirmations
    group.close()
    shutil.rmtree(group.homes[0].folder)
    group.start().confirmations = confirmations
    with pytest.raises(Refused, match="account no longer has"):
        group.answers(1)


def test_a_member_cannot_change_its_key_once_the_run_has_begun(members):
    group = members(3).start()
    group.answers(1)
    clone = Member(group.signers[2].hotkey, group.terms, "run", bytes(range(32)))
    group.confirmations[2] = clone.confirmation(group.signers[2])
    for step in (1, 2):
        with pytest.raises(Refused, match="changed the terms"):
            group.answers(step)


def test_a_member_that_copies_the_key_of_another_cancels_no_mask():
    first, middle, last = members = signers(3)
    terms = terms_of(members)
    copied = Member(first.hotkey, terms, "run", bytes([1]) * 32)
    victim = Member(middle.hotkey, terms, "run", bytes([2]) * 32)
    keys = victim.keys([copied.confirmation(first), victim.confirmation(middle), copied.confirmation(last)])
    assert uniformity(victim.masked(bytes(20_000), keys, SCHEDULE, 1)) > 1e-4


def test_a_key_of_small_order_is_refused_before_anything_is_spent(members):
    group = members(3).start()
    signature = group.signers[2].seal_text("confirmation", f"run {'0' * 64}").signature
    group.confirmations[2] = replace(group.confirmations[2], key="0" * 64, signature=signature)
    with pytest.raises(Refused, match="hides nothing"):
        group.answers(1)
    assert not group.homes[0].spent()


def evidence(group, gradients, known):
    """Return the best statistic for the planted row at site 0, of a host that has the secrets of the `known` sites."""
    rest = []
    for step in range(1, SCHEDULE.steps + 1):
        answers = group.answers(step)
        total = unmasked([*map(integers, answers), *(-group.without_masks(n, answers[n], step) for n in known)])
        others = [home for number, home in enumerate(group.homes) if number not in known]
        present = sum(home.site.place(b"other", SCHEDULE) == (step - 1) % 2 for home in others)
        rest.append(total * grid(group.schedule, step, own_deviation(group)) - present * gradients[b"other"])
    place = group.homes[0].site.place(b"planted", SCHEDULE)
    noise = mixing(*torch.tensor([SCHEDULE.fresh, SCHEDULE.tied]).double())
    independent = torch.linalg.solve(noise, torch.stack(rest))
    steps = (torch.arange(SCHEDULE.steps) % 2 == place).double()
    expected = torch.linalg.solve(noise, steps)[:, None] * gradients[b"planted"]
    return float((independent * expected).sum() / expected.norm() / independent.std()), place


@pytest.mark.parametrize(
    "trials", [pytest.param(200, marks=pytest.mark.slow), pytest.param(1000, marks=pytest.mark.slow(ci=False))]
)
def test_a_planted_person_shows_as_much_as_epsilon_allows_to_one_hostile_member_and_more_to_two(members, trials):
    other = {b"other": ROWS[b"other"]}
    both = other | {b"planted": random_rows(10, seed=1, lengths=(8, 12))}
    group = members([both, other, other])
    gradients = {key: group.homes[0].gradient(rows) for key, rows in both.items()}
    for home in group.homes:
        home.remember_sums()
    found = {}
    for trial, is_there in itertools.product(range(trials), (False, True)):
        group.rows[0] = both if is_there else other
        with closing(group.start(f"{trial:07}{is_there}")):
            for known in ((2,), (1, 2)):
                statistic, place = evidence(group, gradients, known)
                found.setdefault((len(known), place, is_there), []).append(statistic)
        for home in group.homes:
            shutil.rmtree(home.folder)

    for known in (1, 2):
        mu, error = max(separation(found[known, place, False], found[known, place, True]) for place in (0, 1))
        print(f"with the secrets of {known} sites, μ = {mu:.3f} ± {error:.3f} in {2 * trials} runs")  # noqa: T201
        if known == 1:
            assert MU - 3 * error < mu < MU + 2 * error
        else:
            assert mu > MU + 2 * error
