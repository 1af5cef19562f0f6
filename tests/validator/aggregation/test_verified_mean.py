"""The mean whose weights follow verified work."""

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from fedgpt2.types import Trust
from fedgpt2.validator.aggregation.gram import norm
from fedgpt2.validator.aggregation.interface import Dropped
from fedgpt2.validator.aggregation.verified_mean import verified_mean

D = 2000
NEW, PROVEN, NONE = Trust(), Trust(1.0, proven=True, history=1.0), Trust(share=0.0)
HOST, FRIEND = Trust(proven=True, is_host=True), Trust(invited=True)


def gradients(count, seed=0):
    """Rows of length 1 that have something in common."""
    rows = 0.5 + torch.randn(count, D, generator=torch.Generator().manual_seed(seed))
    return list(rows / rows.norm(dim=1, keepdim=True))


def mean(rows, trust, f=0, tokens=None, left_out=()):
    """The weights, or None, and what was written."""
    out, tokens = torch.full((D,), 7.0), tokens or [100] * len(rows)
    formed = verified_mean(rows, [norm(row) for row in rows], f, out, tokens=tokens, trust=trust, left_out=left_out)
    return formed and formed.weights, out


def test_weights_follow_verified_tokens():
    rows, trust = gradients(4), [PROVEN, PROVEN, Trust(0.5, proven=True), NONE]
    weights, out = mean(rows, trust, f=1, tokens=[100, 500, 800, 9000])
    assert weights == pytest.approx((0.1, 0.5, 0.4, 0.0))
    assert torch.allclose(out, 0.1 * rows[0] + 0.5 * rows[1] + 0.4 * rows[2], atol=1e-6)


