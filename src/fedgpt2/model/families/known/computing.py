"""What the models of `FAMILIES` compute otherwise than transformers: LongRoPE and the initial weights."""

from typing import Any

import torch
from torch import Tensor

from fedgpt2.model.families.known.options import FAMILIES, options_of
from fedgpt2.model.state import FlatState
from fedgpt2.types import ModelShape


def rope_by_document(
    module: Any,  # noqa: ANN401  (a class of transformers)
    args: tuple[Tensor],
    kwargs: dict[str, Tensor],
    waves: tuple[Tensor, ...],
) -> tuple[Tensor, ...]:
    """Give short documents the short frequencies of LongRoPE; `waves`: the module's cosines and sines, [b, t, d].

    transformers chooses them for a whole batch, so a gradient would depend on how its sequences are divided.
    """
    positions = kwargs["position_ids"]
    limit = module.config.rope_parameters["original_max_position_embeddings"]
    length = positions.shape[1]
    if length <= limit:
        return waves
    starts = torch.arange(length, device=positions.device) - positions
    is_long = positions.gather(1, (starts + limit).clamp(0, length - 1)) >= limit
    short_waves = module.forward(*args, position_ids=positions.clamp(max=limit - 1))
    return tuple(torch.where(is_long[..., None], *pair) for pair in zip(waves, short_waves, strict=True))


def initialise(shape: ModelShape, seed: int) -> FlatState:
    """Draw initial weights as transformers does: matrices normal(0, `initializer_range`), biases 0, neutral norms.

    They are drawn on the CPU, in ASCII name order, so a seed gives the same weights for every device and library.
    """
    state = FlatState(shape.schema())
    generator = torch.Generator().manual_seed(seed)
    deviation = options_of(shape).initializer_range
    for name, view in state.views.items():
        if view.ndim == 2:
            view.normal_(0.0, deviation, generator=generator)
        elif name.endswith(".weight"):
            view.fill_(FAMILIES[str(shape.architecture)].gain)
    return state
