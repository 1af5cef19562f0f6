"""Divide a GPU between the validator of `train` and the miners on it.

A miner halves its micro-batch only when the GPU is full, and the validator would then fail at its next step. So each
gets its share before they start.
"""

from dataclasses import dataclass, replace

import torch

from fedgpt2.codec import decoded_bytes
from fedgpt2.config import Gradient, ValidatorConfig
from fedgpt2.config.defaults import with_profile
from fedgpt2.errors import DeviceError
from fedgpt2.observe.text import many, volume
from fedgpt2.pretrained.folder import sized
from fedgpt2.validator.parts import check_names
from fedgpt2.validator.run.settings import resolve_for_run
from fedgpt2.validator.step.device_memory import free_bytes, logits_bytes
from fedgpt2.validator.step.device_needs import fitting_bytes
from fedgpt2.ways import way_of

__all__ = ["MinerShare", "miner_bytes", "share_gpu"]

_CONTEXT = 400_000_000  # bytes that the driver and its libraries take in each process
_BODIES = 3  # of a miner, in multiples of the model's size: weights, gradient, and the temporary values of the head


@dataclass(frozen=True)
class MinerShare:
    """What the miners on the validator's GPU get."""

    gradient: Gradient  # their settings, with a micro-batch that fits
    size: int  # bytes of all together


def miner_bytes(config: ValidatorConfig, windows: int) -> int:
    """Estimate the bytes on a GPU of a miner of the resolved run `config`, with a micro-batch of `windows`."""
    shape = config.model.shape
    bodies = _BODIES + way_of(config).buffers(sparse=False)
    activations = windows * (config.data.seq_len or shape.window) * shape.spec().activation_bytes
    return _CONTEXT + bodies * decoded_bytes(shape.schema()) + logits_bytes(shape) + activations


def share_gpu(given: ValidatorConfig, gradient: Gradient, device: torch.device, miners: int) -> MinerShare:
    """Return the share of the `miners` on the validator's `device`. Blocking: it may download the initial model.

    Raises DeviceError if they do not fit beside the validator, and UsageError for wrong settings.
    """
    check_names(with_profile(given))
    config = resolve_for_run(replace(given, model=sized(given.model)))
    config = replace(config, codec=config.codec.finest)
    free, least = free_bytes(device), miners * miner_bytes(config, 1)
    validator = fitting_bytes(config, free - least)
    if validator + least > free:
        raise DeviceError(
            f"the validator and {many(miners, 'miner')} need {volume(validator + least)} of memory on {device}, "
            f"{volume(free)} are free: use {'fewer --miners, ' if miners > 1 else ''}--device cpu, "
            "or for a new run a smaller model or --data.seq_len"
        )
    contributions = len(config.axons.own) * decoded_bytes(config.model.shape.schema())
    each = (free - validator - contributions) // miners
    windows = gradient.micro_batch
    while windows > 1 and miner_bytes(config, windows) > each:
        windows //= 2
    if windows < gradient.micro_batch and gradient.compile == "auto":  # its trial has no room either
        gradient = replace(gradient, compile="off")
    return MinerShare(replace(gradient, micro_batch=windows), miners * miner_bytes(config, windows))
