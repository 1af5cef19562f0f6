"""Measure whether 16 bits are exact enough for a model, with its real weights and on the device that computes.

Some trained models have logits or attention scores in the hundreds, where bf16 has steps of 1 or more. Each program
keeps its own gradient close to that in fp32, so programs on different devices agree without being told a precision.
"""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from weakref import WeakKeyDictionary

import torch
from jaxtyping import Float, Int
from torch import Tensor

from fedgpt2.batch import Batch
from fedgpt2.model.device.precision import gradient_precision
from fedgpt2.model.device_batch import DeviceBatch, to_tokens
from fedgpt2.model.loss import window_loss
from fedgpt2.model.network import Kernels, Network
from fedgpt2.types import ModelShape

# An exact check needs 0.99 between two rounded gradients, and GPT-2's error varies threefold between texts.
CHECKED = 0.999  # the least cosine of a gradient that another machine may recompute
UNCHECKED = 0.99  # that of any other work; the choice of a batch changes a gradient far more
_WITH_FP16 = "cuda"  # there it is as fast as bf16, and it has three more bits
_WIDE = 512  # a narrower model gains little from 16 bits on a CPU, so its losses stay exact
_TOKENS = 128
_COMPARED = 1 << 20  # values of a gradient, roughly
_SAMPLE = 4096  # weights by which a change of all of them is estimated


@dataclass(frozen=True)
class Finding:
    """The fastest precision, from `wanted` upwards, in which a model's gradient is close to that in fp32."""

    wanted: str
    precision: str
    cosine: float = 1.0  # of the gradient in `wanted`; 1 if it was not measured

    def notice(self, *, is_typed: bool = False) -> str:
        """Return a line if `wanted` is too coarse, else "". `is_typed`: whether it is used all the same."""
        if self.precision == self.wanted or self.cosine == 1.0:
            return ""
        action = f"use --gradient.precision {self.precision} or auto" if is_typed else f"computing in {self.precision}"
        evidence = f"its gradient has a cosine of {self.cosine:.4f} with fp32"
        return f"{self.wanted} is too coarse for this model ({evidence}): {action}"


@dataclass(frozen=True)
class _Measurement:
    finding: Finding
    sample: Tensor  # of the weights
    length: int  # of the text

    def covers(self, sample: Tensor, length: int) -> bool:
        change = (sample - self.sample).norm()
        return length <= self.length and bool(change <= min(sample.norm(), self.sample.norm()) / 2)


_MEASURED: WeakKeyDictionary[Network, dict[tuple[str, float], _Measurement]] = WeakKeyDictionary()


def loss_precision(shape: ModelShape, device: torch.device) -> str:
    """Return the fastest precision for measuring a loss, which `measure_precision` must still allow."""
    return gradient_precision(device) if device.type == "cuda" or shape.n_embd >= _WIDE else "fp32"


def measure_precision(model: Network, batch: Batch, precision: str, least: float = CHECKED) -> Finding:
    """Find out whether `precision` gives a model's gradient the `least` cosine, on the beginning of `batch`.

    The result is kept until a longer text comes, or the weights have changed by half their norm, as in a long run or in
    another one. Measuring leaves the model without a buffer for gradients, as `Network.bind_grads(None)` does.
    """
    if precision == "fp32" or torch.is_inference_mode_enabled():  # which allows no gradient
        return Finding(precision, "fp32")
    flat = model.weights.flat
    sample = flat[:: 1 + len(flat) // _SAMPLE].cpu().double()
    tokens = batch[:1].tokens[:, : _TOKENS + 1]
    measured = _MEASURED.setdefault(model, {})
    if (known := measured.get((precision, least))) and known.covers(sample, tokens.size):
        return known.finding
    finding = _compare(model, to_tokens(tokens, model.device), precision, least)
    if finding is None:
        return Finding(precision, precision)
    measured[precision, least] = _Measurement(finding, sample, tokens.size)
    return finding


@contextmanager
def forgetting(model: Network) -> Iterator[None]:
    """What is measured within this context is not kept, so that a miner's weights decide nothing for others."""
    before = dict(_MEASURED.get(model, {}))
    try:
        yield
    finally:
        _MEASURED[model] = before


def _compare(model: Network, tokens: Int[Tensor, "1 l"], precision: str, least: float) -> Finding | None:
    """Return None if even the gradient in fp32 has no direction."""
    exact = _gradient(model, tokens, "fp32")
    if not (exact.isfinite().all() and exact.any()):
        return None

    def cosine_in(tried: str) -> float:
        return float(torch.cosine_similarity(_gradient(model, tokens, tried), exact, 0).nan_to_num())

    cosine = cosine_in(precision)
    if cosine >= least:
        return Finding(precision, precision, cosine)
    if precision == "bf16" and model.device.type == _WITH_FP16 and cosine_in("fp16") >= least:
        return Finding(precision, "fp16", cosine)
    return Finding(precision, "fp32", cosine)


@torch.enable_grad()
def _gradient(model: Network, tokens: Int[Tensor, "1 l"], precision: str) -> Float[Tensor, " n"]:
    """Return evenly spaced values of the gradient of the blocks' matrices, on the CPU.

    The gradient of each matrix is dropped as soon as it is complete, so this fits wherever an evaluation does.
    """
    spec = model.shape.spec()
    step = spec.parameters // _COMPARED | 1  # odd, so that it meets all columns
    values: dict[str, Tensor] = {}

    def take(name: str, matrix: Tensor) -> None:
        if matrix.grad is not None:
            values[name] = matrix.grad.flatten()[::step].clone()
        matrix.grad = None

    with model.turn(), ExitStack() as stack:
        model.bind_grads(None)
        stack.callback(model.bind_grads, None)
        for name in spec.names("matrix"):
            matrix = model.get_parameter(name).requires_grad_()
            hook = matrix.register_post_accumulate_grad_hook(partial(take, name))  # type: ignore[no-untyped-call]
            stack.callback(hook.remove)
        loss = window_loss(model, DeviceBatch(tokens), divisor=1, precision=precision, kernels=Kernels.recomputing())
        loss.backward()  # type: ignore[no-untyped-call]
    return torch.cat([values[name] for name in sorted(values)]).cpu().double()
