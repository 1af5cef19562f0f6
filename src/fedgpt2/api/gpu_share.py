"""Divide a GPU between the validator of `train` and the miners on it.

A miner halves its micro-batch only when the GPU is full, and the validator would then fail at its next step. So each
gets its share before they start. If there is no room for both, the validator computes on the CPU.
With adapters they are in one process and share the base, which a CPU would be too slow to audit.
"""

from dataclasses import dataclass, replace

import torch

from fedgpt2.config import Gradient, ValidatorConfig
from fedgpt2.config.conditions import may_stream
from fedgpt2.errors import DeviceError
from fedgpt2.protocol.streaming import STREAMING
from fedgpt2.reporting.observe.formatting import many
from fedgpt2.training.algorithms import algorithm_of, algorithm_of_strategy
from fedgpt2.training.algorithms.interface import Algorithm
from fedgpt2.training.codec import decoded_bytes
from fedgpt2.units import volume
from fedgpt2.validator.notices.lora_advice import memory_advice
from fedgpt2.validator.step.device_memory import free_bytes
from fedgpt2.validator.step.device_needs import adapter_bytes, device_bytes, fitting_bytes, miner_bytes


@dataclass(frozen=True)
class MinerShare:
    """What the miners on the validator's GPU get."""

    gradient: Gradient  # their settings, with a micro-batch that fits
    size: int  # bytes of all together
    validator: torch.device  # that GPU, or the CPU


def host_bytes(config: ValidatorConfig, miners: int = 1) -> int:
    """Return the least bytes on a GPU for the validator of a resolved run and its `miners`, beside the driver's."""
    way = _largest_way(config)
    each = adapter_bytes(config, way) if config.model.shape.lora else miner_bytes(config, 1, way)
    return device_bytes(config, lean=True) + miners * each


def _largest_way(config: ValidatorConfig) -> Algorithm:
    """Another machine may make the run stream at any time, and the miners then keep weights and an optimizer."""
    has_others = config.validator.invite or len(config.axons.addresses) > len(config.axons.own)
    streams = may_stream(config) and (has_others or config.round.streaming == "on")
    return algorithm_of_strategy(STREAMING) if streams else algorithm_of(config)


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

    way = _largest_way(config)
    if shape.lora:  # each pass fits itself into what is free at the time
        return MinerShare(gradient, miners * adapter_bytes(config, way), device)
    least = miners * miner_bytes(config, 1, way)
    validator = fitting_bytes(config, free - least)
    if validator + least > free:
        return MinerShare(gradient, free, torch.device("cpu"))

    contributions = len(config.axons.own) * decoded_bytes(config.model.shape.schema())
    each = (free - validator - contributions) // miners
    windows = gradient.micro_batch
    while windows > 1 and miner_bytes(config, windows, way) > each:
        windows //= 2
    if windows < gradient.micro_batch and gradient.compile == "auto":  # its trial has no room either
        gradient = replace(gradient, compile="off")
    return MinerShare(replace(gradient, micro_batch=windows), miners * miner_bytes(config, windows, way), device)
