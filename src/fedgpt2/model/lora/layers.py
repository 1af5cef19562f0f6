"""The layers that compute with a frozen base: a linear one with its adapter, and an embedding.

They compute in the type of autocast, or else in fp32, whatever type the base is held in. They convert one matrix at a
time, and again in the backward pass.

Letters in shapes: n tokens, i inputs, o outputs, r rank, c width.
"""

from collections.abc import Callable
from typing import Any, cast

import torch
import torch.nn.functional as F
from jaxtyping import Float, Int
from torch import Tensor, nn

from fedgpt2.model.lora.frozen_base import Matrix, Quantised
from fedgpt2.types import Adapters


class AdaptedLinear(nn.Linear):
    """Computes x (W + (alpha / rank) B A)^T + bias, without dropout, so that anyone can recompute it.

    W is `matrix`; `weight` stays on the meta device, and only tells its sizes. A and B have the names that peft gives
    them, whose own layer would take seconds to import, and four more passes over the output.
    """

    matrix: Matrix

    def __init__(self, inputs: int, outputs: int, adapters: Adapters) -> None:
        super().__init__(inputs, outputs, bias=False, device="meta")
        self.requires_grad_(False)
        self.lora_A = nn.ModuleDict({"default": nn.Linear(inputs, adapters.rank, bias=False, device="meta")})
        self.lora_B = nn.ModuleDict({"default": nn.Linear(adapters.rank, outputs, bias=False, device="meta")})
        self._scale = adapters.alpha / adapters.rank

    def forward(self, x: Float[Tensor, "*n i"]) -> Float[Tensor, "*n o"]:
        """Apply the frozen matrix and the adapter."""
        first = self.lora_A["default"]
        second = self.lora_B["default"]
        kind = x.device.type
        rounded = x.to(torch.get_autocast_dtype(kind)) if torch.is_autocast_enabled(kind) else x
        y: Tensor
        if first._forward_hooks or first._forward_pre_hooks or second._forward_hooks or second._forward_pre_hooks:
            # protected sites watch the two factors
            y = _FrozenProduct.apply(rounded, self.matrix, self.bias)  # type: ignore[no-untyped-call]
            y = y + second(first(x)) * self._scale
            return y
        factors = first.weight, second.weight, self._scale
        product = _Adapted if first.weight.dtype == torch.float32 else _AdaptedIn16Bits
        y = product.apply(rounded.flatten(0, -2), self.matrix, self.bias, *factors)  # type: ignore[no-untyped-call]
        return y.view(*x.shape[:-1], -1)


class _Adapted(torch.autograd.Function):
    """Computes x (W + scale B A)^T + bias in the type of x, with the factors in the layouts that multiply fastest."""

    @staticmethod
    def forward(
        ctx: Any,  # noqa: ANN401
        x: Float[Tensor, "n i"],
        matrix: Matrix,
        bias: Tensor | None,
        first: Float[Tensor, "r i"],
        second: Float[Tensor, "o r"],
        scale: float,
    ) -> Float[Tensor, "n o"]:
        first = (first * scale).to(x.dtype)
        second = second.to(x.dtype)
        inner = x @ first.T.contiguous()
        ctx.save_for_backward(x, inner, first, second)
        ctx.matrix = matrix
        ctx.scale = scale
        y = F.linear(x, matrix.to(x.dtype), None if bias is None else bias.to(x.dtype))
        return y.addmm_(inner, second.T.contiguous())

    @staticmethod
    def backward(ctx: Any, d_y: Float[Tensor, "n o"]) -> tuple[Tensor | None, ...]:  # noqa: ANN401
        x, inner, first, second = ctx.saved_tensors
        needs_x, _, _, needs_first, needs_second, _ = ctx.needs_input_grad
        d_inner = d_y @ second
        d_x = (d_y @ ctx.matrix.to(d_y.dtype)).addmm_(d_inner, first) if needs_x else None
        d_first = (d_inner.T @ x).float().mul_(ctx.scale) if needs_first else None
        d_second = (inner.T @ d_y).T if needs_second else None
        return d_x, None, None, d_first, d_second, None


