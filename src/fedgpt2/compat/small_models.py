"""The released names of a separate gradient for small models. They call the usual one."""

from collections.abc import Iterable

import torch
from torch import Tensor

from fedgpt2.batch import BatchLike
from fedgpt2.model.device_batch import DeviceBatch
from fedgpt2.model.head import Check
from fedgpt2.model.loss import window_loss
from fedgpt2.model.network import build_network
from fedgpt2.model.state import FlatState
from fedgpt2.training.gradient.strategy import Exact
from fedgpt2.types import ModelShape

__all__ = ["Batched", "is_small", "small_loss"]


def is_small(shape: ModelShape) -> bool:
    """Whether a model has at most a width of 128, a context of 256 and a vocabulary of 4,096."""
    return shape.n_embd <= 128 and shape.block_size <= 256 and 256 < shape.vocab_size <= 4096


@torch.inference_mode(False)
def small_loss(
    shape: ModelShape,
    weights: FlatState,
    tokens: Tensor,
    *,
    divisor: int,
    dtype: torch.dtype,
    grads: Tensor | None,
    check: Check,
) -> Tensor:
    """Return the `window_loss` [m] of each group in `tokens` [m, b, l], and add its gradient to `grads` [m, d]."""
    model = build_network(shape, weights)
    precision = "fp32" if dtype == torch.float32 else "bf16"
    losses = []
    for index, group in enumerate(tokens):
        model.bind_grads(None if grads is None else FlatState(weights.schema, grads[index]))
        loss = window_loss(model, DeviceBatch(group), divisor=divisor, precision=precision, check=check)
        if grads is not None:
            torch.autograd.backward(loss)
        losses.append(loss.detach())
    return torch.stack(losses)


class Batched(Exact):
    """A strategy with the settings of `exact`."""

    def __init__(self, exact: Exact) -> None:
        super().__init__(exact.micro_batch, exact.precision, exact.compiler, exact.say, exact.if_coarse)

    def expect(self, weights: Tensor, orders: Iterable[BatchLike]) -> None:
        """Do nothing, because each gradient is computed when it is asked for."""
