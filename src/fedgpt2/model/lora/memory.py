"""Estimate the bytes that a frozen base takes on a device, and those of a pass through it. No torch.

benchmarks/fine_tuning/lora_memory.py compares the estimates with the peaks of real steps.
"""

from fedgpt2.model.lora.adapters import NF4_BLOCK
from fedgpt2.types import ModelShape

LOGIT_TOKENS = 256  # whose logits are on a GPU at once; few, since a frozen head has no gradient to add up


def base_bytes(shape: ModelShape, item_bytes: int = 2) -> int:
    """Return the bytes of the base; 0 without adapters. `item_bytes`: those of `base_dtype`, 2 on any GPU."""
    if not shape.lora:
        return 0
    matrix = 0.5 + 4 / NF4_BLOCK if shape.lora.bits == 4 else item_bytes
    by_role = {"matrix": matrix, "embedding": item_bytes, "head": item_bytes, "table": item_bytes}
    return int(sum(tensor.size * by_role.get(tensor.role, 4) for tensor in shape.spec().frozen.values()))


def logits_bytes(shape: ModelShape) -> int:
    """Return the bytes that each network keeps for its logits on a GPU."""
    return 4 * LOGIT_TOKENS * shape.vocab_size


def pass_bytes(shape: ModelShape, tokens: int, *, recomputing: bool) -> int:
    """Return the temporary bytes of a forward and backward pass over `tokens` tokens, in fp32."""
    spec = shape.spec()
    block = tokens * spec.activation_bytes // shape.n_layer
    kept = shape.n_layer * (4 * tokens * shape.n_embd if recomputing else block)
    converted = 4 * max(tensor.size for tensor in spec.frozen.values() if tensor.role == "matrix")
    # The peak is in the softmax, or in a block with its activations and their gradients.
    return kept + converted + max(2 * logits_bytes(shape), 2 * block)


def fit_pass(shape: ModelShape, length: int, most: int, free: float) -> tuple[int, bool]:
    """Return the sequences of a pass within `free` bytes, 1 to `most`, and whether activations must be recomputed."""
    while most and pass_bytes(shape, most * length, recomputing=False) > free:
        most //= 2
    return max(1, most), not most


def least_bytes(shape: ModelShape, length: int, item_bytes: int = 2) -> int:
    """Return the least bytes for a gradient over sequences of `length` tokens: base, adapters, gradient and a pass."""
    lasting = base_bytes(shape, item_bytes) + 2 * 4 * shape.spec().parameters + logits_bytes(shape)
    return lasting + pass_bytes(shape, length, recomputing=True)
