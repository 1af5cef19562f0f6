"""Record kernels as a CUDA graph, which the host then launches with one call.

A graph replays addresses and arguments. So all that changes between two replays must be in tensors that are filled in
place, and whoever keeps a graph must keep the tensors that it reads. A capture computes nothing, and must not be the
first to run its kernels in its thread, because libraries set themselves up then.
"""

import gc
import math
import weakref
from collections import Counter, defaultdict
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

import torch

_IDLE_STREAMS: defaultdict[torch.device, list[torch.cuda.Stream]] = defaultdict(list)
_POOL_BYTES: Counter[torch.device] = Counter()


class Graph:
    """Recorded kernels."""

    def __init__(self, pool: "GraphPool") -> None:
        self.recording = torch.cuda.CUDAGraph()
        self._pool = pool  # so that no other pool gets its stream

    def replay(self) -> None:
        """Launch the kernels again; the host does not wait for them."""
        self.recording.replay()


class GraphPool:
    """The memory for the temporary tensors of graphs that never run at the same time. It lasts as long as they do.

    Each pool captures on a stream of its own. cuBLAS has one workspace for a stream, in the pool that first needs it,
    and torch 2.13 frees that with any graph of the stream (https://github.com/pytorch/pytorch/issues/193402).
    """

    def __init__(self, device: torch.device) -> None:
        self.size = 0  # bytes
        self._device = device
        self._handle = torch.cuda.graph_pool_handle()
        idle = _IDLE_STREAMS[device]  # torch has only 32, and gives them out in turn
        self._stream = idle.pop() if idle else torch.cuda.Stream(device)  # type: ignore[no-untyped-call]
        weakref.finalize(self, idle.append, self._stream)

    @contextmanager
    def capture(self) -> Iterator[Graph]:
        """Record the kernels of this context into the graph that it yields. It first waits for the device.

        Raises RuntimeError if the context waits for the device, or if memory is short.
        """
        graph = Graph(self)
        before = math.inf
        try:
            with self._recording(graph):
                before = torch.cuda.memory_reserved(self._device)
                yield graph
        except RuntimeError as error:
            # an invalidated capture never frees its memory (https://github.com/pytorch/pytorch/issues/190348)
            if not isinstance(error, torch.OutOfMemoryError):
                _POOL_BYTES[self._device] += self._reserved_since(before)
            raise
        taken = self._reserved_since(before)
        self.size += taken
        _POOL_BYTES[self._device] += taken
        weakref.finalize(self, _POOL_BYTES.subtract, {self._device: taken})

    @contextmanager
    def _recording(self, graph: Graph) -> Iterator[None]:
        with ExitStack() as stack:
            if gc.isenabled():  # freeing another graph would spoil the capture
                gc.disable()
                stack.callback(gc.enable)
            stack.enter_context(torch.cuda.device(self._device))
            # after a failure, torch would stay on the capture's stream
            stack.enter_context(torch.cuda.stream(torch.cuda.current_stream()))
            stack.enter_context(torch.cuda.graph(graph.recording, self._handle, self._stream, "thread_local"))
            yield

    def _reserved_since(self, before: float) -> int:
        return int(max(0, torch.cuda.memory_reserved(self._device) - before))


def pool_bytes(device: torch.device) -> int:
    """Return the bytes that graphs keep on a device. To torch they are free, although nothing else can use them."""
    return _POOL_BYTES[device]
