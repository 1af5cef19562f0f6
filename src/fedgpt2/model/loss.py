"""The next-token loss of a network on windows of text, and its gradient.

Letters in shapes: b or n windows of l = t + 1 tokens; the model reads the first t and predicts the last t.
"""

from collections.abc import Callable, Sequence
from typing import TypeVar

import numpy as np
import torch
from jaxtyping import Float
from torch import Tensor

from fedgpt2.batch import Batch, BatchLike
from fedgpt2.errors import UsageError
from fedgpt2.model.device.precision import arithmetic, dtype_of
from fedgpt2.model.device_batch import DeviceBatch
from fedgpt2.model.flat_state import FlatState
from fedgpt2.model.network import Kernels, Network
from fedgpt2.model.output_head import Check, new_sum

L = TypeVar("L", float, list[float])

_MAX_PARTS = 16  # each costs a product with the output head


def target_states(
    model: Network, batch: DeviceBatch, precision: str, check: Check | None = None, kernels: Kernels | None = None
) -> Tensor:
    """Return the hidden states from which the targets are predicted, as `DeviceBatch.at_targets` arranges them."""
    with arithmetic(model.device, precision):
        if pack := batch.pack:
            states: Tensor = model(pack.tokens, check, kernels, pack.positions, pack.visible)
            return states.index_select(1, pack.places)
        # Without a second document in any sequence, a GPU needs no mask, and can use FlashAttention.
        positions = batch.positions if batch.is_packed or model.device.type == "cpu" else None
        return batch.at_targets(model(batch.tokens[:, :-1], check, kernels, positions))


def window_loss(
    model: Network,
    batch: DeviceBatch,
    *,
    divisor: int,
    precision: str,
    check: Check | None = None,
    kernels: Kernels | None = None,
    boost: float = 1.0,
    d_loss: float | None = None,
) -> Float[Tensor, ""]:
    """Sum the next-token losses (nats) of the targets of `batch`, and divide by `divisor`.

    If `divisor` is the number of target tokens of all micro-batches, their losses and gradients add up to the mean over
    all windows. `check`: see `Network.forward`. `kernels`: those of the blocks. `boost`, `d_loss`: see `head_loss`.
    """
    dtype = dtype_of(precision)
    return model.loss(
        target_states(model, batch, precision, check, kernels),
        batch.at_targets(batch.tokens[:, 1:]),
        divisor=divisor,
        dtype=dtype,
        scores=model.scores(dtype),
        check=check,
        boost=boost,
        d_loss=d_loss,
    )


def add_gradient(
    model: Network,
    batch: DeviceBatch,
    grads: FlatState,
    *,
    divisor: int,
    precision: str,
    check: Check,
    kernels: Kernels | None = None,
    scale: float = 1.0,
) -> Float[Tensor, ""]:
    """Return `window_loss`, and add its gradient to `grads`, to which the model must be bound.

    In fp16, and only there, the gradient is multiplied by `scale`; it is not finite if that is too large.
    """
    boost, scale = (scale / divisor, scale) if precision == "fp16" else (1.0, 1.0)
    loss = window_loss(
        model, batch, divisor=divisor, precision=precision, check=check, kernels=kernels, boost=boost, d_loss=scale
    )
    (loss * scale).backward()  # type: ignore[no-untyped-call]
    return loss.detach()


@torch.no_grad()
def mean_loss(
    model: Network, windows: BatchLike, *, micro_batch: int, precision: str, check: Check | None = None
) -> float:
    """Compute the mean next-token loss (nats per token) over the targets of `windows`, in micro-batches.

    `check`: see `Network.forward`. Raises UsageError if there is no window.
    """
    if len(windows) == 0:
        raise UsageError("no sequences to measure the loss on")
    whole = DeviceBatch.of(Batch.of(windows), model.device)
    total = whole.n_targets
    loss = new_sum(model.device)
    for batch in whole.passes(micro_batch, model):
        if batch.n_targets:
            with model.turn():
                loss += window_loss(model, batch, divisor=total, precision=precision, check=check)
    return float(loss)


def part_sizes(batch: Batch) -> list[int]:
    """Divide the targets of a batch into successive parts, and return their sizes.

    No conversation or sequence is divided, because the losses within one are not independent.
    """
    documents = np.cumsum(batch.positions == 0)[batch.loss_mask.ravel()]
    sizes = np.unique(documents, return_counts=True)[1]
    return [int(part.sum()) for part in np.array_split(sizes, min(len(sizes), _MAX_PARTS))]


@torch.no_grad()
def part_losses(
    model: Network, batch: Batch, sizes: Sequence[int], *, micro_batch: int, precision: str, check: Check | None = None
) -> list[float]:
    """Compute the terms of `mean_loss` that successive parts of the targets give; `sizes`: their numbers of targets."""
    dtype = dtype_of(precision)
    owners = np.repeat(np.arange(len(sizes)), sizes)  # the part of each target that is left
    losses = new_sum(model.device).repeat(len(sizes))
    head = model.head_for(dtype)
    if model.device.type == "cpu" and not model.shape.lora:  # or each part would convert it
        head = head.to(dtype)
    for rows in DeviceBatch.of(batch, model.device).passes(micro_batch, model):
        parts, counts = np.unique(owners[: rows.n_targets], return_counts=True)
        owners = owners[rows.n_targets :]
        if not len(parts):
            continue
        with model.turn():
            states = torch.split(target_states(model, rows, precision, check).flatten(0, 1), counts.tolist())
            targets = torch.split(rows.at_targets(rows.tokens[:, 1:]).flatten(), counts.tolist())
            for part, state, wanted in zip(parts.tolist(), states, targets, strict=True):
                options = {"divisor": sum(sizes), "scores": model.scores(dtype), "check": check}
                losses[part] += model.loss(state[None], wanted[None], head, **options)
    return losses.cpu().tolist()


def without_overflow(measure: Callable[..., L], precision: str) -> L:
    """Return `measure(precision=precision)`; if that overflows in fp16, as Gemma's activations do, the same in fp32."""
    losses = measure(precision=precision)
    return measure(precision="fp32") if precision == "fp16" and not np.isfinite(losses).all() else losses
