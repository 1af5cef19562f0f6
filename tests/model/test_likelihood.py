"""The likelihood of continuations, in batches, against one plain forward pass for each."""

import pytest
import torch

from fedgpt2.model.generation import generate
from fedgpt2.model.gpt2 import GPT2, initialise
from fedgpt2.model.likelihood import likelihoods
from fedgpt2.types import ModelShape

SHAPE = ModelShape(n_layer=2, n_head=2, n_embd=8, block_size=16, vocab_size=50)


@pytest.fixture(scope="module")
def model():
    weights = initialise(SHAPE, 0)
    weights.flat.mul_(10)  # so that the context matters
    return GPT2(SHAPE, weights)


def plainly(model, context, continuation):
    tokens = torch.tensor([*context, *continuation])[-SHAPE.block_size - 1 :]
    scores = model.logits(model(tokens[None, :-1]))[0].log_softmax(1)
    return float(scores[range(len(scores)), tokens[1:]][-len(continuation) :].sum())


def test_batches_padding_and_long_contexts_change_nothing(model):
    generator, shares = torch.Generator().manual_seed(0), []
    lengths = [(before, after) for before in range(1, 24) for after in (1, 2, 7, 16)]
    pairs = [tuple(torch.randint(50, (n,), generator=generator).tolist() for n in pair) for pair in lengths]
    found = [each.log_probability for each in likelihoods(model, pairs, shares.append)]
    assert found == pytest.approx([plainly(model, *pair) for pair in pairs], rel=1e-4, abs=1e-4)
    assert shares[0] < shares[-1] == 1


def test_a_continuation_longer_than_the_context_is_scored_in_parts(model):
    text = list(range(40))
    parts = [plainly(model, text[:first], text[first : first + 16]) for first in (1, 17, 33)]
    assert likelihoods(model, [(text[:1], text[1:])])[0].log_probability == pytest.approx(sum(parts), rel=1e-4)


def test_greedy_means_that_every_token_is_the_most_likely(model):
    best = list(generate(model, torch.tensor([3, 4]), 3, temperature=0.0, generator=torch.Generator()))
    pairs = [([3, 4], best), ([3, 4], [*best[:2], (best[2] + 1) % 50]), ([3, 4], [])]
    assert [each.greedy for each in likelihoods(model, pairs)] == [True, False, True]
