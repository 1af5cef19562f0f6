"""Time steps where they are computed, without making the host wait for the device."""

import time
from itertools import pairwise
from statistics import median

import torch

_STALL = 3.0  # a step that takes so many times as long for a token as the median one has compiled something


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

    def wait(self) -> None:
        """Wait until the device has taken all steps."""
        if self._is_cuda:
            torch.cuda.synchronize()

    def steady_rate(self, last: int) -> float:
        """Return the tokens a second of the `last` steps, without those that stalled."""
        self.wait()
        pairs = pairwise(self._moments[-last - 1 :])
        seconds = [start.elapsed_time(end) / 1000 if self._is_cuda else end - start for start, end in pairs]
        steps = list(zip(self.tokens[-last:], seconds, strict=True))
        usual = median(time / tokens for tokens, time in steps)
        steady = [(tokens, time) for tokens, time in steps if time / tokens <= _STALL * usual]
        return sum(tokens for tokens, _ in steady) / sum(time for _, time in steady)

    def _now(self) -> torch.cuda.Event | float:
        if not self._is_cuda:
            return time.perf_counter()
        event = torch.cuda.Event(enable_timing=True)
        event.record()
        return event
