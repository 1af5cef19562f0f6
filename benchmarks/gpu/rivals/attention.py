"""Attention for the documents of a flat row by their offsets, as a function that transformers can register.

transformers has this only with the package `flash_attn`, and otherwise makes a dense mask. torch has the same kernels
behind `varlen_attn`. They need CUDA with compute capability 8, so other devices get a mask from the offsets.
"""

import inspect

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.nn.attention import varlen
from transformers.integrations.sdpa_attention import sdpa_attention_forward

_CAUSAL = (-1, 0)  # as a window
# torch 2.11 gives grouped heads to the kernel without a check, and 2.13 does so only if it is asked
_GROUPED = {"enable_gqa": True} if "enable_gqa" in inspect.signature(varlen.varlen_attn).parameters else {}


def attend(
    module: nn.Module,
    query: Tensor,
    key: Tensor,
    value: Tensor,
    attention_mask: Tensor | None,
    *,
    scaling: float,
    cu_seq_lens_q: Tensor | None = None,
    max_length_q: int = 0,
    **others: object,
) -> tuple[Tensor, None]:
    """Attend causally within each document. Padded rows have no offsets, and get the usual attention of transformers.

    The inputs are [rows, heads, tokens, width], and the result is [rows, tokens, heads, width].
    `cu_seq_lens_q`: where each document begins, and where the last one ends, as int32. The kernels write nothing for a
    token outside all documents, so padding must be in documents too.
    `max_length_q`: no document may have more tokens.
    """
    if cu_seq_lens_q is None:
        return sdpa_attention_forward(module, query, key, value, attention_mask, scaling=scaling, **others)

    # the rotation can leave them in fp32, and autocast does not know `varlen_attn`
    query, key = query.to(value.dtype), key.to(value.dtype)
    if not _has_kernels(value):
        mask = _mask(cu_seq_lens_q, query.shape[2])
        key, value = (each.repeat_interleave(query.shape[1] // each.shape[1], dim=1) for each in (key, value))
        attended = functional.scaled_dot_product_attention(query, key, value, attn_mask=mask, scale=scaling)
        return attended.transpose(1, 2), None

    query, key, value = (each.squeeze(0).transpose(0, 1).contiguous() for each in (query, key, value))
    sizes = cu_seq_lens_q, cu_seq_lens_q, max_length_q, max_length_q
    return varlen.varlen_attn(query, key, value, *sizes, scale=scaling, window_size=_CAUSAL, **_GROUPED)[None], None


def _has_kernels(value: Tensor) -> bool:
    return value.device.type != "cpu" and value.dtype == torch.bfloat16  # older cards train in fp16


def _mask(offsets: Tensor, tokens: int) -> Tensor:
    """Return which keys each query sees. That includes its own, so no softmax is empty."""
    places = torch.arange(tokens, device=offsets.device)
    documents = (places[:, None] >= offsets).sum(1)
    return (documents[:, None] == documents) & (places[:, None] >= places)
