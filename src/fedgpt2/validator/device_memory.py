"""The memory of the validator's device: what a run needs of it, and how the rest holds the contributions.

Here, `body` is the size in bytes of all model parameters in fp32. Letters: d parameters.
"""

from collections.abc import Callable

import torch
from torch import Tensor

from fedgpt2 import codec
from fedgpt2.storage.pinned import PinnedPool
from fedgpt2.types import ModelShape

__all__ = ["PINNED_BODIES", "Contributions", "free_bytes", "working_bytes"]

PINNED_BODIES = 4  # host memory for receiving: two rounds of two miners in fp32, of four in bf16, of 15 in int4

_TEMPORARY = 3  # bodies for the optimizer's temporary values or, at other times, the activations of a gradient
_LOGITS = 500_000_000  # bytes for the logits of one chunk of tokens and for their softmax


def free_bytes(device: torch.device) -> int:
    """Return the bytes that this process can still allocate on a GPU."""
    if device.type == "mps":
        return int(torch.mps.recommended_max_memory() - torch.mps.driver_allocated_memory())
    return int(torch.cuda.mem_get_info(device)[0])


def working_bytes(shape: ModelShape) -> int:
    """Return the bytes that a round needs on a GPU for a short time, besides what is kept from round to round."""
    return _TEMPORARY * codec.decoded_bytes(shape.schema()) + _LOGITS


class Contributions:
    """Vectors on the device for the decoded contributions of a round, as many as fit. On a CPU there are none.

    Each round uses the same vectors, because the ranking of a round ends before the admission of the next begins.
    """

    def __init__(self, shape: ModelShape, device: torch.device) -> None:
        """Create it after all other lasting buffers of the device: it counts on the memory that they leave."""
        self._device = device
        self._body = codec.decoded_bytes(shape.schema())
        self._rows: list[Tensor] = []
        self.room = 0 if device.type == "cpu" else max(0, free_bytes(device) - working_bytes(shape)) // self._body

    def row(self, index: int) -> Tensor | None:
        """Return the vector, fp32 [d], for a round's contribution `index`, from 0; None if the device has no room."""
        while len(self._rows) <= index < self.room:
            try:
                self._rows.append(torch.empty(self._body // 4, device=self._device))
            except torch.OutOfMemoryError:  # another program has taken the memory since the start
                self.room = len(self._rows)
        return self._rows[index] if index < self.room else None

    def receiving(self, files: Callable[[str, int], memoryview]) -> Callable[[str, int], memoryview]:
        """Return a function like `files`, which gives a buffer for a name and a size, but prefers pinned memory."""
        if self._device.type == "cpu":
            return files
        return PinnedPool(self._device, PINNED_BODIES * self._body, files).lease
