"""The kernels of FlashAttention for sequences of varying length, on a CPU, so that torch's `varlen_attn` runs there.

They refuse what the real ones refuse. Where those write nothing, these leave NaN: for a token outside all documents,
and beyond the length that the caller has given as the longest.
"""

import math
from itertools import pairwise

import torch

_libraries = []


def install():
    """Register the kernels for this process; that cannot be undone."""
    library = torch.library.Library("aten", "IMPL")
    library.impl("_flash_attention_forward", _forward, "CPU")
    library.impl("_flash_attention_backward", _backward, "CPU")
    _libraries.append(library)


def _forward(q, k, v, starts, key_starts, longest, most_keys, dropout, is_causal, _debug, *, scale=None, **options):
    assert q.dtype == k.dtype == v.dtype in (torch.bfloat16, torch.float16)
    assert starts.dtype == key_starts.dtype == torch.int32
    assert q.ndim == 3
    assert q.shape[1] % k.shape[1] == q.shape[2] % 8 == 0
    assert all(each.stride(-1) == 1 for each in (q, k, v))
    # only the causal attention of each document to itself is emulated
    assert (starts.tolist(), longest, dropout, is_causal) == (key_starts.tolist(), most_keys, 0.0, True)
    assert options.get("window_size_left") in (None, -1)

    out = torch.full_like(q, math.nan)
    for rows, values, weights in _documents(q, k, v, starts, longest, scale):
        out[rows] = (weights @ values).transpose(0, 1)
    sums = q.new_zeros(q.shape[1], q.shape[0], dtype=torch.float32)
    return out, sums, q.new_empty(2, dtype=torch.uint64), q.new_empty(0), q.new_empty(0)


def _backward(d_out, q, k, v, _out, _sums, starts, _key_starts, longest, *_others, scale=None, **_options):
    d_q, d_k, d_v = (torch.full_like(each, math.nan) for each in (q, k, v))
    for rows, values, weights in _documents(q, k, v, starts, longest, scale):
        d_rows, queries, keys = (_heads_first(each[rows], q) for each in (d_out, q, k))
        d_weights = d_rows @ values.mT
        d_scores = weights * (d_weights - (weights * d_weights).sum(-1, keepdim=True)) * _scale(q, scale)
        d_q[rows] = (d_scores @ keys).transpose(0, 1)
        for target, found in ((d_k, d_scores.mT @ queries), (d_v, weights.mT @ d_rows)):
            target[rows] = found.unflatten(0, (k.shape[1], -1)).sum(1).transpose(0, 1)
    return d_q, d_k, d_v


def _documents(q, k, v, starts, longest, scale):
    """Yield the tokens of each document, its values, and the weights that each query gives them."""
    for start, end in pairwise(starts.tolist()):
        assert start <= end <= len(q)
        rows = slice(start, min(end, start + longest))
        queries, keys, values = (_heads_first(each[rows], q) for each in (q, k, v))
        scores = queries @ keys.mT * _scale(q, scale)
        yield rows, values, (scores + torch.full(scores.shape[1:], -math.inf).triu(1)).softmax(-1)


def _heads_first(x, q):
    return x.float().repeat_interleave(q.shape[1] // x.shape[1], dim=1).transpose(0, 1)


def _scale(q, scale):
    return q.shape[-1] ** -0.5 if scale is None else scale
