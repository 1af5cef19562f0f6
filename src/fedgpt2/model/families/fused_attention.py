"""An attention function for transformers that takes our kernels where they are faster than the library's."""

from functools import cache
from types import SimpleNamespace
from typing import Any

import torch
from torch import Tensor

from fedgpt2.model.attention import attend, has_fast_kernel
from fedgpt2.model.varlen_attention import attend_by_offsets

FUSED = "fedgpt2_sdpa"  # the attention of `register_attention`

_UNUSUAL = ("position_bias", "softcap", "s_aux")  # options of an attention that `attend` lacks


def _has_flash_attention(query: Tensor) -> bool:
    """Whether FlashAttention can take a query on CUDA: it needs 16 bits, and a GPU since Ampere."""
    has_16_bits = query.dtype != torch.float32 or torch.is_autocast_enabled("cuda")
    return has_16_bits and torch.cuda.get_device_capability(query.device)[0] >= 8


@cache
def register_attention() -> None:
    """Register transformers' `sdpa` as `FUSED`, with `attend` for whole texts on a CPU.

    On CUDA, only FlashAttention and the plain kernel take grouped heads, and the plain one keeps whole attention
    matrices. With keys and values for each head, the memory-efficient kernel can stand in for FlashAttention.
    """
    from transformers import AttentionInterface, AttentionMaskInterface
    from transformers.integrations.sdpa_attention import repeat_kv, sdpa_attention_forward
    from transformers.masking_utils import sdpa_mask

    ungrouped = SimpleNamespace(is_causal=True, num_key_value_groups=1)

    def fused(module: Any, query: Tensor, key: Tensor, value: Tensor, *more: Any, **options: Any) -> Any:  # noqa: ANN401
        scale = options.get("scaling") or query.shape[-1] ** -0.5
        if (offsets := options.get("offsets")) is not None:
            return attend_by_offsets(query, key, value, offsets, scale, options.get("sliding_window")), None
        mask = more[0] if more else options.get("attention_mask")
        is_plain = len(more) < 2 and all(options.get(name) is None for name in _UNUSUAL)
        is_whole = query.shape[2] == key.shape[2] and (mask is None or (mask.dtype, mask.shape[1]) == (torch.bool, 1))
        if is_plain and is_whole and not has_fast_kernel(query.device):
            return attend(query, key, value, mask, scale), None
        if query.device.type == "cuda" and not _has_flash_attention(query):
            groups = getattr(module, "num_key_value_groups", 1)
            key = repeat_kv(key, groups)
            value = repeat_kv(value, groups)
            module = ungrouped
        return sdpa_attention_forward(module, query, key, value, *more, **options)

    AttentionInterface.register(FUSED, fused)
    AttentionMaskInterface.register(FUSED, sdpa_mask)
