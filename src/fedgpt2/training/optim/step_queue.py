"""Launch an optimizer's steps on a GPU without waiting for it. Norm and loss stay there until they are fetched."""

import logging
import math
import weakref
from collections.abc import Callable

import torch
from torch import Tensor

from fedgpt2.model.cuda_graphs import Graph, GraphPool
from fedgpt2.model.device.failures import first_line, out_of_memory
from fedgpt2.model.flat_state import FlatState
from fedgpt2.training.optim.optimizers import Step

_LOGGER = logging.getLogger(__name__)
# The kernels of a larger model take far longer than launching them, and a graph would keep Muon's temporary tensors.
_MOST_REPLAYED = 1 << 28  # weights
_FIRST_RETRY = 64  # the earliest step at which a capture that lacked memory is repeated; each pause is then doubled

Update = Callable[[FlatState, Step], None]  # applies a clipped gradient in place


class StepQueue:
    """The steps of one optimizer. From the third on, each is one CUDA graph."""

    def __init__(self, device: torch.device, clip: float) -> None:
        """`clip`: the largest norm of a gradient; 0: any."""
        self._clip = clip
        self._before, self._lr, self._is_skipped, self._norm = (torch.zeros((), device=device) for _ in range(4))
        self._graph: Graph | None = None
        self._gradient: Callable[[], FlatState | None] = lambda: None  # that of the last step
        self._steps = 0
        self._capture_from = 0.0  # the step
        self._results: list[Tensor] = []

    def add(self, gradient: FlatState, before: int, lr: float, loss: Tensor, update: Update) -> None:
        """Launch the step that follows `before` others. `update` must always do the same."""
        self._before.fill_(before)
        self._lr.fill_(lr)
        self._steps += 1
        is_repeated = self._gradient() is gradient
        if self._graph and is_repeated:
            self._graph.replay()
        else:
            self._graph = None
            self._gradient = weakref.ref(gradient)
            self._step(gradient, update)
            if is_repeated and self._steps >= self._capture_from and len(gradient.flat) <= _MOST_REPLAYED:
                self._capture(gradient, update)
        self._results.append(torch.stack([loss.float(), self._norm]))

    def _capture(self, gradient: FlatState, update: Update) -> None:
        try:
            with GraphPool(gradient.device).capture() as graph:
                self._step(gradient, update)
        except RuntimeError as error:  # without a graph, the same kernels take a little longer
            if not self._capture_from:
                _LOGGER.warning("the optimizer is not replayed as a CUDA graph for now: %s", first_line(error))
            self._capture_from = max(_FIRST_RETRY, 2 * self._steps) if out_of_memory(error) else math.inf
        else:
            self._graph = graph

    def _step(self, gradient: FlatState, update: Update) -> None:
        norm = torch.linalg.vector_norm(gradient.flat, out=self._norm)
        self._is_skipped.masked_fill_(~norm.isfinite(), 1.0)
        if self._clip:
            gradient.flat.mul_((self._clip / norm).clamp_(max=1.0))
        update(gradient, Step(self._before, self._lr, self._is_skipped))

    def fetch(self) -> list[tuple[float, float]]:
        """Return the loss and the norm of each step since the last call, and end the skipping of steps."""
        if not self._results:
            return []
        results, self._results = self._results, []
        self._is_skipped.zero_()
        return [(loss, norm) for loss, norm in torch.stack(results).tolist()]
