"""The precision and the sizes of a protected site's passes. They follow from the model and the device alone."""

import math

import torch

from fedgpt2.model.device.memory import held_memory, usable_memory
from fedgpt2.model.device.precision import gradient_precision
from fedgpt2.model.network import Network

GPU_TOKENS = 2048
_PASS_TOKENS = {"cpu": 512}
_LEAST_GPU_LENGTH = 32
_MEMORY_PART = 2  # graphs keep their activations for good, so these may take only this part of the free memory
_PARTS = 6  # the last pass of a length may have so many different sizes, whose kernels are tried once each
_MAX_VALUES = 1 << 29  # of the gradients of one pass


def row_precision(device: torch.device, precision: str = "auto") -> str:
    """Return bf16 or fp32 for `--gradient.precision`. fp16 would need a loss scale, which rows would share."""
    precision = gradient_precision(device) if precision == "auto" else precision
    return "bf16" if precision == "bf16" else "fp32"


def full_rows(length: int, model: Network) -> int:
    """Return the most rows of this `length` that a pass should have."""
    tokens = _PASS_TOKENS.get(model.device.type, GPU_TOKENS)
    return max(1, min(tokens // length, _MAX_VALUES // model.shape.spec().parameters))


def padded_rows(rows: int, full: int, device: torch.device) -> int:
    """Return the size of a pass that holds so many `rows`, where a full one has `full`."""
    if device.type == "cuda":
        return full
    sizes = (math.ceil(full * part / _PARTS) for part in range(1, _PARTS + 1))
    return next(size for size in sizes if size >= max(rows, min(2, full)))


def padded_length(tokens: int, model: Network) -> int:
    """Return the next of 16, 20, 24, 28, 32, 40, 48, 56, 64, 80 and so on, but at most the model's context.

    On CUDA, a pass takes as long for one row as for all. So rows that share their passes get the next power of two.
    """
    context = model.shape.block_size
    if model.device.type == "cuda" and tokens <= GPU_TOKENS // 2:
        return min(context, max(_LEAST_GPU_LENGTH, 1 << (tokens - 1).bit_length()))
    step = max(4, 1 << max(0, tokens.bit_length() - 3))
    return min(context, max(16, -(-tokens // step) * step))


def can_replay(model: Network) -> bool:
    """Whether a model's passes can be CUDA graphs. Those of all lengths share their memory."""
    if model.device.type != "cuda" or not model.takes_offsets:  # others may wait for the device, which no graph can
        return False
    spare = (usable_memory(model.device) - held_memory(model.device)) // _MEMORY_PART
    return GPU_TOKENS * model.shape.spec().activation_bytes <= spare
