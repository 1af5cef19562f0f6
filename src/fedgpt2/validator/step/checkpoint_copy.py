"""Copy a checkpoint's tensors, so that a GPU can go on training while they are written. Blocking."""

from collections.abc import Mapping
from contextlib import AbstractContextManager
from dataclasses import replace

import psutil
import torch
from torch import Tensor

from fedgpt2.model.device.host_limits import physical_memory
from fedgpt2.run.checkpoints import Checkpoint
from fedgpt2.system.storage.pinned import copy_stream
from fedgpt2.validator.step.device_memory import free_bytes

_PART = 4  # a copy takes at most this part of the free memory, since the next steps need theirs


def set_aside(checkpoint: Checkpoint, device: torch.device) -> Checkpoint | None:
    """Return a checkpoint that no step changes: on the GPU `device`, or else on the host; None if neither has room."""
    # only an evaluation changes the best weights, and it waits for the commit
    further = {name: each for name, each in checkpoint.further.items() if name != "best"}
    changing = [checkpoint.model, checkpoint.optimizer, *further.values()]
    size = sum(tensor.nbytes for tensors in changing for tensor in tensors.values())
    place = device
    if _PART * size > free_bytes(device):
        place = torch.device("cpu")
        if _PART * size > min(psutil.virtual_memory().available, physical_memory()):
            return None

    def copied(tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
        return {name: tensor.to(place, copy=True) for name, tensor in tensors.items()}

    copy = replace(
        checkpoint,
        model=copied(checkpoint.model),
        optimizer=copied(checkpoint.optimizer),
        further={**checkpoint.further, **{name: copied(each) for name, each in further.items()}},
    )
    torch.cuda.current_stream(device).synchronize()  # another stream is going to read it
    return copy


def beside_the_steps(device: torch.device) -> AbstractContextManager[object]:
    """Return the context in which a thread reads such a copy, so that no tensor waits for the launched steps."""
    return torch.cuda.stream(copy_stream(device))
