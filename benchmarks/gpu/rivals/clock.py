"""Time steps where they are computed, without leaving the device idle."""

import time
from itertools import pairwise

import torch

from benchmarks.gpu.steady import Piece, steady_rate

_AHEAD = 2  # steps that the host may be ahead; with graphs, it would queue many more than it has time to measure


class Clock:
    """The moments at which steps have ended. It starts when it is made."""

    def __init__(self, device: torch.device) -> None:
        self._is_cuda = device.type == "cuda"
        self._moments = [self._now()]
        self.tokens: list[int] = []  # of each step

    def tick(self, tokens: int) -> None:
        """Note that a step has been given to the device."""
        self._moments.append(self._now())
        self.tokens.append(tokens)
        if self._is_cuda and len(self._moments) > _AHEAD:
            self._moments[-_AHEAD - 1].synchronize()

    def wait(self) -> None:
        """Wait until the device has taken all steps."""
        if self._is_cuda:
            torch.cuda.synchronize()

    def steady_rate(self, last: int) -> float:
        """Return the tokens a second of the `last` steps, without stalls."""
        self.wait()
        pairs = pairwise(self._moments[-last - 1 :])
        seconds = [start.elapsed_time(end) / 1000 if self._is_cuda else end - start for start, end in pairs]
        return steady_rate(list(map(Piece, self.tokens[-last:], seconds)))

    def _now(self) -> torch.cuda.Event | float:
        if not self._is_cuda:
            return time.perf_counter()
        event = torch.cuda.Event(enable_timing=True)
        event.record()
        return event
