"""The process that tries a stage for `fast_way_trial`, on a few layers with random weights and tokens.

Its argument is a `Request`, and it prints a `Verdict`, both in JSON. A stage passes if its steps give the losses, the
norms and the weights of eager mode, within rounding. Batches and rates differ from step to step, since a graph that
kept one of them would otherwise go unnoticed.
"""

import os
import signal
import sys
import threading
from collections.abc import Sequence
from contextlib import nullcontext
from typing import NamedTuple

import msgspec
import numpy as np
import torch
from msgspec.structs import replace

from fedgpt2.batch import Batch
from fedgpt2.config import Optimizer
from fedgpt2.errors import DeviceError, Refused
from fedgpt2.model.device.failures import first_line, out_of_memory
from fedgpt2.model.device.precision import dtype_of
from fedgpt2.model.device.selection import prepare
from fedgpt2.model.families.known.options import FAMILIES, with_each_kind_of_layer
from fedgpt2.model.flat_state import FlatState
from fedgpt2.model.lora.frozen_base import random_base
from fedgpt2.model.network import Network, build_network, random_weights
from fedgpt2.model.output_head import log_likelihood, logits_width
from fedgpt2.training.algorithms.optimizer_steps import take_steps
from fedgpt2.training.gradient.exact import Exact
from fedgpt2.training.gradient.fast_way import FAILURES, FastWay, kernels_of
from fedgpt2.training.gradient.fast_way_trial import Request, Verdict, difference
from fedgpt2.training.gradient.passed_trials import remember
from fedgpt2.training.optim.flat_optimizer import FlatOptimizer
from fedgpt2.types import ModelShape

_VOCABULARY = 2048  # no layer depends on it, and a real one can take gigabytes
_LENGTH = 1024  # the most tokens of a sequence
_SEQUENCES = 2
_RATES = (0.5, 1.0, 2.0, 0.25, 3.0)  # the last three steps are replayed
_MEMORY_SHARE = 0.4  # of what is free on a GPU; the other stage is tried meanwhile, and the run may still need more
_EXCLUSIVE = "busy or unavailable"  # says CUDA if the card admits only one process
# Of each tensor's change; a fifth of it for a norm, and a fiftieth for a loss. An old batch or rate changes far more.
_TOLERANCE = {"bf16": 0.2, "fp16": 0.2, "fp32": 2e-3}
_RESOLUTION = 1e-5  # of the weights; in a smaller change, their own rounding is a large part
_MUON_TOLERANCE = 2.0  # times as much, since Muon enlarges the weak directions, and the rounding errors in them
# With this epsilon, Adam's step is in proportion to the gradient. Otherwise rounding would decide some of its signs.
_OPTIMIZERS = {
    "adamw": Optimizer("adamw", lr=0.02, eps=0.1, weight_decay=0.0),
    "muon": Optimizer("muon", lr=1e-3, eps=1e-3, weight_decay=0.0),
}


class _Outcome(NamedTuple):
    """What the steps have given."""

    change: FlatState  # of the weights
    losses: list[float]
    norms: list[float]


def judge(request: Request, *, is_apart: bool = False) -> Verdict:
    """Try a stage. `is_apart`: whether the trial has a process of its own, which is then set up for the device."""
    device = torch.device(request.device)
    try:
        if is_apart:
            _prepare(request)
        return Verdict(_softmax_fault(request, device) or _training_fault(request, device))
    except (*FAILURES, DeviceError, Refused) as error:
        lacks_room = device.type == "cuda" and (out_of_memory(error) or _EXCLUSIVE in str(error))
        return Verdict(f"{type(error).__name__}: {first_line(error)}", lacks_room)


def _training_fault(request: Request, device: torch.device) -> str:
    shape = few_layers(request.shape)
    length = min(request.length, _LENGTH)
    with random_base(shape, device) if shape.lora else nullcontext():
        model = build_network(shape, _initial_weights(shape).to(device))
        for name, shared in (("adamw", False), ("muon", True)):
            if fault := _steps_fault(model, request, name, _batches(shape, length, shared=shared)):
                return fault
    return ""


def few_layers(shape: ModelShape) -> ModelShape:
    """Return a model whose layers compute as those of `shape` do, but with few of them, and with few tokens."""
    vocabulary = min(shape.vocab_size, _VOCABULARY)
    if shape.lora:
        tokens = tuple(range(min(len(shape.lora.tokens), vocabulary)))
        shape = replace(shape, lora=replace(shape.lora, base="", tokens=tokens))  # the run may hold the real base
    shape = with_each_kind_of_layer(shape) if shape.architecture in FAMILIES else replace(shape, n_layer=2)
    return replace(shape, vocab_size=vocabulary)


def _initial_weights(shape: ModelShape) -> FlatState:
    """Draw weights of which each has a gradient; an adapter's first factor has none while the second is 0."""
    weights = random_weights(shape, 0)
    if shape.lora:
        weights.flat.add_(torch.randn(len(weights.flat), generator=torch.Generator().manual_seed(1)), alpha=0.002)
    return weights


