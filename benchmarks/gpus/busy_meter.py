"""The clocks of a program in `busy.py`, which show the times that it would have on a server with A100s."""

import json
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from tests.gpu import second_device

from benchmarks.gpus import busy_device

__all__ = ["Meter"]


class Meter:
    """Writes the events of a process, each with the readings of these clocks in seconds.

    time      the monotonic clock, which all processes share
    thread    the CPU time of the calling thread, plus the device's time for that thread
    process   the CPU time of all threads but those that read text ahead, plus the device's time
    device    the device's time alone

    CPU times leave out the emulator's own time, and what `in_parallel` saves.
    """

    def __init__(self, events: Path) -> None:
        self.is_sharing = False  # whether a miner computes on this process's GPU at present
        self.latest: dict[str, dict[str, Any]] = {}  # the last event of each name
        self._events = events
        self._corrections: dict[int, float] = {}  # by thread: the device's time less the emulator's and the saved
        self._device_seconds = 0.0
        self._readers: set[int] = set()  # the CPU clocks of the threads that read text ahead
        self._read_seconds = 0.0  # of those that have ended
        self._lock = threading.Lock()

    def reading(self, function: Callable[..., None]) -> Callable[..., None]:
        """Return `function`, the whole life of a thread, whose CPU time the clocks now leave out."""

        def call(*args: object) -> None:
            clock = time.pthread_getcpuclockid(threading.get_ident())
            with self._lock:
                self._readers.add(clock)
            try:
                function(*args)
            finally:
                with self._lock:
                    self._readers.remove(clock)
                    self._read_seconds += time.thread_time()

        return call

    def in_parallel(self, function: Callable[..., Any], cores: float) -> Callable[..., Any]:
        """Return `function`, whose CPU time is now divided among so many `cores`. Such calls may be nested."""

        def call(*args: object, **kwargs: object) -> object:
            began = time.thread_time() + self._correct(0.0)
            result = function(*args, **kwargs)
            seconds = time.thread_time() + self._correct(0.0) - began
            self._correct(seconds / cores - seconds)
            return result

        return call

    def _correct(self, seconds: float) -> float:
        """Add to the clock of the calling thread, and return all that was added to it."""
        thread = threading.get_ident()
        self._corrections[thread] = self._corrections.get(thread, 0.0) + seconds
        return self._corrections[thread]

    def paced(self, function: Callable[..., Any]) -> Callable[..., Any]:
        """Return `function`, which now counts its work on the device, and waits for it."""

        def call(*args: object, **kwargs: object) -> object:
            with busy_device.label(str(threading.get_ident())):
                result = function(*args, **kwargs)
                self.wait_for_device()
                return result

        return call

    def wait_for_device(self) -> None:
        """Sleep until an A100 would have done the work that this thread has counted since the last call."""
        thread = threading.get_ident()
        counts = busy_device.take_counts(str(thread))
        seconds = busy_device.seconds_on_a100(counts) - counts["overhead"]
        with self._lock:
            self._device_seconds += seconds + counts["overhead"]
        if self.is_sharing:  # the two processes take turns
            seconds += busy_device.kernel_seconds(counts)
        self._correct(seconds)
        if seconds > 0:
            time.sleep(seconds)

    def clocks(self) -> dict[str, float]:
        """Read the clocks, once the device has done this thread's work."""
        self.wait_for_device()
        corrections = self._corrections.copy()
        with self._lock:
            reading = self._read_seconds + sum(map(time.clock_gettime, self._readers))
        return {
            "time": time.monotonic(),
            "thread": time.thread_time() + corrections[threading.get_ident()],
            "process": time.process_time() + sum(corrections.values()) - reading,
            "device": self._device_seconds,
        }

    def write(self, event: str, **values: object) -> None:
        """Write an event."""
        line = {"event": event, **self.clocks(), "device_bytes": second_device.state.peak, **values}
        self.latest[event] = line
        with self._events.open("a") as file:
            file.write(json.dumps(line) + "\n")

    def timed(self, function: Callable[..., Any], event: str) -> Callable[..., Any]:
        """Return `function`, which now writes the events "EVENT begins" and "EVENT ends"."""

        def call(*args: object, **kwargs: object) -> object:
            self.write(f"{event} begins")
            result = function(*args, **kwargs)
            self.write(f"{event} ends")
            return result

        return call
