"""Record kernels as a CUDA graph, which the host then launches with one call.

A graph replays addresses and arguments. So all that changes between two replays must be in tensors that are filled in
place, and whoever keeps a graph must keep the tensors that it reads. A capture computes nothing, and must not be the
first to run its kernels in its thread, because libraries set themselves up then.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from typing import Any, Protocol, runtime_checkable

import torch


@runtime_checkable
class Graph(Protocol):
    """Recorded kernels."""

    def replay(self) -> None:
        """Launch them again; the host does not wait for them."""


class GraphPool:
    """The memory for the temporary tensors of graphs that never run at the same time. It lasts as long as they do."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._handle = torch.cuda.graph_pool_handle()

    @contextmanager
    def capture(self) -> Iterator[Graph]:
        """Record the kernels of this context into the graph that it yields. It first waits for the device.

        Raises RuntimeError if the context waits for the device, or if memory is short.
        """
        graph = torch.cuda.CUDAGraph()
        with (
            torch.cuda.device(self._device),
            torch.cuda.stream(torch.cuda.current_stream()),  # torch stays on the capture's stream after a failure
            torch.cuda.graph(graph, self._handle, _stream(self._device), capture_error_mode="thread_local"),
        ):
            yield graph


@cache
def _stream(device: torch.device) -> Any:  # noqa: ANN401  (only a build for CUDA has the class)
    """Return the stream for all captures on a device; cuBLAS keeps a workspace for each one that it has seen."""
    return torch.cuda.Stream(device)  # type: ignore[no-untyped-call]
