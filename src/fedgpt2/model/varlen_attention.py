"""Causal attention for documents that lie end to end. It gets their offsets, so no mask costs time.

On CUDA this is FlashAttention-2 for sequences of varying length (Dao, 2023, https://arxiv.org/abs/2307.08691), which
needs 16 bits and compute capability 8. A CPU computes the documents one by one. Both are one operator to the compiler.

Letters in shapes: n tokens, d documents, s keys of all documents, h heads of queries, g heads of keys and values, which
groups of h / g queries share, e width of a head.
"""

from collections.abc import Iterator
from itertools import pairwise
from typing import Any, NamedTuple

import torch
from jaxtyping import Float, Int
from torch import Tensor

from fedgpt2.model.packing import SPARE_ROWS

_aten = torch.ops.aten
_HEAD_STEP, _WIDEST_HEAD = 8, 256  # FlashAttention's limits


class Offsets(NamedTuple):
    """Which keys the tokens of a pass attend to.

    A document's queries are the last of its keys. It has more keys than queries if it shares its beginning with an
    earlier document, whose tokens are then not computed again. Every token is a query of one document.
    """

    queries: Int[Tensor, " bounds"]  # int32, d + 1 values: where each document begins, and where the last one ends
    keys: Int[Tensor, " bounds"]  # the same within `key_tokens`
    key_tokens: Int[Tensor, " s"]  # the token of each key, or one of `SPARE_ROWS` from n on; unused unless s > n
    longest: Int[Tensor, ""]  # no document has more keys; a tensor on the host, since a number would be compiled in


def attend_by_offsets(
    query: Float[Tensor, "1 h n e"],
    key: Float[Tensor, "1 g n e"],
    value: Float[Tensor, "1 g n e"],
    offsets: Offsets,
    scale: float,
    window: int | None = None,
) -> Float[Tensor, "1 n h e"]:
    """Compute softmax(scale q k^T) v within each document, in the type of `value`.

    `window`: a query sees only so many keys, its own included.
    """
    q, k, v = (each.squeeze(0).transpose(0, 1).to(value.dtype) for each in (query, key, value))
    attended: Tensor = _attention(q, k, v, *offsets, scale, window or 0)[0]
    return attended[None]


def why_no_flash_attention(head_size: int) -> str:
    """Return why `attend_by_offsets` cannot compute heads of this width on CUDA; empty if it can."""
    if head_size % _HEAD_STEP == 0 and 0 < head_size <= _WIDEST_HEAD:
        return ""
    return f"FlashAttention needs a head size that is a multiple of {_HEAD_STEP} up to {_WIDEST_HEAD}, not {head_size}"


@torch.library.custom_op("fedgpt2::attention", mutates_args=())
def _attention(
    q: Tensor,
    k: Tensor,
    v: Tensor,
    queries: Tensor,
    keys: Tensor,
    key_tokens: Tensor,
    longest: Tensor,
    scale: float,
    window: int,
) -> tuple[Tensor, Tensor]:
    """Return the result, [n, h, e], and the log-sum-exp of each query's scores, [h, n]."""
    k, v = _gathered(k, key_tokens), _gathered(v, key_tokens)
    if q.is_cuda:
        sizes = queries, keys, int(longest), int(longest)
        out, sums, *_ = _aten._flash_attention_forward(q, k, v, *sizes, 0.0, True, False, **_options(scale, window))
        return out.contiguous(), sums.contiguous()

    out, sums = _results(q)
    for rows, columns, mask in _documents(queries, keys, window, q.dtype):
        inputs = map(_heads_first, (q[rows], k[columns], v[columns]))
        some, their_sums = _aten._scaled_dot_product_flash_attention_for_cpu(*inputs, attn_mask=mask, scale=scale)
        out[rows] = some[0].transpose(0, 1)
        sums[:, rows] = their_sums[0]
    return out, sums


