"""The longest sequence on which a device can train a model."""

from fedgpt2.model.lora.memory import base_bytes, pass_bytes
from fedgpt2.types import ModelShape

_TILE = 32  # tokens
_PARAMETER_BYTES = 20  # in fp32: the weight, its average, its gradient, and AdamW's two moments


def longest_on(shape: ModelShape, device_name: str) -> int:
    """Return the most tokens that long conversations may give a sequence on a device. Raises DeviceError."""
    if shape.block_size == shape.window:
        return shape.window
    from fedgpt2.model.device.memory import total_memory  # `fedgpt2 data` seldom needs torch
    from fedgpt2.model.device.precision import gradient_precision  # `fedgpt2 data` seldom needs torch
    from fedgpt2.model.device.selection import resolve  # `fedgpt2 data` seldom needs torch

    device = resolve(device_name)
    is_half = device.type == "cuda" and gradient_precision(device) != "fp32"
    # not the free memory, or the same command would give other sequences at another time
    return longest_within(shape, total_memory(device), is_half=is_half)


def longest_within(shape: ModelShape, memory: int, *, is_half: bool = False) -> int:
    """Return the model's context, shortened until a sequence needs at most half of what the model leaves of `memory`.

    It is at least the length for plain text, for which a device that is too small recomputes activations.
    `is_half`: whether the device computes in 16 bits.
    """
    spec = shape.spec()
    budget = (memory - base_bytes(shape) - _PARAMETER_BYTES * spec.parameters) // 2

    def needed(length: int) -> int:
        mask = 4 * length * length  # of a packed sequence, which each layer keeps beside its activations
        if shape.lora:  # recomputing is the usual case for a large base
            # Of the two blocks that are alive at once, the MLP and attention then take half, and the norms stay.
            saved = length * spec.activation_bytes // shape.n_layer * 2 // 3 if is_half else 0
            return pass_bytes(shape, length, recomputing=True) - saved + (1 if is_half else 2) * mask
        return length * spec.activation_bytes + shape.n_layer * mask

    length = shape.block_size
    while length > shape.window and needed(length) > budget:
        length = length * 7 // 8 // _TILE * _TILE if shape.lora else length // 2
    return max(length, shape.window)
