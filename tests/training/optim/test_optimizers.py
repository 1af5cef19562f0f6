"""Every update rule against torch's optimizer of that name, or its paper's algorithm written out."""

import math
from dataclasses import replace

import pytest
import torch

from fedgpt2.config import Optimizer
from fedgpt2.model.flat_state import FlatState
from fedgpt2.model_spec import ModelSpec, TensorSpec
from fedgpt2.training.optim.optimizers import (
    WhitenedMuon,
    _iterate,
    _root_by_eigenvectors,
    _root_by_iteration,
    orthogonalise,
)
from fedgpt2.training.optim.server_optimizer import ServerOptimizer
from tests.training.optim.models import SPEC, direction_of, normal

STEPS = 5


def trained(settings):
    """Our weights after some steps."""
    weights = normal(1)
    ours = ServerOptimizer(settings, weights, SPEC)
    for r in range(STEPS):
        ours.prepare(normal(50 + r))
        ours.step(0.01 / (r + 1))
    return weights.views


def reference(optimizer, parameters):
    """The same steps by torch."""
    for r in range(STEPS):
        gradient = normal(50 + r)
        for name, p in parameters.items():
            p.grad = gradient.views[name].clone()
        for group in optimizer.param_groups:
            group["lr"] = 0.01 / (r + 1)
        optimizer.step()
    return parameters


def parameters():
    return {name: torch.nn.Parameter(view.clone()) for name, view in normal(1).views.items()}


def test_adamw_is_torch_adamw_with_decay_of_matrices_only():
    ours, theirs = trained(Optimizer("adamw", momentum=0.9, beta2=0.95, clip=0.0, weight_decay=0.3)), parameters()
    groups = [
        {"params": [p for p in theirs.values() if p.ndim == 2], "weight_decay": 0.3},
        {"params": [p for p in theirs.values() if p.ndim == 1], "weight_decay": 0.0},
    ]
    reference(torch.optim.AdamW(groups, lr=0.01, betas=(0.9, 0.95), eps=1e-8), theirs)
    for name, p in theirs.items():
        torch.testing.assert_close(ours[name], p.detach(), rtol=1e-5, atol=1e-6)


@pytest.mark.parametrize("momentum", [0.0, 0.9])
def test_sgd_is_torch_sgd(momentum):
    ours, theirs = trained(Optimizer(name="sgd", momentum=momentum, clip=0.0)), parameters()
    reference(torch.optim.SGD(theirs.values(), lr=0.01, momentum=momentum, nesterov=momentum > 0), theirs)
    for name, p in theirs.items():
        torch.testing.assert_close(ours[name], p.detach(), rtol=1e-5, atol=1e-6)


def test_muon_is_torch_muon_for_matrices_and_adamw_for_the_rest():
    """Torch computes in bf16, so its singular values differ a little."""
    settings = Optimizer(name="muon", momentum=0.95, clip=0.0, weight_decay=0.1)
    ours, adamw, theirs = trained(settings), trained(replace(settings, name="adamw")), parameters()
    matrices = {name: p for name, p in theirs.items() if p.ndim == 2 and "wte" not in name and "wpe" not in name}
    fused = matrices.pop("h.0.attn.c_attn.weight")
    reference(torch.optim.Muon(matrices.values(), lr=0.01, weight_decay=0.1, adjust_lr_fn="match_rms_adamw"), matrices)
    start = normal(1).views
    for name, p in matrices.items():
        moved, wanted = ours[name] - start[name], p.detach() - start[name]
        assert torch.linalg.norm(moved - wanted) < 0.03 * torch.linalg.norm(wanted), name
    for name in theirs.keys() - matrices.keys() - {"h.0.attn.c_attn.weight"}:
        assert torch.equal(ours[name], adamw[name])
    assert fused.shape == (8, 24)


def test_query_key_and_value_are_matrices_of_their_own():
    name, start, ours = "h.0.attn.c_attn.weight", normal(1).views, normal(1)
    optimizer = ServerOptimizer(Optimizer(name="muon", clip=0.0, weight_decay=0.0), ours, SPEC)
    optimizer.prepare(normal(2))
    optimizer.step(1.0)
    for part, gradient in zip(
        (start[name] - ours.views[name]).chunk(3, 1), normal(2).views[name].chunk(3, 1), strict=True
    ):
        wanted = orthogonalise(gradient[None])[0] * 0.2 * math.sqrt(8)
        torch.testing.assert_close(part, wanted, rtol=1e-4, atol=1e-5)


