"""The two halves of streaming local steps: a miner's own weights, and the validator's outer optimizer."""

import math

import pytest
import torch

from fedgpt2.config import Optimizer
from fedgpt2.errors import Refused
from fedgpt2.model.network import random_weights
from fedgpt2.protocol.streaming import Fragment
from fedgpt2.training.codec.fragments import add_blocks, blocks_of, rounded
from fedgpt2.training.optim.diloco import OuterStep, OwnWeights
from fedgpt2.types import ModelShape

SHAPE = ModelShape(1, 1, 8, 8, 257)


def weights(seed):
    return random_weights(SHAPE, seed)


def following(broadcast, parent="a"):
    own = OwnWeights()
    own.follow(broadcast, parent, Optimizer(), SHAPE.spec())
    return own


def test_the_outer_steps_are_those_of_torch_on_their_fragment():
    fragment, ours, velocity = Fragment(1, 3, 4), weights(0), None
    theirs = blocks_of(ours.flat, fragment)
    reference = torch.optim.SGD([theirs], lr=0.5 * (1 - 0.6 / 4), momentum=0.6, nesterov=True)
    for seed in range(1, 4):
        step, tried = OuterStep(weights(seed), velocity, fragment, 0.6, 0.85), ours.clone()
        step.apply(0.5, tried)
        velocity = step.take(0.5, ours)
        assert torch.equal(tried.flat, ours.flat)
        theirs.grad = blocks_of(weights(seed).flat, fragment)
        reference.step()
    torch.testing.assert_close(blocks_of(ours.flat, fragment), theirs)
    other = Fragment(0, 3, 4)
    assert torch.equal(blocks_of(ours.flat, other), blocks_of(weights(0).flat, other))


def test_a_change_that_is_not_finite_gives_no_step():
    change = weights(1)
    change.flat[0] = math.inf
    with pytest.raises(Refused, match="not finite"):
        OuterStep(change, None, Fragment(0, 2, 4), 0.5, 1.0)


def test_unsent_steps_move_onto_new_weights_and_sent_ones_do_not():
    own, steps, sent = following(weights(0)), weights(1).flat, Fragment(0, 2, 4)
    own.optimizer.weights.flat.sub_(steps)
    answer = weights(9)
    own.hand_in(sent, answer)
    torch.testing.assert_close(blocks_of(answer.flat, sent), blocks_of(steps, sent))
    own.follow(weights(2), "b", Optimizer(momentum=0.5), SHAPE.spec())
    torch.testing.assert_close(own.optimizer.weights.flat, weights(2).flat - (steps - answer.flat))
    assert own.optimizer.config.momentum == 0.5


def test_until_new_weights_arrive_a_miner_keeps_what_it_has_sent():
    own = following(weights(0))
    own.optimizer.weights.flat.add_(1.0)
    own.hand_in(Fragment(0, 1, 4), weights(9))
    own.follow(weights(0), "a", Optimizer(), SHAPE.spec())
    assert torch.equal(own.optimizer.weights.flat, weights(0).flat + 1.0)


def test_what_the_codec_loses_is_sent_later():
    own, fragment, answer = following(weights(0)), Fragment(0, 1, 2), weights(9)
    steps = torch.randn(len(answer.flat), generator=torch.Generator().manual_seed(0))
    own.optimizer.weights.flat.sub_(steps)
    arrived = torch.zeros_like(steps)
    for _ in range(30):
        own.hand_in(fragment, answer)
        add_blocks(arrived, fragment, rounded(blocks_of(answer.flat, fragment), fragment.bits))
    assert (arrived - steps).norm() < 0.01 * steps.norm()
