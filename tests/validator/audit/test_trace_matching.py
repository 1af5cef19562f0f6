"""Matches of single tokens with a contribution. Token i has the gradient e_i e_i^T."""

import pytest
import torch

from fedgpt2.validator.audit.trace_matching import Query, token_matches, whiten


def matches(sizes, shape, *, muted):
    """With the sum of the tokens' gradients, each times its size."""
    read, error = (torch.eye(len(sizes), size) for size in shape)
    white, sent = {"w": whiten((read, error), 0.01)}, {"w": read.T @ torch.diag(sizes) @ error}
    return token_matches(white, [Query(sent, torch.arange(len(sizes)), muted)])[0]


@pytest.mark.parametrize("shape", [(16, 64), (64, 16)])
@pytest.mark.parametrize("scale", [1e-20, 1.0, 1e20])
def test_a_strong_direction_counts_like_any_and_hardly_at_all_if_muted(shape, scale):
    sizes = scale * torch.tensor([8.0] + [1.0] * 15)
    plain, muted = (matches(sizes, shape, muted=each) for each in (False, True))
    assert plain[0] / plain[1] == pytest.approx(1.0, rel=0.6)
    assert 0.0 <= muted[0] < 0.01 * muted[1]
    assert 0.5 < muted.norm() / plain.norm() < 2.0


@pytest.mark.parametrize("muted", [False, True])
def test_a_matrix_of_zeros_matches_nothing(muted):
    assert not matches(torch.zeros(8), (8, 8), muted=muted).any()
