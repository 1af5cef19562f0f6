"""Kills, restarts and outages, in any order, leave the weights of a run with sites as they are."""

from functools import cache
from itertools import count

import pytest

from tests.support.platforms import needs_world
from tests.world.sites import HOST, RECIPES, Fault, Recipe, Trouble, draw_trouble, run_sites

pytestmark = needs_world

# Each of the first four seeds has another recipe.
SEEDS = [
    0,
    *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 4)),
    *(pytest.param(seed, marks=pytest.mark.slow(ci=False)) for seed in range(4, 20)),
]


@pytest.fixture(scope="module")
def undisturbed(library, tmp_path_factory):
    """Returns the outcome of a recipe on equal machines without faults."""

    @cache
    def outcome_of(name):
        outcome = run_sites(RECIPES[name], Trouble(), library, tmp_path_factory.mktemp("undisturbed"), log=print)
        assert outcome.problems == []
        return outcome

    return outcome_of


@pytest.mark.parametrize("seed", SEEDS)
def test_faults_change_no_weight(undisturbed, library, tmp_path, seed):
    name, trouble = draw_trouble(seed)
    expected = undisturbed(name)
    found = run_sites(RECIPES[name], trouble, library, tmp_path, len(expected.rounds), log=print)
    assert found.problems == []
    assert found.struck >= 3
    assert found.rounds == expected.rounds
    assert found.weights == expected.weights


@pytest.mark.slow(ci=False)
@pytest.mark.parametrize(("kind", "machine"), [("kill", HOST), ("ctrl-c", HOST), ("kill", 1)])
def test_a_fault_at_any_moment_from_the_start_to_the_delivery_changes_no_weight(library, tmp_path, kind, machine):
    """Seeds seldom meet the short stages of a run, such as its last evaluation or its export."""
    recipe = Recipe(((24, 24), (30, 24)), (("rounds", 3), ("run.eval_every", 2)))
    expected = run_sites(recipe, Trouble(), library, tmp_path / "undisturbed")
    for moment in count(1):
        trouble = Trouble(faults=(Fault(0.0, 0.25 * moment, kind, machine, 4.0),), checkpoints=2)
        found = run_sites(recipe, trouble, library, tmp_path / str(moment), log=print)
        assert (found.problems, found.rounds, found.weights) == ([], expected.rounds, expected.weights), trouble
        if not found.struck:
            break
    assert moment > 20
