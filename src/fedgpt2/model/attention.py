"""Causal attention for devices whose own kernel is slow, a CPU and the GPU of a Mac, and for protected rows.

Letters in shapes: b windows of t tokens, h heads of queries, g heads of keys and values, which groups of h / g queries
share, e width of a head, n = b g, r queries of a block in all heads of a group, s keys.
"""

from typing import Any, NamedTuple

import torch
from jaxtyping import Bool, Float, Int
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode, _get_current_dispatch_mode_stack
from torch.utils.weak import WeakTensorKeyDictionary

from fedgpt2.model.network import Visible

_QUERIES = 128  # of a block, which skips the keys that none of them sees
_SPARSE = 0.8  # a block that sees less than this part of the earlier keys gets a copy of its own
_KEPT = 320  # if no block has more keys, the probabilities are kept for the backward pass
_HIDDEN = torch.finfo(torch.float32).min  # a score; with -inf, a query of padding that sees no key would give NaN
_BLOCKS = WeakTensorKeyDictionary()  # by mask, which all layers of a pass share


class Unfused(TorchDispatchMode):  # type: ignore[no-untyped-call]
    """The base of modes that must see each product of attention. Within them, `attend` computes it on every device.

    Unlike a context variable, a mode reaches the thread in which autograd recomputes a block.
    """


def has_fast_kernel(device: torch.device) -> bool:
    """Whether `scaled_dot_product_attention` is the better choice on a device, and is allowed."""
    return device.type == "cuda" and not any(isinstance(mode, Unfused) for mode in _get_current_dispatch_mode_stack())


def attend(
    query: Float[Tensor, "b h t e"],
    key: Float[Tensor, "b g t e"],
    value: Float[Tensor, "b g t e"],
    visible: Visible | None,
    scale: float,
) -> Float[Tensor, "b t h e"]:
    """Compute softmax(scale q k^T) v over the `visible` keys, by default all up to the query, in the type of `value`.

    For windows of a few hundred tokens, a CPU is three times as fast with batched products as with torch's kernel, and
    on mps that kernel stores all probabilities. The arithmetic is fp32, because trained models have large scores.
    """
    with torch.autocast(query.device.type, enabled=False):
        attended: Tensor = _Attention.apply(query, key, value, visible, scale)  # type: ignore[no-untyped-call]
    return attended


class _Block(NamedTuple):
    """Successive queries, and the keys that any of them sees."""

    queries: slice
    keys: slice | Int[Tensor, " s"]
    mask: Float[Tensor, "*b queries 1 last"]  # is added to the scores of the last keys; 0 for those that a query sees

    def of_keys(self, x: Float[Tensor, "n t e"]) -> Float[Tensor, "n s e"]:
        return x[:, self.keys] if isinstance(self.keys, slice) else x.index_select(1, self.keys)

    def add_to_keys(self, x: Float[Tensor, "n t e"], addend: Float[Tensor, "n s e"]) -> None:
        if isinstance(self.keys, slice):
            x[:, self.keys].add_(addend)
        else:
            x.index_add_(1, self.keys, addend)