@torch.library.custom_op("fedgpt2::attention_backward", mutates_args=())
def _attention_backward(
    d_out: Tensor,
    out: Tensor,
    sums: Tensor,
    q: Tensor,
    k: Tensor,
    v: Tensor,
    queries: Tensor,
    keys: Tensor,
    key_tokens: Tensor,
    longest: Tensor,
    scale: float,
    window: int,
) -> tuple[Tensor, Tensor, Tensor]:
    """Return the gradients of `q`, `k` and `v`."""
    k, v = _gathered(k, key_tokens), _gathered(v, key_tokens)
    if q.is_cuda:
        sizes = queries, keys, int(longest), int(longest)
        no_dropout = q.new_empty(2, dtype=torch.uint64), q.new_empty(0)
        d_q, d_k, d_v = _aten._flash_attention_backward(
            d_out.contiguous(), q, k, v, out, sums, *sizes, 0.0, True, *no_dropout, **_options(scale, window)
        )
    else:
        d_q, d_k, d_v = map(torch.zeros_like, (q, k, v))
        for rows, columns, mask in _documents(queries, keys, window, q.dtype):
            inputs = map(_heads_first, (d_out[rows], q[rows], k[columns], v[columns], out[rows]))
            parts = _aten._scaled_dot_product_flash_attention_for_cpu_backward(
                *inputs, sums[None, :, rows], 0.0, False, attn_mask=mask, scale=scale
            )
            d_q[rows], d_k[columns], d_v[columns] = (part[0].transpose(0, 1) for part in parts)
    return d_q.contiguous(), _summed(d_k, key_tokens, len(q)), _summed(d_v, key_tokens, len(q))


def _options(scale: float, window: int) -> dict[str, float]:
    return {"scale": scale, "window_size_left": window - 1, "window_size_right": 0 if window else -1}


def _gathered(x: Float[Tensor, "n g e"], key_tokens: Int[Tensor, " s"]) -> Float[Tensor, "keys g e"]:
    return x.index_select(0, key_tokens.clamp(max=len(x) - 1)) if len(key_tokens) > len(x) else x


def _summed(d_keys: Float[Tensor, "keys g e"], key_tokens: Int[Tensor, " s"], tokens: int) -> Float[Tensor, "n g e"]:
    """Return the gradient of what `_gathered` has read. That of a key without a token is undefined, and is dropped."""
    if len(key_tokens) <= tokens:
        return d_keys.contiguous()
    total = d_keys.new_zeros(tokens + SPARE_ROWS, *d_keys.shape[1:], dtype=torch.float32)
    return total.index_add_(0, key_tokens, d_keys.float())[:tokens].to(d_keys.dtype)


def _documents(queries: Tensor, keys: Tensor, window: int, dtype: torch.dtype) -> Iterator[tuple[slice, slice, Tensor]]:
    """Yield the queries and the keys of each document that has any, and what is added to their scores."""
    for rows, columns in zip(pairwise(queries.tolist()), pairwise(keys.tolist()), strict=True):
        if count := rows[1] - rows[0]:
            positions = torch.arange(columns[1] - columns[0])
            distances = positions[-count:, None] - positions
            is_visible = (distances >= 0) & (distances < (window or len(positions)))
            yield slice(*rows), slice(*columns), torch.where(is_visible, 0.0, -torch.inf).to(dtype)


def _heads_first(x: Float[Tensor, "n h e"]) -> Float[Tensor, "1 h n e"]:
    return x.contiguous().transpose(0, 1)[None]


@_attention.register_fake
def _results(q: Tensor, *_others: object) -> tuple[Tensor, Tensor]:
    return q.new_empty(q.shape), q.new_empty(q.shape[1], q.shape[0], dtype=torch.float32)


@_attention_backward.register_fake
def _gradients(
    _d_out: Tensor, _out: Tensor, _sums: Tensor, q: Tensor, k: Tensor, v: Tensor, *_others: object
) -> tuple[Tensor, Tensor, Tensor]:
    return q.new_empty(q.shape), k.new_empty(k.shape), v.new_empty(v.shape)


def _keep(ctx: Any, inputs: tuple[Any, ...], output: tuple[Tensor, Tensor]) -> None:  # noqa: ANN401  (torch's context)
    *tensors, ctx.scale, ctx.window = inputs
    ctx.save_for_backward(*output, *tensors)
    ctx.mark_non_differentiable(output[1])
    ctx.set_materialize_grads(False)


def _backward(ctx: Any, d_out: Tensor, _d_sums: Tensor | None) -> tuple[Tensor | None, ...]:  # noqa: ANN401
    return *_attention_backward(d_out, *ctx.saved_tensors, ctx.scale, ctx.window), *[None] * 6


_attention.register_autograd(_backward, setup_context=_keep)
