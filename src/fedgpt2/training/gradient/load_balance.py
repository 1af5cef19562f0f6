"""Divide the sequences of a gradient among devices of unequal speed, so that it is ready soonest. No torch."""

from collections import deque
from collections.abc import Sequence

_MEMORY = 3  # measurements of which the best counts; a device's first gradient also loads its kernels
_RETRY = 200  # gradients after which an idle device gets a sequence again; another program may have slowed it


class Balance:
    """Learns the speed of each device, and what it costs to share a gradient. Device 0 needs no exchange by itself."""

    def __init__(self, devices: int) -> None:
        self._paces: list[deque[float]] = [deque(maxlen=_MEMORY) for _ in range(devices)]  # seconds a sequence
        self._exchanges: deque[float] = deque(maxlen=_MEMORY)
        self._idle = [0] * devices  # gradients in a row without a sequence

    def divide(self, sequences: int) -> list[int]:
        """Return how many of the `sequences` each device should compute; equally many until their speeds are known."""
        devices = range(len(self._paces))
        used = devices[:sequences]
        if any(len(self._paces[device]) < _MEMORY for device in used):
            return [sequences // len(devices) + (device < sequences % len(devices)) for device in devices]
        paces = [min(each, default=max(min(self._paces[device]) for device in used)) for each in self._paces]
        retried = [int(idle >= _RETRY and device in used) for device, idle in enumerate(self._idle)]
        sizes = retried.copy()
        for _ in range(sequences - sum(sizes)):
            sizes[min(devices, key=lambda device: (sizes[device] + 1) * paces[device])] += 1
        shared = max(size * pace for size, pace in zip(sizes, paces, strict=True)) + min(self._exchanges, default=0.0)
        is_worth = any(retried) or shared < sequences * paces[0]
        return sizes if is_worth else [sequences, *[0] * (len(devices) - 1)]

    def note(self, sizes: Sequence[int], seconds: Sequence[float], whole: float) -> None:
        """Count a gradient that took `whole` seconds, in which each device computed its `sizes` for its `seconds`."""
        for device, (size, took) in enumerate(zip(sizes, seconds, strict=True)):
            self._idle[device] = 0 if size else self._idle[device] + 1
            if size:
                self._paces[device].append(took / size)
        if any(sizes[1:]):
            self._exchanges.append(whole - max(seconds))
