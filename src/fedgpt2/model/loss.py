"""The next-token loss of a network on windows of text.

Letters in shapes: b or n windows of l = t + 1 tokens; the model reads the first t and predicts the last t.
"""

import contextlib
from collections.abc import Callable, Sequence
from functools import partial
from typing import TypeVar

import numpy as np
import torch
from jaxtyping import Float, Int, Shaped
from torch import Tensor

from fedgpt2.batch import Batch, BatchLike
from fedgpt2.errors import UsageError
from fedgpt2.model.device_batch import DeviceBatch
from fedgpt2.model.head import Check, new_sum
from fedgpt2.model.network import Kernels, Network
from fedgpt2.model.state import FlatState

__all__ = [
    "add_gradient",
    "arithmetic",
    "dtype_of",
    "mean_loss",
    "part_losses",
    "part_sizes",
    "to_tokens",
    "window_loss",
    "without_overflow",
]

L = TypeVar("L", float, list[float])

_MAX_PARTS = 16  # each costs a product with the output head
_DTYPES = {"bf16": torch.bfloat16, "fp16": torch.float16, "fp32": torch.float32}


def to_tokens(windows: Shaped[np.ndarray, "n l"], device: torch.device) -> Int[Tensor, "n l"]:
    """Convert windows of token ids (uint16 or int64) to int64 on `device`."""
    return torch.from_numpy(windows.astype(np.int64)).to(device)


def window_loss(
    model: Network,
    batch: DeviceBatch,
    *,
    divisor: int,
    precision: str,
    check: Check | None = None,
    kernels: Kernels | None = None,
    boost: float = 1.0,
) -> Float[Tensor, ""]:
    """Sum the next-token losses (nats) of the targets of `batch`, and divide by `divisor`.

    If `divisor` is the number of target tokens of all micro-batches, their losses and gradients add up to the mean over
    all windows. `check`: see `Network.forward`. `kernels`: compiled ones, if any. `boost`: see `head_loss`.
    """
    with arithmetic(model.device, precision):
        hidden = model(batch.tokens[:, :-1], check, kernels, batch.positions)
    dtype = dtype_of(precision)
    # The head is computed only for the targets. Under a mask their number varies, and each would be compiled anew.
    softmax = kernels.softmax if kernels and not batch.is_masked else None
    return model.loss(
        batch.at_targets(hidden),
        batch.at_targets(batch.tokens[:, 1:]),
        divisor=divisor,
        dtype=dtype,
        scores=model.scores(dtype),
        check=check,
        softmax=softmax,
        boost=boost,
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
    if precision == "fp16":
        scaled = partial(window_loss, model, batch, divisor=divisor, precision=precision, boost=scale / divisor)
        loss = scaled(check=check, kernels=kernels)
        (loss * scale).backward()  # type: ignore[no-untyped-call]
        return loss.detach()
    loss = window_loss(model, batch, divisor=divisor, precision=precision, check=check, kernels=kernels)
    loss.backward()  # type: ignore[no-untyped-call]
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
    for batch in whole.split(micro_batch):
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
    for rows in DeviceBatch.of(batch, model.device).split(micro_batch):
        parts, counts = np.unique(owners[: rows.n_targets], return_counts=True)
        owners = owners[rows.n_targets :]
        if not len(parts):
            continue
        with model.turn():
            with arithmetic(model.device, precision):
                hidden = model(rows.tokens[:, :-1], check, positions=rows.positions)
            states = torch.split(rows.at_targets(hidden).flatten(0, 1), counts.tolist())
            targets = torch.split(rows.at_targets(rows.tokens[:, 1:]).flatten(), counts.tolist())
            for part, state, wanted in zip(parts.tolist(), states, targets, strict=True):
                scores = model.scores(dtype)
                losses[part] += model.loss(state[None], wanted[None], divisor=sum(sizes), scores=scores, check=check)
    return losses.cpu().tolist()


def without_overflow(measure: Callable[..., L], precision: str) -> L:
    """Return `measure(precision=precision)`; if that overflows in fp16, as Gemma's activations do, the same in fp32."""
    losses = measure(precision=precision)
    return measure(precision="fp32") if precision == "fp16" and not np.isfinite(losses).all() else losses


def arithmetic(device: torch.device, precision: str) -> contextlib.AbstractContextManager[object]:
    """Return the context for a forward pass: autocast, or no effect for fp32. Raises UsageError."""
    dtype = dtype_of(precision)
    if dtype == torch.float16 and device.type == "cpu":
        raise UsageError("--gradient.precision fp16 is for GPUs; on a CPU, use auto, bf16 or fp32")
    return contextlib.nullcontext() if dtype == torch.float32 else torch.autocast(device.type, dtype=dtype)


def dtype_of(precision: str) -> torch.dtype:
    """Return the type of matrix products for `--gradient.precision`. Raises UsageError for an unknown one."""
    if precision not in _DTYPES:
        raise UsageError(f"--gradient.precision {precision}: one of auto, bf16, fp32, fp16")
    return _DTYPES[precision]
