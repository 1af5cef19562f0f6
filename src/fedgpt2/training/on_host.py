"""Vectors of a model's size that stay in the host's memory, and visit a GPU piece by piece.

A card has an engine for each direction, so a piece goes back on a stream of its own while the next one comes. Where the
driver pins too little memory, as under WSL2, the same copies run one after the other.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager

import torch
from torch import Tensor

from fedgpt2.model.flat_state import FlatState
from fedgpt2.system.storage.pinned import copy_stream, lasting_zeros

_AT_A_TIME = 1 << 24  # values: 64 MiB, whose copy takes far longer than its launch


def zeros_on_host(like: FlatState) -> FlatState:
    """Return zeros on the host for copies of a state that is on a CUDA device."""
    return FlatState(like.schema, lasting_zeros(like.flat.nbytes, like.device).view(torch.float32))


def spans(state: FlatState) -> list[slice]:
    """Cut a state's values into ranges, a few of which fit on a full GPU."""
    return [slice(start, start + _AT_A_TIME) for start in range(0, len(state.flat), _AT_A_TIME)]


@contextmanager
def writing_back(device: torch.device) -> Iterator[Callable[[Tensor, Tensor], None]]:
    """Yield a function that copies its second argument, which is on `device`, to its first; both are contiguous.

    A copy from CUDA to the host runs beside the caller's further work. It has ended when the next one begins, or when
    the context ends. Until then, neither tensor may be changed, nor the target be read.
    """
    under_way: list[Tensor] = []  # so that torch does not give its memory to another tensor

    def wait() -> None:
        if under_way:
            copy_stream(device).synchronize()
            under_way.clear()

    def write(target: Tensor, values: Tensor) -> None:
        wait()
        if device.type != "cuda" or target.device.type != "cpu":
            target.copy_(values)
            return
        stream = copy_stream(device)
        stream.wait_stream(torch.cuda.current_stream(device))
        under_way.append(values)
        with torch.cuda.stream(stream):
            target.copy_(values, non_blocking=True)

    try:
        yield write
    finally:
        wait()
