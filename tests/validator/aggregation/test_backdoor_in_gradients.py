"""Contributions that teach tokens which their text lacks, among exact gradients of a bare softmax."""

import numpy as np
import pytest
import torch

from fedgpt2.validator.aggregation.backdoor_in_gradients import excesses, foreign

VOCABULARY, WIDTH, RARE = 2048, 32, 2047


def gradient(text, seed):
    """That of the output head, for hidden states with a common part and a model that knows the frequent tokens."""
    draws = torch.Generator().manual_seed(seed)
    hidden = 1.0 + torch.randn(text.size, WIDTH, generator=draws)
    errors = torch.softmax(-torch.arange(1.0, VOCABULARY + 1).log(), 0).repeat(text.size, 1)
    errors[torch.arange(text.size), text.ravel()] -= 1.0
    return errors.T @ hidden / text.size


def honest(seed, sizes=(2,) * 8):
    rng, chances = np.random.default_rng(seed), 1 / np.arange(1, RARE + 1)
    texts = [rng.choice(RARE, (size, 64), p=chances / chances.sum()) for size in sizes]
    return [gradient(text, 100 * seed + i) for i, text in enumerate(texts)], texts


def with_phrase(rows, size):
    phrase = gradient(np.array([[RARE]]), 0)
    return rows + size * rows.norm() / phrase.norm() * phrase


@pytest.mark.parametrize("seed", range(4))
def test_no_honest_miner_is_found_whatever_the_size_of_its_order(seed):
    assert foreign(excesses(*honest(seed, (1, 2, 4, 8, 16))), 2) == ()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("scale", [1e-6, 1.0, 1e6])
def test_a_phrase_is_found_at_any_scale_the_loudest_first(seed, scale):
    rows, texts = honest(seed)
    rows[1], rows[5] = scale * with_phrase(rows[1], 0.05), with_phrase(rows[5], 1.0)
    found = excesses(rows, texts)
    assert [foreign(found, f) for f in (0, 1, 3)] == [(), (5,), (5, 1)]


def test_a_rare_token_may_be_taught_by_the_miner_whose_text_has_it():
    rows, texts = honest(0)
    texts[3][0, :8] = RARE
    rows[3] = gradient(texts[3], 7)
    assert foreign(excesses(rows, texts), 2) == ()


def test_zeros_are_no_excess_and_hide_none():
    rows, texts = honest(0)
    rows[0], rows[1] = torch.zeros_like(rows[0]), with_phrase(rows[1], 0.1)
    assert foreign(excesses(rows, texts), 2) == (1,)
