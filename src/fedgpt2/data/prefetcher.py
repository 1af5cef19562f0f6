"""Run the jobs that fetch and tokenise pages before they are needed, in background threads."""

import threading
from collections.abc import Callable, Hashable
from contextlib import suppress
from heapq import heappop, heappush
from itertools import count

from fedgpt2.errors import CorpusError, Refused, UsageError

_THREADS = 4  # simultaneous requests; the Hugging Face hub allows hundreds per minute
_MOST_JOBS = 4096  # maximum number of jobs waiting or running

Job = Callable[[], object]


class Prefetcher:
    """Runs jobs in daemon threads, urgent ones first; a thread ends when no job is waiting."""

    def __init__(self, threads: int = _THREADS) -> None:
        self._unused = threads  # threads that may still be started
        self._waiting: list[tuple[bool, int, Hashable, Job]] = []  # a heap of (not urgent, number, key, job)
        self._numbers = count()
        self._keys: set[Hashable] = set()  # of jobs waiting or running
        self._changed = threading.Condition()
        self._closed = False

    def submit(self, key: Hashable, job: Job, *, urgent: bool = True) -> None:
        """Queue `job`; do nothing if 4,096 jobs, or one with the same key, are already waiting or running."""
        with self._changed:
            if self._closed or key in self._keys or len(self._keys) >= _MOST_JOBS:
                return
            self._keys.add(key)
            heappush(self._waiting, (not urgent, next(self._numbers), key, job))
            if self._unused:
                self._unused -= 1
                threading.Thread(target=self._work, name="prefetch", daemon=True).start()

    def wait(self, timeout: float) -> bool:
        """Wait until all jobs have ended; returns False if that takes longer than `timeout` seconds."""
        with self._changed:
            return self._changed.wait_for(lambda: not self._keys, timeout)

    def close(self, timeout: float = 2.0) -> None:
        """Drop the waiting jobs, refuse new ones, and wait up to `timeout` seconds for the running ones."""
        with self._changed:
            self._closed = True
            self._keys -= {key for _, _, key, _ in self._waiting}
            self._waiting.clear()
        self.wait(timeout)

    def _work(self) -> None:
        while (taken := self._take()) is not None:
            key, job = taken
            try:
                with suppress(CorpusError, Refused, UsageError):  # the same error is raised when the page is needed
                    job()
            finally:
                with self._changed:
                    self._keys.discard(key)
                    self._changed.notify_all()

    def _take(self) -> tuple[Hashable, Job] | None:
        with self._changed:
            if self._waiting:
                return heappop(self._waiting)[2:]
            self._unused += 1
            return None