@pytest.mark.parametrize("count", [1, 2, 3, 4, 12])
def test_no_proven_miner_is_dropped(count):
    weights, _ = mean(gradients(count), [PROVEN] * count, f=count // 4)
    assert weights == pytest.approx([1 / count] * count)


@pytest.mark.parametrize("honest", [NEW, PROVEN], ids=["new", "proven"])
@pytest.mark.parametrize("seed", range(3))
def test_a_group_on_probation_that_adds_one_vector_is_filtered(honest, seed):
    rows, added = gradients(12, seed), torch.randn(D, generator=torch.Generator().manual_seed(99))
    rows[:3] = [torch.nn.functional.normalize(row + added / added.norm(), dim=0) for row in rows[:3]]
    weights, _ = mean(rows, [NEW] * 3 + [honest] * 9, f=3)
    assert weights == pytest.approx([0.0] * 3 + [1 / 9] * 9)


def test_miners_without_weight_count_as_the_hostile_ones():
    weights, _ = mean(gradients(8), [NONE] + [NEW] * 7, f=2, left_out=[1])
    assert weights == pytest.approx([0.0] * 2 + [1 / 6] * 6)


@pytest.mark.parametrize("n_friends", [1, 3])
def test_friends_cannot_raise_the_norm_to_which_they_are_clipped_beyond_twice_the_hosts(n_friends):
    own, *others = gradients(1 + n_friends)
    _, out = mean([own, *(1000 * row for row in others)], [HOST] + [FRIEND] * n_friends)
    assert out.norm() < 2


@pytest.mark.parametrize("n_friends", [1, 3])
def test_short_contributions_of_friends_do_not_shorten_the_hosts(n_friends):
    own, *others = gradients(1 + n_friends)
    weights, _ = mean([own, *(row / 100 for row in others)], [HOST] + [FRIEND] * n_friends)
    assert weights[0] == pytest.approx(1 / (1 + n_friends))


def test_a_slow_host_does_not_shorten_the_larger_orders_of_its_friends():
    own, *others = gradients(3)
    weights, _ = mean([own / 4, *others], [HOST, FRIEND, FRIEND], tokens=[100, 950, 950])
    assert weights == pytest.approx((0.05, 0.475, 0.475))


@pytest.mark.parametrize(("factor", "expected"), [(1, (0.5, 0.5)), (-1, (1, 0)), (0, (1, 0))])
def test_a_friend_without_its_required_agreement_leaves_the_whole_step_to_the_host(factor, expected):
    own, other = gradients(2)
    weights, _ = mean([own, factor * other], [HOST, Trust(invited=True, required_agreement=0.06)])
    assert weights == pytest.approx(expected)


def test_no_invited_friend_is_dropped_for_being_new():
    weights, _ = mean(gradients(4), [PROVEN] + [Trust(invited=True)] * 3, f=1)
    assert weights == pytest.approx([1 / 4] * 4)


@pytest.mark.parametrize(
    ("trust", "why"), [(NONE, Dropped.DISTRUSTED), (NEW, Dropped.OUTLIER), (Trust(invited=True), Dropped.OPPOSING)]
)
def test_a_dropped_contribution_has_one_reason(trust, why):
    rows = gradients(4)
    rows[3] = -rows[3]
    formed = verified_mean(rows, [1.0] * 4, 1, torch.empty(D), tokens=[100] * 4, trust=[PROVEN] * 3 + [trust])
    assert (formed.weights[3], formed.dropped) == (0, {3: why})


def test_copies_count_once():
    rows = gradients(8)
    rows[1:3] = [rows[0] + 1e-3 * row for row in rows[1:3]]
    weights, _ = mean(rows, [PROVEN] * 8, f=2)
    assert (sum(weights[:3]), *weights[3:]) == pytest.approx([1 / 6] * 6, rel=1e-2)


def test_a_copy_without_weight_takes_none_from_the_original():
    rows = gradients(5)
    rows[1] = rows[0].clone()
    weights, _ = mean(rows, [PROVEN, NONE, PROVEN, PROVEN, PROVEN], f=1)
    assert weights == pytest.approx((0.25, 0.0, 0.25, 0.25, 0.25))


@settings(max_examples=30)
@given(st.integers(0, 999), st.lists(st.integers(1, 1000), min_size=8, max_size=8), st.floats(-30, 15))
def test_hostile_miners_move_the_mean_by_at_most_twice_their_share_of_the_median_norm(seed, tokens, exponent):
    rows = gradients(8, seed)
    _, alone = mean(rows[2:], [PROVEN] * 6, tokens=tokens[2:])
    rows[:2] = [(0.2 * row - alone) * 10.0**exponent for row in rows[:2]]
    _, out = mean(rows, [PROVEN] * 8, f=2, tokens=tokens)
    assert norm(out - alone) <= 2 * sum(tokens[:2]) / sum(tokens) + 1e-5


@pytest.mark.parametrize("trust", [NEW, PROVEN], ids=["new", "proven"])
@pytest.mark.parametrize("scale", [0.0, 1e-42, 1e-25, 1e18, 1e30])
@pytest.mark.parametrize("count", [1, 8])
def test_any_finite_length_gives_a_mean_no_longer_than_the_median(trust, scale, count):
    rows = gradients(8)
    rows[:count] = [row * scale for row in rows[:count]]
    weights, out = mean(rows, [trust] * 8, f=2)
    assert all(0.0 <= weight <= 1.0 for weight in weights)
    assert norm(out) <= 1.01 * np.median([norm(row) for row in rows])


@pytest.mark.parametrize(("count", "lacking", "f"), [(1, 1, 0), (4, 4, 1), (4, 2, 1), (12, 6, 3)])
def test_nothing_is_written_if_the_audits_find_too_little(count, lacking, f):
    weights, out = mean(gradients(count), [NONE] * lacking + [PROVEN] * (count - lacking), f)
    assert weights is None
    assert (out == 7.0).all()


@pytest.mark.parametrize(("count", "lacking", "f"), [(2, 1, 0), (3, 2, 0), (12, 5, 3)])
def test_else_those_with_a_trace_have_all_weight(count, lacking, f):
    weights, _ = mean(gradients(count), [NONE] * lacking + [PROVEN] * (count - lacking), f)
    assert weights == pytest.approx([0.0] * lacking + [1 / (count - lacking)] * (count - lacking))


@settings(max_examples=20)
@given(seed=st.integers(0, 1000), count=st.sampled_from([4, 8, 12]))
def test_proven_miners_that_oppose_the_others_have_no_weight(seed, count):
    rows, f = gradients(count, seed), count // 4
    against = -torch.stack(rows[f:]).mean(0)
    rows[:f] = [against + 0.3 * own for own in rows[:f]]
    weights, _ = mean(rows, [PROVEN] * count, f=f)
    assert weights == pytest.approx([0.0] * f + [1 / (count - f)] * (count - f))