@pytest.mark.parametrize("shape", [(2, 8, 8), (3, 8, 32), (1, 32, 8)])
def test_orthogonalised_matrices_keep_their_singular_vectors(shape):
    matrices = torch.randn(shape, generator=torch.Generator().manual_seed(0))
    flat = orthogonalise(matrices)
    u, s, vt = torch.linalg.svd(matrices, full_matrices=False)
    values = u.mT @ flat @ vt.mT
    of_old = values.diagonal(dim1=1, dim2=2)
    assert (values - torch.diag_embed(of_old)).abs().max() < 1e-3
    large = of_old[s / s.norm(dim=1, keepdim=True) > 0.01]
    assert large.min() > 0.65
    assert large.max() < 1.25


@pytest.mark.parametrize("rank", [4, 256])
def test_the_iteration_on_the_gram_matrix_is_as_exact_as_the_plain_one(rank):
    generator = torch.Generator().manual_seed(0)
    left, right = torch.randn(1, 256, rank, generator=generator), torch.randn(1, rank, 1024, generator=generator)
    matrices = left * torch.logspace(0, -4, rank) @ right
    exact = _iterate((matrices / matrices.norm()).double())
    assert (orthogonalise(matrices) - exact).norm() < 1e-3 * exact.norm()
    assert (orthogonalise(matrices.mT) - exact.mT).norm() < 1e-3 * exact.norm()


@pytest.mark.parametrize(("width", "wanted"), [(128, "fp32"), (256, "bf16")])
def test_large_matrices_take_the_faster_precision_on_a_cpu(monkeypatch, width, wanted):
    monkeypatch.setattr("fedgpt2.training.optim.flat_optimizer.native_precision", lambda _device: "bf16")
    spec = ModelSpec({"matrix": TensorSpec((width, width), "matrix")}, 0, 0)
    weights = FlatState(spec.schema)
    optimizer = ServerOptimizer(Optimizer(weight_decay=0.0), weights, spec)
    optimizer.prepare(FlatState(weights.schema, torch.eye(width).flatten()))
    assert optimizer.precision == wanted


def test_whitened_muon_treats_the_token_embedding_as_its_equations_say():
    settings = Optimizer("muon_whitened", momentum=0.8, beta2=0.9, weight_decay=0.0)
    rule, draw = WhitenedMuon(settings), torch.Generator().manual_seed(0)
    weights = torch.zeros(1, 640, 8)
    state, momentum, square = rule.init(weights, "embedding"), 0.0, 0.0
    for step in range(STEPS):
        gradient = torch.randn(1, 640, 8, generator=draw) * torch.logspace(0, -1, 8)
        direction = direction_of(rule, gradient, state, step)
        u, s, vh = torch.linalg.svd(gradient[0].double(), full_matrices=False)
        white = u * (s / (s**2 / (s**2).mean() + 1e-3).sqrt()) @ vh
        momentum, square = 0.8 * momentum + 0.2 * white, 0.9 * square + 0.1 * (white**2).mean(1, keepdim=True)
        wanted = momentum / (1 - 0.8 ** (step + 1)) / (square / (1 - 0.9 ** (step + 1))).sqrt()
        torch.testing.assert_close(direction[0], wanted.float(), rtol=1e-3, atol=1e-4)
    assert direction_of(rule, weights).equal(weights)


@pytest.mark.parametrize("scale", [1e-15, 1.0, 1e15])
@pytest.mark.parametrize(("width", "rank"), [(1, 1), (8, 8), (96, 1), (96, 96)])
def test_a_gpu_s_iteration_finds_the_root_of_the_eigenvectors_also_under_autocast(width, rank, scale):
    draw = torch.Generator().manual_seed(0)
    left, right = torch.randn(2, 200, rank, generator=draw), torch.randn(2, rank, width, generator=draw)
    gradient = (scale * left * torch.logspace(0, -4, rank)).double() @ right.double()
    products = gradient.mT @ gradient
    with torch.autocast("cpu"):
        found = _root_by_iteration(products)
    torch.testing.assert_close(found, _root_by_eigenvectors(products), rtol=1e-9, atol=1e-9)


@pytest.mark.parametrize("diagonal", [(0.0, 0.0), (1.0, -0.001), (1.0, -0.5), (1.0, math.inf)])
def test_the_iteration_leaves_a_gradient_as_it_is_if_it_diverges(diagonal):
    assert _root_by_iteration(torch.tensor(diagonal).double().diag()[None])[0].equal(torch.eye(2))


def test_whitened_muon_is_muon_for_all_other_tensors():
    plain, whitened = trained(Optimizer("muon")), trained(Optimizer("muon_whitened"))
    assert all(whitened[name].equal(values) for name, values in plain.items() if name != "wte.weight")
