"""Measure whether 16 bits are exact enough for a model, with its real weights and on the device that computes.

Some trained models have logits or attention scores in the hundreds, where bf16 has steps of 1 or more. Each program
keeps its own gradient close to that in fp32, so programs on different devices agree without being told a precision.
"""

import logging
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from weakref import WeakKeyDictionary

import torch
from jaxtyping import Float, Int
from torch import Tensor

from fedgpt2.batch import Batch
from fedgpt2.model.device_batch import DeviceBatch
from fedgpt2.model.loss import to_tokens, window_loss
from fedgpt2.model.network import Kernels, Network

__all__ = ["measured_precision"]

_LOGGER = logging.getLogger(__name__)

# An exact check needs 0.99 between two rounded gradients, and GPT-2's error varies threefold between texts.
_LEAST_COSINE = 0.999
_WITH_FP16 = "cuda"  # there it is as fast as bf16, and it has three more bits
_TOKENS = 128
_COMPARED = 1 << 20  # values of a gradient, roughly
_SAMPLE = 4096  # weights by which a change of all of them is estimated


@dataclass(frozen=True)
class _Finding:
    chosen: str
    sample: Tensor  # of the weights that were measured


_FINDINGS: WeakKeyDictionary[Network, dict[str, _Finding]] = WeakKeyDictionary()


def measured_precision(
    model: Network, batch: Batch, wanted: str, say: Callable[[str], None] = _LOGGER.info, *, is_typed: bool = False
) -> str:
    """Return the fastest precision, from `wanted` upwards, in which the model's gradient is close to that in fp32.

    It is measured on the beginning of `batch`, and again whenever the weights have changed by half their norm, as in a
    long run or in another one. `say` gets a line if `wanted` is too coarse; with `is_typed`, it is still returned.
    A measurement leaves the model without a buffer for gradients, as `Network.bind_grads(None)` does.
    """
    if wanted == "fp32":
        return wanted
    flat = model.weights.flat
    sample = flat[:: 1 + len(flat) // _SAMPLE].to("cpu", copy=True)
    findings = _FINDINGS.setdefault(model, {})
    known = findings.get(wanted)
    if known is None or (sample - known.sample).norm() > known.sample.norm() / 2:
        chosen, cosine = _measure(model, to_tokens(batch.tokens[:1, : _TOKENS + 1], model.device), wanted)
        if chosen not in (wanted, known and known.chosen):
            action = f"use --gradient.precision {chosen} or auto" if is_typed else f"computing in {chosen}"
            say(
                f"{wanted} is too coarse for this model (its gradient has a cosine of {cosine:.4f} with fp32): {action}"
            )
        findings[wanted] = _Finding(chosen, sample)
    return wanted if is_typed else findings[wanted].chosen


def _measure(model: Network, tokens: Int[Tensor, "1 l"], wanted: str) -> tuple[str, float]:
    """Return the precision to use, and the cosine that `wanted` has reached."""
    exact = _gradient(model, tokens, "fp32")
    if not (exact.isfinite().all() and exact.any()):  # no precision would do better
        return wanted, 1.0

    def cosine_in(precision: str) -> float:
        return float(torch.cosine_similarity(_gradient(model, tokens, precision), exact, 0).nan_to_num())

    cosine = cosine_in(wanted)
    if cosine >= _LEAST_COSINE:
        return wanted, cosine
    if wanted == "bf16" and model.device.type == _WITH_FP16 and cosine_in("fp16") >= _LEAST_COSINE:
        return "fp16", cosine
    return "fp32", cosine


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
