"""What the models of `FAMILIES` compute otherwise than transformers: LongRoPE, two norms, and the initial weights."""

from functools import cache
from typing import Any

import torch
from jaxtyping import Float
from torch import Tensor, nn

from fedgpt2.model.families.known.options import FAMILIES, options_of
from fedgpt2.model.flat_state import FlatState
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


def fuse_norms(network: nn.Module, shape: ModelShape) -> None:
    """Let the two norms of each block that only linear layers read return the type in which those compute."""
    family = FAMILIES[str(shape.architecture)]
    names = "input_layernorm", "pre_feedforward_layernorm" if family.norms else "post_attention_layernorm"
    for block in network.get_submodule("model.layers").children():
        for norm in map(block.get_submodule, names):
            kind: type = type(norm)
            norm.__class__ = _fused(kind, options_of(shape).rms_norm_eps, 1.0 - family.gain)


@cache
def _fused(norm: type, epsilon: float, offset: float) -> type[nn.Module]:
    class Fused(norm):  # type: ignore[misc]
        def forward(self, x: Float[Tensor, "b t c"]) -> Any:  # noqa: ANN401
            if torch.compiler.is_compiling():  # which fuses it better
                return super().forward(x)
            kind = x.device.type
            dtype = torch.get_autocast_dtype(kind) if torch.is_autocast_enabled(kind) else x.dtype
            gain = self.weight + offset if offset else self.weight
            return _RmsNorm.apply(x, gain, epsilon, dtype)  # type: ignore[no-untyped-call]

    return Fused


class _RmsNorm(torch.autograd.Function):
    """RMSNorm (Zhang and Sennrich, 2019, https://arxiv.org/abs/1910.07467) with half of autograd's passes over x."""

    @staticmethod
    def forward(ctx: Any, x: Tensor, gain: Tensor, epsilon: float, dtype: torch.dtype) -> Tensor:  # noqa: ANN401
        y = x * x
        scale = (y.mean(-1, keepdim=True) + epsilon).rsqrt()
        ctx.save_for_backward(x, scale, gain)
        return torch.mul(x, scale, out=y).mul_(gain).to(dtype)

    @staticmethod
    def backward(ctx: Any, d_y: Tensor) -> tuple[Tensor, Tensor | None, None, None]:  # noqa: ANN401
        x, scale, gain = ctx.saved_tensors
        d_x = d_y.to(x.dtype, copy=True).mul_(scale)
        products = d_x * x
        d_gain = products.flatten(0, -2).sum(0) if ctx.needs_input_grad[1] else None
        along = products.mul_(gain).mean(-1, keepdim=True) * (scale * scale)
        return d_x.mul_(gain).sub_(torch.mul(x, along, out=products)), d_gain, None, None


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