class _Attention(torch.autograd.Function):
    """With many keys, the backward pass computes the probabilities again, so that they need not be stored.

    See Dao et al., "FlashAttention", 2022, https://arxiv.org/abs/2205.14135, appendix B.
    """

    @staticmethod
    def forward(ctx: Any, query: Tensor, key: Tensor, value: Tensor, visible: Visible | None, scale: float) -> Tensor:  # noqa: ANN401
        b, h, t, _ = query.shape
        groups = key.shape[1]
        q = _dense(torch.unflatten(query, 1, (groups, -1)).transpose(2, 3))
        k = _dense(key).mul_(scale)
        v = _dense(value)
        out = value.new_empty(b, t, groups, h // groups, value.shape[-1])
        kept = []
        ctx.blocks = _blocks(t, visible, query.device)
        is_kept = max(block.mask.shape[-1] if visible is not None else t for block in ctx.blocks) <= _KEPT
        for block in ctx.blocks:
            p = _probabilities(q, block.of_keys(k), block, groups)
            attended = p @ block.of_keys(v)
            out[:, block.queries] = attended.view(b, groups, -1, *out.shape[3:]).transpose(1, 2)
            kept += [p] if is_kept else []
        ctx.save_for_backward(q, k, v, *kept)
        ctx.scale = scale
        return out.flatten(2, 3)

    @staticmethod
    def backward(ctx: Any, d_out: Tensor) -> tuple[Tensor, Tensor, Tensor, None, None]:  # noqa: ANN401
        """Compute dv = p^T dy, dp = dy v^T, ds = p * (dp - rowsum(dp * p)), dq = ds k, dk = ds^T q; * is elementwise.

        dx stands for the gradient with respect to x; k are the scaled keys, s = q k^T, p = softmax(s), and y = p v.
        """
        q, k, v, *kept = ctx.saved_tensors
        b, t, h, _ = d_out.shape
        groups = len(q) // b
        d_y = _dense(torch.unflatten(d_out, 2, (groups, -1)).transpose(1, 2))
        d_q = q.new_empty(b, t, groups, *q.shape[2:])
        d_k = torch.zeros_like(k)
        d_v = torch.zeros_like(v)
        for number, block in enumerate(ctx.blocks):
            keys = block.of_keys(k)
            p = kept[number] if kept else _probabilities(q, keys, block, groups)
            d_rows = d_y[:, block.queries].flatten(1, 2)
            d_s = torch._softmax_backward_data(d_rows @ block.of_keys(v).mT, p, -1, p.dtype)
            d_q[:, block.queries] = (d_s @ keys).view(b, groups, -1, *q.shape[2:]).transpose(1, 2)
            block.add_to_keys(d_k, d_s.mT @ q[:, block.queries].flatten(1, 2))
            block.add_to_keys(d_v, p.mT @ d_rows)
        d_key = d_k.mul_(ctx.scale).view(b, groups, t, -1)
        return d_q.view(b, t, h, -1).transpose(1, 2), d_key, d_v.view(b, groups, t, -1), None, None


def _dense(x: Float[Tensor, "b g *rest"]) -> Float[Tensor, "n *rest"]:
    """Return a contiguous copy in fp32, unless `x` has fp64."""
    dtype = x.dtype if x.dtype == torch.float64 else torch.float32
    return x.to(dtype, memory_format=torch.contiguous_format, copy=True).flatten(0, 1)


def _blocks(length: int, visible: Visible | None, device: torch.device) -> list[_Block]:
    spans = [slice(first, min(first + _QUERIES, length)) for first in range(0, length, _QUERIES)]
    if visible is None:
        later = torch.full((spans[0].stop,) * 2, _HIDDEN, device=device).triu_(1)
        sizes = [span.stop - span.start for span in spans]
        return [_Block(span, slice(span.stop), later[:n, None, :n]) for span, n in zip(spans, sizes, strict=True)]
    if visible not in _BLOCKS:
        _BLOCKS[visible] = [_masked_block(span, visible[:, :, span, : span.stop]) for span in spans]
    blocks: list[_Block] = _BLOCKS[visible]
    return blocks


def _masked_block(queries: slice, seen: Bool[Tensor, "b 1 queries s"]) -> _Block:
    keys: slice | Tensor = slice(queries.stop)
    if queries.start and seen.device.type == "cpu":  # elsewhere the host would wait for the result
        needed = seen.flatten(0, 2).any(0).nonzero().flatten()
        if len(needed) < _SPARSE * queries.stop:
            keys = needed
    return _Block(queries, keys, torch.where(seen[:, :, :, None, keys], 0.0, _HIDDEN))


def _probabilities(
    q: Float[Tensor, "n t group e"], k: Float[Tensor, "n s e"], block: _Block, groups: int
) -> Float[Tensor, "n r s"]:
    queries = q[:, block.queries]
    scores = queries.flatten(1, 2) @ k.mT
    by_query = scores.view(-1, groups, *queries.shape[1:3], k.shape[1])
    by_query[..., -block.mask.shape[-1] :].add_(block.mask)
    return torch.softmax(scores, -1)
