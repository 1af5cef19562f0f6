"""Replay a pass as a CUDA graph, in the way of PyTorch's manual on capturing a whole network.

`mode="reduce-overhead"` would need the whole model compiled, which takes minutes, or else make two graphs of each layer
and copy their inputs. One graph around compiled layers has neither cost. The optimizer stays outside, because the host
launches it while the card computes the pass.
"""

from collections.abc import Callable, Mapping
from typing import TypeAlias

import torch

Inputs: TypeAlias = Mapping[str, torch.Tensor]

WARM_UP_PASSES = 2  # before the capture; they compile, tune kernels and set libraries up


class ReplayedPass:
    """A function whose inputs always have the same shapes, and which writes only to tensors that outlast it."""

    def __init__(self, function: Callable[[Inputs], None]) -> None:
        self._function = function
        self._stream = torch.cuda.Stream()  # autograd remembers it, so the warm-up and the capture have the same one
        self.forget()

    def forget(self) -> None:
        """Free the graph. The next calls may have other shapes."""
        self._graph: torch.cuda.CUDAGraph | None = None
        self._inputs: Inputs = {}
        self._calls = 0

    def __call__(self, inputs: Inputs) -> None:
        """Compute the function once, without waiting for the card unless this call captures it."""
        self._inputs = self._inputs or inputs
        for name, tensor in inputs.items():
            self._inputs[name].copy_(tensor)

        self._calls += 1
        if self._calls <= WARM_UP_PASSES:
            self._warm_up()
            return
        if self._graph is None:
            graph = torch.cuda.CUDAGraph()
            with torch.cuda.graph(graph, None, self._stream, "thread_local"):
                self._function(self._inputs)
            self._graph = graph
        self._graph.replay()

    def _warm_up(self) -> None:
        self._stream.wait_stream(torch.cuda.current_stream())
        try:
            with torch.cuda.stream(self._stream):
                self._function(self._inputs)
        finally:
            torch.cuda.current_stream().wait_stream(self._stream)
