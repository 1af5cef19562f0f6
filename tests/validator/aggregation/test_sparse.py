"""Sparse contributions give the results of their dense forms, and the default rule never makes them dense."""

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from fedgpt2.types import Trust
from fedgpt2.validator.aggregation import sparse
from fedgpt2.validator.aggregation.backdoor_in_gradients import excesses
from fedgpt2.validator.aggregation.gram import gram, inner, norm
from fedgpt2.validator.aggregation.history import project
from fedgpt2.validator.aggregation.pipeline import Pipeline
from fedgpt2.validator.aggregation.registry import RULES
from fedgpt2.validator.aggregation.rules import PlainFunction
from fedgpt2.validator.aggregation.sparse import Sparse, matrix, parts
from fedgpt2.validator.aggregation.verified_mean import verified_mean

WIDTH, TOKENS = 24, 417
D, KEY = WIDTH * TOKENS, b"k" * 32
seeds = st.integers(0, 10_000)


def drawn(rng, count, size=D):
    """Some positions are far more likely than others, and the values have a common part, as in real gradients."""
    positions = np.sort(np.argsort(rng.random(size) * (1 + 20 * (np.arange(size) % 7 > 0)))[:count])
    values = np.cos(positions) + rng.normal(size=count)
    return Sparse(torch.from_numpy(positions).int(), torch.from_numpy(values).float(), size)


def a_round(seed, n=7):
    """Rows of different sizes, of which some are dense; and all of them in dense form."""
    rng = np.random.default_rng(seed)
    rows = [drawn(rng, int(rng.choice([0, 1, 40, 300, 300, 2000, D]))) for _ in range(n)]
    return [row.to_dense() if rng.random() < seed % 3 / 4 else row for row in rows], [row.to_dense() for row in rows]


def assert_near(found, wanted):
    found, wanted = np.asarray(found, np.float64), np.asarray(wanted, np.float64)
    assert np.abs(found - wanted).max() <= 2e-5 * np.abs(wanted).max()


@pytest.fixture(autouse=True, scope="module")
def _several_tables():
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sparse, "_TABLE", 1 << 13)
        patch.setattr(sparse, "_AT_ONCE", 3)
        yield


@settings(max_examples=12)
@given(seed=seeds, first=st.integers(1, 7))
def test_norms_inner_products_and_projections_are_those_of_the_dense_form(seed, first):
    rows, dense = a_round(seed)
    exact = torch.stack(dense).double()
    assert_near([norm(row) for row in rows], exact.norm(dim=1))
    assert_near(inner(rows, first), exact[:first] @ exact.T)
    assert_near(project(rows, KEY), project(dense, KEY))


@settings(max_examples=12)
@given(seed=seeds, count=st.sampled_from([0, 1, 300]), one_differs=st.booleans())
def test_rows_with_the_same_positions_have_the_inner_products_of_the_dense_form(seed, count, one_differs):
    rng = np.random.default_rng(seed)
    positions = drawn(rng, count).positions
    rows = [Sparse(positions.clone(), drawn(rng, count).values, D) for _ in range(3)]
    rows += [drawn(rng, count)] * one_differs
    exact = torch.stack([row.to_dense() for row in rows]).double()
    assert_near(inner(rows, 2), exact[:2] @ exact.T)


@pytest.mark.slow
@settings(max_examples=12)
@given(seed=seeds, f=st.integers(0, 2))
def test_the_verified_mean_is_that_of_the_dense_form(seed, f):
    rows, dense = a_round(seed, 9)
    known = {"tokens": range(1, 10), "trust": [Trust(1.0, i % 2 == 0, 0.0) for i in range(9)], "left_out": [3][:f]}
    norms, found, wanted = [norm(row) for row in dense], torch.ones(D), torch.ones(D)
    ours, theirs = verified_mean(rows, norms, f, found, **known), verified_mean(dense, norms, f, wanted, **known)
    assert ours.groups == theirs.groups
    assert_near(ours.weights, theirs.weights)
    assert_near(found, wanted)


