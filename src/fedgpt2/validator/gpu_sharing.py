"""Let a miner in another process share the validator's GPU.

A miner halves its micro-batch only when the GPU is full, which would leave no memory for the validator's next step.
So the validator takes its share before the first order. `train` divides its GPU by `api.gpu_share` instead.
"""

import torch

from fedgpt2.config import Gradient, ValidatorConfig
from fedgpt2.event_loop import off_loop
from fedgpt2.model.device.memory import usable_memory
from fedgpt2.reporting.observe.observer import Observer
from fedgpt2.training.codec import decoded_bytes
from fedgpt2.validator.miners.ports import addresses_of
from fedgpt2.validator.step.device_memory import claim, working_bytes
from fedgpt2.validator.step.device_needs import miner_bytes
from fedgpt2.validator.step.training_state import Training

_MAX_SHARING = 4  # miners; beside more, a shared GPU would delay the validator by more than it adds


def may_share_gpu(config: ValidatorConfig, device: torch.device) -> bool:
    """Whether the validator has a GPU, and lists only miners on its machine, none of them as its own."""
    if device.type != "cuda" or config.axons.own:
        return False
    return bool(config.axons.addresses) and all(address.loopback for address in addresses_of(config))


async def suggest_sharing(config: ValidatorConfig, device: torch.device, miners: int, observer: Observer) -> None:
    """Say so if a further miner would fit on the validator's GPU, and help a run with so many `miners`."""
    if miners <= _MAX_SHARING and await off_loop(has_room_for_miner, config, device):
        observer.notice(
            f"{device} has room for a miner too: start a further one with --device {device}, on a port of --axons; "
            "sharing a GPU is untested on a real card"
        )


def reserve_memory(training: Training, miners: int) -> None:
    """Allocate the contributions of the `miners`, and leave a round's temporary memory in torch's cache. Blocking."""
    config = training.config
    device = training.weights.device
    for index in range(miners):
        training.contributions.row(index)
    claim(device, working_bytes(config.model.shape, config.data.widest))


def has_room_for_miner(config: ValidatorConfig, device: torch.device) -> bool:
    """Whether the GPU of a running validator has no miner yet, and would hold one with the usual micro-batch."""
    free, total = torch.cuda.mem_get_info(device)
    of_others = total - usable_memory(device)
    spare = free - decoded_bytes(config.model.shape.schema())  # its contribution
    return of_others < miner_bytes(config, 1) and spare >= miner_bytes(config, Gradient().micro_batch)