def _batches(shape: ModelShape, length: int, *, shared: bool) -> list[Batch]:
    """Draw sequences of two documents each, with a loss mask. If `shared`, most of each document is the same."""
    draws = np.random.default_rng(0)
    batches = []
    for _ in _RATES:
        tokens = draws.integers(shape.vocab_size, size=(_SEQUENCES, length + 1))
        starts = np.zeros(tokens.shape, np.bool_)
        starts[:, 0] = True
        common = tokens[0, : length * 3 // 10].copy()
        for row, row_starts in zip(tokens, starts, strict=True):
            second = draws.integers(length * 3 // 8, length * 5 // 8 + 1)
            row_starts[second] = True
            if shared:
                row[: len(common)] = row[second : second + len(common)] = common
        learnt = ~starts & (draws.random(tokens.shape) < 0.7)
        learnt[:, -1] = True
        batches.append(Batch(tokens, learnt, starts))
    return batches


def _train(model: Network, strategy: Exact, name: str, batches: Sequence[Batch]) -> _Outcome:
    """Take a step for each batch with the optimizer `name`, and then restore the weights."""
    weights = model.weights
    start = weights.clone()
    settings = _OPTIMIZERS[name]
    steps = take_steps(
        model,
        zip(batches, (settings.lr * rate for rate in _RATES), strict=True),
        strategy=strategy,
        optimizer=FlatOptimizer(settings, weights, model.shape.spec()),
        gradient=weights.empty_like(),
        stop=threading.Event(),
    )
    taken = list(steps)
    change = FlatState(weights.schema, weights.flat - start.flat)
    weights.copy_(start)
    return _Outcome(change, [step.loss for step in taken], [step.norm for step in taken])


def _steps_fault(model: Network, request: Request, optimizer: str, batches: Sequence[Batch]) -> str:
    """Return how the steps of the stage differ from those of eager mode; empty if they do not."""
    precision = request.precision
    wanted = _train(model, Exact(_SEQUENCES, precision), optimizer, batches)
    fast = Exact(_SEQUENCES, precision, FastWay.trusting(request.stage))
    found = _train(model, fast, optimizer, batches)
    usage = fast.tally.take()
    if usage is None or usage.stage != request.stage or (model.device.type == "cuda" and not usage.replayed):
        raise MemoryError("too little memory is free to try its passes")
    tolerance = _TOLERANCE[precision]
    if not np.allclose(found.losses, wanted.losses, rtol=tolerance / 50, atol=0):
        return "it gives another loss"
    if not np.allclose(found.norms, wanted.norms, rtol=tolerance / 5, atol=0):
        return "it gives another gradient"
    floor = FlatState(model.weights.schema, _RESOLUTION * model.weights.flat)
    tolerance *= _MUON_TOLERANCE if optimizer == "muon" else 1.0
    return "" if difference(found.change, wanted.change, floor) <= tolerance else "it gives other weights"


def _softmax_fault(request: Request, device: torch.device) -> str:
    """Like `_steps_fault`, for the softmax over the real vocabulary."""
    softmax = kernels_of(request.stage).softmax
    if softmax is None:
        return ""
    draws = torch.Generator().manual_seed(0)
    dtype = dtype_of(request.precision)
    width = logits_width(request.shape.vocab_size, device)
    z = (3 * torch.randn(8, width, generator=draws)).to(device, dtype).repeat(_LENGTH // 32, 1)
    targets = torch.randint(request.shape.vocab_size, (len(z),), generator=draws).to(device)
    boost = torch.ones((), device=device) if dtype == torch.float16 else None
    likelihood, gradient = softmax(z, targets, boost)
    wanted = log_likelihood(z, targets, gradient=True)
    is_close = torch.allclose(gradient, z, rtol=0.02, atol=1e-6) and abs(likelihood / wanted - 1) < 1e-3
    return "" if is_close else "it gives another softmax"


def _end_with_parent() -> None:
    os.read(sys.stdin.fileno(), 1)
    os.killpg(os.getpid(), signal.SIGKILL)  # with torch's workers; `Trial` has made this process their leader


def _prepare(request: Request) -> None:
    device = prepare(request.device, request.threads)
    if device.type == "cuda":
        free, total = torch.cuda.mem_get_info(device)
        torch.cuda.set_per_process_memory_fraction(_MEMORY_SHARE * free / total, device)


def _main(argument: str) -> None:
    threading.Thread(target=_end_with_parent, daemon=True).start()
    request = msgspec.json.decode(argument, type=Request)
    verdict = judge(request, is_apart=True)
    if not verdict.fault:  # here, since the run may have ended its steps by now
        remember(request)
    os.write(sys.stdout.fileno(), b"\n" + msgspec.json.encode(verdict) + b"\n")


if __name__ == "__main__":
    _main(sys.argv[1])
