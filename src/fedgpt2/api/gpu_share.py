"""Divide a GPU between the validator of `train` and the miners on it.

A miner halves its micro-batch only when the GPU is full, and the validator would then fail at its next step. So each
gets its share before they start. If the card is too small for all their buffers, the validator's go to the host
first, and then the miners'. If even that is not enough, the validator computes on the CPU.
With adapters they are in one process and share the base, which a CPU would be too slow to audit.
"""

from dataclasses import dataclass, replace

import torch

from fedgpt2.config import Gradient, ValidatorConfig
from fedgpt2.errors import DeviceError
from fedgpt2.model.device.memory import has_own_memory
from fedgpt2.reporting.observe.formatting import many
from fedgpt2.training.algorithms.interface import Algorithm
from fedgpt2.training.codec import decoded_bytes
from fedgpt2.training.memory_table import MinerLayout, miner_layout
from fedgpt2.units import volume
from fedgpt2.validator.notices.lora_advice import memory_advice
from fedgpt2.validator.step.device_memory import free_bytes
from fedgpt2.validator.step.device_needs import (
    adapter_bytes,
    card_miner_needs,
    device_bytes,
    host_bytes,
    largest_way,
    miner_bytes,
)


@dataclass(frozen=True)
class MinerShare:
    """What the miners on the validator's GPU get."""

    gradient: Gradient  # their settings, with a micro-batch that fits
    size: int  # bytes of all together
    validator: torch.device  # that GPU, or the CPU


def share_gpu(config: ValidatorConfig, gradient: Gradient, device: torch.device, miners: int) -> MinerShare:
    """Return the share of the `miners` on the `device` of a resolved run. Raises DeviceError if they do not fit."""
    shape = config.model.shape
    free = free_bytes(device, shape)
    needed = host_bytes(config, miners) if shape.lora else miners * miner_bytes(config, 1)
    if needed > free:
        advice = memory_advice(config, lambda other: host_bytes(other, miners))
        raise DeviceError(
            f"the work of {many(miners, 'miner')} needs {volume(needed)} of memory on {device}, "
            f"{volume(free)} are free: use {'fewer --miners, ' if miners > 1 else ''}--device cpu, "
            f"or for a new run a smaller model or --data.seq_len{advice}"
        )

    way = largest_way(config)
    if shape.lora:  # each pass fits itself into what is free at the time
        return MinerShare(gradient, miners * adapter_bytes(config, way), device)
    full = device_bytes(config)
    if full + miners * miner_bytes(config, 1, way) <= free:
        contributions = len(config.axons.own) * decoded_bytes(shape.schema())
        gradient = _within(config, gradient, way, (free - full - contributions) // miners)
        return MinerShare(gradient, miners * miner_bytes(config, gradient.micro_batch, way), device)

    lean = device_bytes(config, lean=True)
    has_card = has_own_memory(device)
    least = card_miner_needs(config, way).gpu if has_card else miner_bytes(config, 1, way)
    each = (free - lean) // miners
    if each < least:
        return MinerShare(gradient, free, torch.device("cpu"))
    layout = miner_layout(shape, each) if has_card else None
    gradient = _within(config, gradient, way, each, layout)
    # Half of the rest lets the validator check faster. It must stay lean, or the miners would find less than `each`.
    rest = max(0, min(full, free - miners * miner_bytes(config, gradient.micro_batch, way, layout)) - lean)
    return MinerShare(gradient, free - lean - rest // 2, device)


def _within(
    config: ValidatorConfig, gradient: Gradient, way: Algorithm, size: int, layout: MinerLayout | None = None
) -> Gradient:
    """Return the settings of a miner that has `size` bytes, with the largest micro-batch that fits, or else 1."""
    windows = gradient.micro_batch
    while windows > 1 and miner_bytes(config, windows, way, layout) > size:
        windows //= 2
    if windows < gradient.micro_batch and gradient.compile == "auto":  # its trial has no room either
        gradient = replace(gradient, compile="off")
    return replace(gradient, micro_batch=windows)
