"""A small model's weights and gradients, drawn at random."""

import torch

from fedgpt2.model.flat_state import FlatState
from fedgpt2.training.optim.optimizers import Part, Step
from fedgpt2.types import ModelShape

SPEC = ModelShape(n_layer=1, n_head=1, n_embd=8, block_size=4, vocab_size=11).spec()
SCHEMA = SPEC.schema
SIZE = FlatState(SCHEMA).flat.numel()


def normal(seed, scale=1.0):
    """Normally distributed values."""
    return FlatState(SCHEMA, scale * torch.randn(SIZE, generator=torch.Generator().manual_seed(seed)))


def step(optimizer, gradient, lr):
    """One step with a clipped gradient; returns the norm before."""
    norm = optimizer.clip(gradient)
    optimizer.prepare(gradient)
    optimizer.step(lr)
    return norm


def run(optimizer, rounds, lr=0.01):
    """A step for each round, at a falling rate."""
    return [step(optimizer, normal(100 + r), lr / (r + 1)) for r in rounds]


def direction_of(rule, gradient, state=None, before=0):
    """The direction of a rule for an embedding of zeros; `state` advances."""
    weights, out = torch.zeros(2, *gradient.shape)
    rule.apply([Part(gradient, state or rule.init(weights, "embedding"), weights, out)], "embedding", Step(before))
    return out