@pytest.mark.slow
@pytest.mark.parametrize("name", [*RULES.names, "own"])
@pytest.mark.parametrize("hostile", [1.0, 1e30])
def test_every_rule_gives_the_weights_and_the_aggregate_of_the_dense_form(name, hostile):
    own = Pipeline((), PlainFunction(lambda block, _f: torch.from_numpy(np.median(block.numpy(), 0))))
    rule = own if name == "own" else RULES[name]
    for seed in range(3):
        rng = np.random.default_rng(seed)
        rows = [drawn(rng, count) for count in (3000, 2000, 4000, 2500, 6000, 3500)]
        rows[1], rows[seed] = rows[1] * hostile, rows[seed].to_dense() * hostile ** (seed == 1)
        found, wanted = torch.ones(D), torch.ones(D)
        assert_near(rule(rows, None, 1, found).weights, rule([row.to_dense() for row in rows], None, 1, wanted).weights)
        assert_near(found, wanted)


def test_copies_form_a_cluster_in_either_form():
    rng = np.random.default_rng(0)
    rows = [drawn(rng, 500) for _ in range(6)]
    noisy = rows[0].values * torch.from_numpy(rng.normal(1.0, 0.02, 500)).float()
    rows += [Sparse(rows[0].positions, noisy, D), rows[0].to_dense() * 1.01]
    assert RULES["default"](rows, None, 2, torch.empty(D)).groups == ((0, 6, 7), (1,), (2,), (3,), (4,), (5,))


def test_nearly_equal_rows_keep_precise_distances():
    row, draws = drawn(np.random.default_rng(0), 3000), torch.Generator().manual_seed(0)
    rows = [Sparse(row.positions, row.values + 1e-4 * torch.randn(3000, generator=draws), D) for _ in range(5)]
    exact = torch.stack([each.values for each in rows]).double()
    assert_near(gram(rows, [norm(each) for each in rows]).distances(), (exact[:, None] - exact).norm(dim=2))


def test_a_product_that_overflows_is_computed_in_float64():
    rows, dense = a_round(3)
    first, rows, dense = torch.full((D,), 1e25), [row * 1e25 for row in rows], [row * 1e25 for row in dense]
    assert_near(inner([first, *rows], 1), inner([first, *dense], 1))


@settings(max_examples=12)
@given(seed=seeds)
def test_the_excess_of_an_embedding_is_that_of_the_dense_form(seed):
    (rows, dense), texts = a_round(seed), list(np.random.default_rng(seed).integers(TOKENS, size=(7, 2, 30)))
    found, wanted = (excesses([matrix(row, WIDTH) for row in each], texts) for each in (rows, dense))
    assert_near(found, wanted)


@settings(max_examples=12)
@given(seed=seeds, edges=st.lists(st.integers(0, D), min_size=2, max_size=4).map(sorted), size=st.integers(500, 2 * D))
def test_parts_are_those_of_the_dense_form(seed, edges, size):
    row = drawn(np.random.default_rng(seed), 300)
    assert all(parts(row, edges)(i).to_dense().equal(parts(row.to_dense(), edges)(i)) for i in range(len(edges) - 1))
    assert all(a.to_dense().equal(b) for a, b in zip(row.split(size), row.to_dense().split(size), strict=True))


def test_the_default_rule_makes_no_row_dense_and_gives_the_same_bits_again(monkeypatch):
    monkeypatch.delattr(Sparse, "to_dense")
    rng, outs = np.random.default_rng(0), torch.empty(2, 3, D)
    rows, texts = [drawn(rng, 500) for _ in range(8)], list(rng.integers(TOKENS, size=(8, 2, 30)))
    norms, found = [norm(row) for row in rows], []
    for verified, robust, alone in outs:
        verified_mean(rows, norms, 2, verified, tokens=[1] * 8, trust=[Trust()] * 8)
        RULES["default"](rows, norms, 2, robust)
        RULES["clipped_mean"](rows[:1], norms[:1], 0, alone)
        excess = excesses([matrix(row, WIDTH) for row in rows], texts)
        found.append([each.tolist() for each in (project(rows, KEY), inner([robust, *rows], 1), excess)])
    assert outs[0].equal(outs[1])
    assert found[0] == found[1]


def test_the_largest_model_needs_no_more_memory(monkeypatch):
    monkeypatch.setattr(sparse, "_TABLE", 1 << 24)
    size = 2**31 - 1
    rows = [
        Sparse(torch.tensor([first, size - 1], dtype=torch.int32), torch.tensor([1.0, 2.0]), size) for first in (0, 9)
    ]
    assert inner(rows, 2).tolist() == [[5.0, 4.0], [4.0, 5.0]]
