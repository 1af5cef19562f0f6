"""Measure whether 16 bits are exact enough for a model, with its real weights and on the device that computes.

Some trained models have logits or attention scores in the hundreds, where bf16 has steps of 1 or more. Each program
keeps its own gradient close to that in fp32, so programs on different devices agree without being told a precision.
"""

import logging
from collections.abc import Callable
from dataclasses import dataclass
from weakref import WeakKeyDictionary

import torch
from jaxtyping import Float, Int
from torch import Tensor, nn

from fedgpt2.batch import Batch
from fedgpt2.model.device_batch import DeviceBatch
from fedgpt2.model.loss import to_tokens, window_loss
from fedgpt2.model.network import Kernels, Network

__all__ = ["measured_precision"]

_LOGGER = logging.getLogger(__name__)

# An exact check needs 0.99 between two rounded gradients, and other texts fare worse than the measured one.
_LEAST_COSINE = 0.998
_TOKENS = 128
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
                f"{wanted} is too coarse for this model (its gradient has a cosine of {cosine:.3f} with fp32): {action}"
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
    # On a GPU, fp16 is as fast as bf16, and has three more bits.
    if wanted == "bf16" and model.device.type == "cuda" and cosine_in("fp16") >= _LEAST_COSINE:
        return "fp16", cosine
    return "fp32", cosine


@torch.enable_grad()
def _gradient(model: Network, tokens: Int[Tensor, "1 l"], precision: str) -> Float[Tensor, " n"]:
    """Return the gradient of the loss at the input of the first block, on the CPU.

    It has passed through every layer twice, and needs none of the memory that a gradient of the weights would.
    """
    recomputed = Kernels.recomputing().block
    inputs: list[Tensor] = []

    def run(block: nn.Module, x: Tensor, **context: object) -> Tensor:
        if not inputs:
            x = x.detach().requires_grad_()
            inputs.append(x)
        return recomputed(block, x, **context)

    with model.turn():
        loss = window_loss(model, DeviceBatch(tokens), divisor=1, precision=precision, kernels=Kernels(run, None))
        (gradient,) = torch.autograd.grad(loss, inputs)
    return gradient.flatten().cpu().double()
