"""Let a miner in another process share the validator's GPU. Blocking.

A miner halves its micro-batch only when the GPU is full, which would leave no memory for the validator's next step.
So the validator takes its share before the first order. `train` divides its GPU by `api.own_machine` instead.
"""

from contextlib import suppress

import torch

from fedgpt2.config import Gradient, ValidatorConfig
from fedgpt2.model.device.memory import usable_memory
from fedgpt2.training.codec import decoded_bytes
from fedgpt2.validator.step.device_memory import free_bytes, working_bytes
from fedgpt2.validator.step.device_needs import miner_bytes
from fedgpt2.validator.step.training_state import Training

_DRIVER = 500_000_000  # bytes for the kernels and libraries that CUDA loads later, which cannot use torch's cache


def reserve_memory(training: Training, miners: int) -> None:
    """Allocate the contributions of so many `miners`, and leave a round's temporary memory in torch's cache."""
    config = training.config
    device = training.weights.device
    for index in range(miners):
        training.contributions.row(index)
    size = min(working_bytes(config.model.shape, config.data.widest), max(0, free_bytes(device) - _DRIVER))
    with suppress(torch.OutOfMemoryError):  # what is free need not be in one piece, and a round needs no such piece
        torch.empty(size, dtype=torch.uint8, device=device)


def has_room_for_miner(config: ValidatorConfig, device: torch.device) -> bool:
    """Whether the GPU of a running validator has no miner yet, and would hold one with the usual micro-batch."""
    free, total = torch.cuda.mem_get_info(device)
    of_others = total - usable_memory(device)
    spare = free - decoded_bytes(config.model.shape.schema())  # its contribution
    return of_others < miner_bytes(config, 1) and spare >= miner_bytes(config, Gradient().micro_batch)
