"""The validator's optimizer: one direction for every trial and for the step; its continuation after a restart."""

import math
import sys

import pytest
import torch

from fedgpt2.config import PRESETS, Optimizer
from fedgpt2.errors import CheckpointError, Reason, Refused, UsageError
from fedgpt2.training.optim.server_optimizer import ServerOptimizer, state_bytes
from tests.training.optim.models import SPEC, normal, run, step

NAMES = ["adamw", "muon", "sgd"]


@pytest.mark.parametrize(("scale", "clipped"), [(10.0, True), (1e-3, False)])
def test_clip_returns_the_norm_before_clipping(scale, clipped):
    weights, gradient = normal(1), normal(2, scale)
    before, start = gradient.clone(), weights.clone()
    norm = step(ServerOptimizer(Optimizer(name="sgd", momentum=0.0, clip=1.0), weights, SPEC), gradient, 1.0)
    assert norm == pytest.approx(float(before.flat.double().norm()), rel=1e-12)
    moved = float((start.flat - weights.flat).double().norm())
    assert moved == pytest.approx(1.0 if clipped else norm, rel=1e-4)


def test_zero_clip_means_no_clipping():
    gradient = normal(2, 100.0)
    ServerOptimizer(Optimizer(clip=0.0), normal(1), SPEC).clip(gradient)
    assert torch.equal(gradient.flat, normal(2, 100.0).flat)


@pytest.mark.parametrize("name", NAMES)
def test_a_preview_is_the_step_to_the_bit_and_a_refused_step_changes_nothing(name):
    optimizer, out, gradient = ServerOptimizer(Optimizer(name=name), normal(1), SPEC), normal(9), normal(3)
    run(optimizer, range(3))
    before = {key: tensor.clone() for key, tensor in {**optimizer.tensors(), "w": optimizer.weights.flat}.items()}
    kept = gradient.clone()
    optimizer.prepare(normal(4))  # of a round that the loss gate refused
    optimizer.prepare(gradient)
    for lr in (0.02, 0.01):
        optimizer.preview(lr, out)
    after = {**optimizer.tensors(), "w": optimizer.weights.flat}
    assert all(torch.equal(before[key], after[key]) for key in before)
    assert torch.equal(gradient.flat, kept.flat)
    optimizer.step(0.01)
    assert torch.equal(out.flat, optimizer.weights.flat)


@pytest.mark.parametrize("name", NAMES)
def test_a_continuation_is_bit_identical(name):
    config = Optimizer(name=name)
    whole = ServerOptimizer(config, normal(1), SPEC)
    run(whole, range(6))
    first = ServerOptimizer(config, normal(1), SPEC)
    run(first, range(3))
    second = ServerOptimizer(config, first.weights.clone(), SPEC)
    second.load({key: tensor.clone() for key, tensor in first.tensors().items()}, 3)
    run(second, range(3, 6))
    assert second.steps == 6
    assert torch.equal(second.weights.flat, whole.weights.flat)
    for key, tensor in whole.tensors().items():
        assert torch.equal(second.tensors()[key], tensor)


@pytest.mark.slow
@pytest.mark.parametrize("name", NAMES)
def test_without_gradients_the_state_decays_to_zero_and_is_never_subnormal(name):
    optimizer = ServerOptimizer(Optimizer(name=name, momentum=0.6, beta2=0.6), normal(1), SPEC)
    step(optimizer, normal(2), 1e-3)
    for _ in range(200):
        step(optimizer, normal(2, 0.0), 1e-3)
        sizes = torch.cat([tensor.abs().flatten() for tensor in optimizer.tensors().values()])
        assert not ((sizes > 0) & (sizes < torch.finfo(torch.float32).smallest_normal)).any()
    assert not sizes.any()


@pytest.mark.slow
def test_without_gradients_a_state_that_is_updated_in_place_decays_to_zero():
    optimizer = ServerOptimizer(Optimizer(name="adamw", momentum=0.6, beta2=0.6), normal(1), SPEC)
    optimizer.update(normal(2), 1e-3)
    for _ in range(200):
        optimizer.update(normal(2, 0.0), 1e-3)
    assert not any(tensor.any() for tensor in optimizer.tensors().values())


def test_without_momentum_there_is_no_state():
    optimizer = ServerOptimizer(Optimizer(name="sgd", momentum=0.0), normal(1), SPEC)
    run(optimizer, range(2))
    assert optimizer.tensors() == {}


@pytest.mark.parametrize("bad", [math.nan, math.inf])
def test_a_non_finite_aggregate_changes_nothing(bad):
    optimizer, gradient = ServerOptimizer(Optimizer(), normal(1), SPEC), normal(2)
    gradient.flat[17] = bad
    with pytest.raises(Refused) as caught:
        optimizer.clip(gradient)
    assert caught.value.reason is Reason.NON_FINITE
    assert torch.equal(optimizer.weights.flat, normal(1).flat)
    assert optimizer.steps == 0


NAME = "matrix_8x8.momentum"


@pytest.mark.parametrize(
    "spoil",
    [
        lambda t: {key: tensor for key, tensor in t.items() if key != NAME},
        lambda t: {**t, "more": t[NAME]},
        lambda t: {**t, NAME: t[NAME][:-1]},
        lambda t: {**t, NAME: t[NAME].double()},
    ],
)
def test_a_foreign_state_is_refused_and_changes_nothing(spoil):
    optimizer = ServerOptimizer(Optimizer(), normal(1), SPEC)
    run(optimizer, range(2))
    before = {key: tensor.clone() for key, tensor in optimizer.tensors().items()}
    with pytest.raises(CheckpointError, match=r"not that of --optimizer.name muon"):
        optimizer.load(spoil(before), 2)
    assert all(torch.equal(tensor, before[key]) for key, tensor in optimizer.tensors().items())


def test_the_size_of_the_state_is_known_without_it(monkeypatch):
    for slow in ("torch._dynamo", "torch.fx.experimental.symbolic_shapes"):  # each would delay every start by seconds
        monkeypatch.setitem(sys.modules, slow, None)
    spec = PRESETS["small"].spec()
    body = 4 * spec.parameters
    assert state_bytes(Optimizer(name="adamw"), spec) == 2 * body
    assert state_bytes(Optimizer(name="muon"), spec) < 1.4 * body
    assert state_bytes(Optimizer(name="sgd", momentum=0.0), SPEC) == 0


def test_unknown_optimizer_is_bad_usage():
    with pytest.raises(UsageError, match="adamw, muon, muon_whitened, sgd"):
        ServerOptimizer(Optimizer(name="lion"), normal(1), SPEC)
