"""The default optimizer of a small new model on an emulated GPU: it needs nothing of the host."""

from dataclasses import replace

import pytest
import torch

from fedgpt2.config import Model, ValidatorConfig
from fedgpt2.config.defaults import resolve
from fedgpt2.model.cuda_graphs import Graph
from fedgpt2.model.network import random_weights
from fedgpt2.training.optim.flat_optimizer import FlatOptimizer
from tests.gpu import second_device
from tests.gpu.isolated import isolated
from tests.gpu.test_fast_step import GPU, Training, batch_of

MODEL = Model("2x2x16x256x300")


def default_optimizer(weights, **changes):
    settings = resolve(ValidatorConfig(model=MODEL)).optimizer
    optimizer = FlatOptimizer(replace(settings, **changes), weights, MODEL.shape.spec())
    assert optimizer.tensors()["embedding_300x16.square"].shape == (1, 300, 1)  # the embedding is whitened
    return optimizer


def tensors(optimizer):
    return [each.cpu() for each in (optimizer.weights.flat, *optimizer.tensors().values())]


@pytest.mark.slow
@isolated
def test_a_round_has_one_wait_and_replays_the_optimizer():
    second_device.install()
    training = Training(MODEL.shape)
    training.optimizer = default_optimizer(training.model.weights)
    batches = [batch_of(2, seed) for seed in range(4)]
    list(training.steps(batches))
    replayed, replay = [], Graph.replay
    Graph.replay = lambda self: replayed.append(self) or replay(self)
    with second_device.label("round"):
        taken = list(training.steps(batches))
    counts = second_device.counts["round"]
    assert (len(taken), counts["syncs"], counts["captures"]) == (len(batches), 1, 0)
    assert replayed.count(training.optimizer._queue._graph) == len(batches)


@pytest.mark.slow
@isolated
def test_replayed_steps_are_those_of_a_cpu():
    second_device.install()
    on_cpu, on_card = (default_optimizer(random_weights(MODEL.shape, 0).to(device)) for device in ("cpu", GPU))
    on_card.precision = "fp32"
    buffer = on_card.weights.empty_like()
    for seed in range(1, 6):
        gradient = random_weights(MODEL.shape, seed)
        gradient.views["wte.weight"].mul_(torch.logspace(0, -3, 16))
        on_card.enqueue(buffer.copy_(gradient), 0.01 * seed, torch.zeros((), device=GPU))
        on_cpu.clip(gradient)
        on_cpu.update(gradient, 0.01 * seed)
    assert (len(on_card.fetch()), second_device.counts["other"]["replays"]) == (5, 3)
    torch.testing.assert_close(tensors(on_card), tensors(on_cpu), rtol=1e-4, atol=1e-6)


@pytest.mark.slow
@isolated
def test_a_gradient_that_is_not_finite_changes_nothing():
    second_device.install()
    for good, eps in ((0, 0.0), (3, 1e-8)):
        optimizer = default_optimizer(random_weights(MODEL.shape, 0).to(GPU), eps=eps)
        gradient, loss = optimizer.weights.empty_like(), torch.zeros((), device=GPU)
        for seed in range(good):
            optimizer.enqueue(gradient.copy_(random_weights(MODEL.shape, seed)), 0.01, loss)
        before = tensors(optimizer)
        gradient.views["wte.weight"].fill_(torch.nan)
        optimizer.enqueue(gradient, 0.01, loss)
        optimizer.enqueue(gradient.copy_(random_weights(MODEL.shape, 9)), 0.01, loss)
        assert len(optimizer.fetch()) == optimizer.steps == good
        torch.testing.assert_close(tensors(optimizer), before, rtol=0, atol=0)
