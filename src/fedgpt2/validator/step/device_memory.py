"""The memory of the validator's device: what a run needs of it, and how the rest holds the contributions.

Contributions arrive in pinned memory, and further ones in mapped files (`--run.scratch`). Those for which the device
has no room stay there, and are copied for each pass over them.

Here, `body` is the size in bytes of all model parameters in fp32. Letters: d parameters.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

import torch
from torch import Tensor

from fedgpt2.model.device.host_limits import physical_memory
from fedgpt2.model.device.memory import held_memory, usable_memory
from fedgpt2.model.lora import memory as lora
from fedgpt2.model.lora.frozen_base import is_loaded
from fedgpt2.protocol.streaming import Fragment
from fedgpt2.system.storage.pinned import PinnedPool
from fedgpt2.training import codec
from fedgpt2.training.memory_table import logits_bytes
from fedgpt2.types import ModelShape
from fedgpt2.validator.aggregation.sparse import Row, Sparse

Lease = Callable[[str, int], memoryview]  # the buffer's name and size in bytes -> the buffer

LOSS_TOKENS = 4096  # tokens per forward pass; more on CUDA, if the run leaves memory for them
PINNED_BODIES = 4  # host memory for receiving: two rounds of two miners in fp32, of four in bf16, of 15 in int4
_PINNED_SHARE = 0.2  # of the host's memory, if that is more. Files cost eight miners of `small` seconds in a round.

_DRIVER = 500_000_000  # bytes for the kernels and libraries that CUDA loads later, which cannot use torch's cache
_WITH_HEADERS = 1.01
_TEMPORARY = 2.8  # bodies for the optimizer's temporary values or, at other times, the activations of a gradient
_LIMITS: dict[torch.device, int] = {}  # most bytes of this process's tensors, see `leaving`


def free_bytes(device: torch.device, shape: ModelShape | None = None) -> int:
    """Return the bytes that this process can still allocate on a GPU, those in torch's cache of freed ones included.

    With `shape`, its base counts as free if it is loaded already, because all estimates include it.
    """
    held = held_memory(device)
    if shape and shape.lora and is_loaded(shape, device):
        held -= lora.base_bytes(shape)
    most = usable_memory(device)
    return int(min(most, _LIMITS.get(device, most)) - held)


@contextmanager
def leaving(device: torch.device, size: int) -> Iterator[None]:
    """Context in which `free_bytes` leaves `size` of the bytes that are free now to other programs."""
    _LIMITS[device] = held_memory(device) + free_bytes(device) - size
    try:
        yield
    finally:
        del _LIMITS[device]


def claim(device: torch.device, size: int) -> None:
    """Leave up to `size` bytes in torch's cache, so that another process on the GPU does not take them. Blocking."""
    size = min(size, max(0, usable_memory(device) - held_memory(device) - _DRIVER))
    with suppress(torch.OutOfMemoryError):  # what is free need not be in one piece, and a round needs no such piece
        torch.empty(size, dtype=torch.uint8, device=device)


def working_bytes(shape: ModelShape, seq_len: int = 0) -> int:
    """Return the bytes that a round needs on a GPU for a short time, besides what is kept from round to round."""
    # adapters are too small to stand for the activations
    activations = lora.pass_bytes(shape, seq_len or shape.window, recomputing=True) if shape.lora else 0
    return round(_TEMPORARY * codec.decoded_bytes(shape.schema())) + logits_bytes(shape) + activations


class Contributions:
    """Vectors on the device for the decoded contributions of a round, as many as fit. On a CPU there are none.

    Each round uses the same vectors, because the ranking of a round ends before the admission of the next begins.
    """

    def __init__(self, shape: ModelShape, device: torch.device, seq_len: int = 0) -> None:
        """Create it after all other lasting buffers of the device: it counts on the memory that they leave."""
        self._device = device
        self._body = codec.decoded_bytes(shape.schema())
        self._rows: list[Tensor] = []
        spare = 0 if device.type == "cpu" else free_bytes(device) - working_bytes(shape, seq_len)
        self.room = max(0, spare) // self._body

    def row(self, index: int) -> Tensor | None:
        """Return the vector, fp32 [d], for a round's contribution `index`, from 0; None if the device has no room."""
        while len(self._rows) <= index < self.room:
            try:
                self._rows.append(torch.empty(self._body // 4, device=self._device))
            except torch.OutOfMemoryError:  # another program has taken the memory since the start
                self.room = len(self._rows)
        return self._rows[index] if index < self.room else None

    def receiving(self, files: Lease) -> Lease:
        """Return a function like `files`, which gives a buffer for a name and a size, but prefers pinned memory."""
        if self._device.type == "cpu":
            return files
        # each buffer also has room for a header; without the margin, the last one would be a file
        limit = max(_WITH_HEADERS * PINNED_BODIES * self._body, _PINNED_SHARE * physical_memory())
        return PinnedPool(self._device, int(limit), files).lease


class RoundMemory:
    """Shares out the memory for the gradients of one round: the vectors of the device first, then buffers on the host.

    A dense gradient takes a whole vector. The values of fragments share vectors, and answers for the same
    fragment also share their positions.
    """

    def __init__(self, rows: Callable[[int], Tensor | None], lease: Lease) -> None:
        """`rows` works as `Contributions.row` does; `lease` returns buffers on the host."""
        self.lease = lease
        self._rows = rows
        self._taken = 0  # vectors
        self._rest = torch.empty(0)  # of the last vector that sparse gradients share
        self._on_host = 0  # buffers for sparse gradients
        self._positions: dict[tuple[Fragment, torch.device], Tensor] = {}

    def row(self) -> Tensor | None:
        """Return the next free vector, fp32 [d], which stays free until it is passed to `keep`; None if none is."""
        return self._rows(self._taken)

    def device(self) -> torch.device:
        """Return the device of the vectors; the CPU if there are none."""
        first = self._rows(0)
        return torch.device("cpu") if first is None else first.device

    def keep(self, values: Row, fragment: Fragment | None) -> Row:
        """Return `values` in memory that later gradients leave alone. Dense ones must be in `row`, if there is one.

        `fragment`: the part of the model that sparse `values` cover.
        """
        if not (fragment and isinstance(values, Sparse)):
            self._taken += 1
            return values
        kept = self._room(len(values.values)).copy_(values.values)
        if (fragment, kept.device) not in self._positions:
            self._positions[fragment, kept.device] = values.positions.to(kept.device)
        return Sparse(self._positions[fragment, kept.device], kept, len(values))

    def _room(self, size: int) -> Tensor:
        """Take `size` values, fp32."""
        if size > len(self._rest) and (row := self.row()) is not None and size <= len(row):
            self._rest, self._taken = row, self._taken + 1
        if size <= len(self._rest):
            room, self._rest = self._rest[:size], self._rest[size:]
            return room
        self._on_host += 1
        return torch.frombuffer(self.lease(f"sparse {self._on_host}", 4 * size), dtype=torch.float32)