class _AdaptedIn16Bits(torch.autograd.Function):
    """Like `_Adapted`, for factors that have the type of x already. It launches no kernel but the eight products."""

    @staticmethod
    def forward(
        ctx: Any,  # noqa: ANN401
        x: Float[Tensor, "n i"],
        matrix: Matrix,
        bias: Tensor | None,
        first: Float[Tensor, "r i"],
        second: Float[Tensor, "o r"],
        scale: float,
    ) -> Float[Tensor, "n o"]:
        inner = x @ first.T
        ctx.save_for_backward(x, inner, first, second)
        ctx.matrix = matrix
        ctx.scale = scale
        y = F.linear(x, _in_type_of(x, matrix), None if bias is None else bias.to(x.dtype))
        return _add_product(y, inner, second.T, scale)

    @staticmethod
    def backward(ctx: Any, d_y: Float[Tensor, "n o"]) -> tuple[Tensor | None, ...]:  # noqa: ANN401
        x, inner, first, second = ctx.saved_tensors
        d_inner = d_y @ second
        d_x = None
        if ctx.needs_input_grad[0]:
            d_x = _add_product(d_y @ _in_type_of(d_y, ctx.matrix), d_inner, first, ctx.scale)
        # with beta = 0, the first argument only gives the shape
        d_first = torch.addmm(first, d_inner.T, x, beta=0, alpha=ctx.scale)
        d_second = torch.addmm(second, d_y.T, inner, beta=0, alpha=ctx.scale)
        return d_x, None, None, d_first, d_second, None


def _add_product(total: Tensor, left: Tensor, right: Tensor, scale: float) -> Tensor:
    """Return total + scale left right. The compiler would copy `total` for addmm, but fuses a sum with its reader."""
    return total + scale * (left @ right) if torch.compiler.is_compiling() else total.addmm_(left, right, alpha=scale)


def _in_type_of(x: Tensor, matrix: Matrix) -> Tensor:
    """Return the matrix for a product with `x`.

    To the compiler, the conversion depends on `x`. It would otherwise convert once for both passes, and keep all
    converted matrices of the base in between.
    """
    if torch.compiler.is_compiling():
        if isinstance(matrix, Quantised):
            return cast("Tensor", _converted(x, matrix.packed, matrix.scales, *matrix.shape))
        if isinstance(matrix, Tensor) and matrix.dtype != x.dtype:
            return cast("Tensor", _converted(x, matrix, None, *matrix.shape))
    return matrix.to(x.dtype)


@torch.library.custom_op("fedgpt2::converted", mutates_args=())
def _converted(x: Tensor, values: Tensor, scales: Tensor | None, outputs: int, inputs: int) -> Tensor:
    matrix = values if scales is None else Quantised(values, scales, torch.Size((outputs, inputs)))
    return matrix.to(x.dtype)


@_converted.register_fake
def _converted_shape(x: Tensor, _values: Tensor, _scales: Tensor | None, outputs: int, inputs: int) -> Tensor:
    return x.new_empty(outputs, inputs)


class _FrozenProduct(torch.autograd.Function):
    """`F.linear` that keeps nothing for the backward pass; autograd would keep each converted matrix."""

    @staticmethod
    def forward(ctx: Any, x: Tensor, matrix: Matrix, bias: Tensor | None) -> Tensor:  # noqa: ANN401
        ctx.matrix = matrix
        return F.linear(x, matrix.to(x.dtype), None if bias is None else bias.to(x.dtype))

    @staticmethod
    def backward(ctx: Any, d_y: Tensor) -> tuple[Tensor, None, None]:  # noqa: ANN401
        return d_y @ ctx.matrix.to(d_y.dtype), None, None


class FrozenEmbedding(nn.Module):
    """An embedding whose result is fp32, so that the residual stream is; a few of its rows may be trained."""

    weight: Tensor

    def __init__(self, scale: float, new_tokens: Any) -> None:  # noqa: ANN401  (a module's attributes have no types)
        """`scale` multiplies the result, as in Gemma. `new_tokens`: a module with `ids` and `embedding`, or None."""
        super().__init__()
        self._scale = scale
        # As a submodule, it would give its parameters a second name.
        self._new_tokens: Callable[[], Any] = lambda: new_tokens

    def forward(self, tokens: Int[Tensor, "*n"]) -> Float[Tensor, "*n c"]:
        """Look the tokens up."""
        x = F.embedding(tokens, self.weight).float()
        if new := self._new_tokens():
            x = x + (tokens[..., None] == new.ids).float() @ new.embedding
        return x * self._scale
