"""The program with a probe in its event loop: how late a timer of 10 ms fires, and what ran meanwhile.

    python probed.py OUTPUT COMMAND ...

A thread looks at all stacks whenever the timer is overdue; OUTPUT gets the delays with these stacks. Time for which
threads of the program waited for a CPU is taken off: on a busy machine every timer is late, but a program that waits
for a disk has CPUs to run on. A delay without a stack does not count: that thread needs no disk, so if it did not run
either, the machine had stopped the whole program.
"""

import asyncio
import json
import os
import sys
import threading
import time
import traceback
from contextlib import suppress
from pathlib import Path

from fedgpt2 import event_loop
from fedgpt2.cli.main import main
from fedgpt2.system.launch.start_and_exit import exit_process

_TIMER = 0.01
_OVERDUE = 0.03
_SNAPSHOT = 0.05  # seconds between looks at how long threads have waited for a CPU


_ended = {}  # seconds that threads which have ended waited for a CPU, by their number


def waited():
    """Seconds that each thread of Python's has waited for a CPU so far; "host": what the machine's host took away."""
    found = dict(_ended)
    for thread in threading.enumerate():
        with suppress(FileNotFoundError, ProcessLookupError):  # it has ended
            found[thread.native_id] = _waited(thread.native_id)
    stolen = Path("/proc/stat").read_text().split(maxsplit=9)[8]
    return {**found, "host": int(stolen) / os.sysconf("SC_CLK_TCK")}


def _waited(thread):
    return int(Path(f"/proc/self/task/{thread}/schedstat").read_text().split()[1]) / 1e9


def remembered(run):
    """`Thread.run` that also notes how long the thread waited for a CPU."""

    def run_thread(thread):
        try:
            run(thread)
        finally:
            _ended[thread.native_id] = _waited(thread.native_id)

    return run_thread


class Probe:
    """Measures how late the timer was, in seconds, and what the program did then."""

    def __init__(self, output):
        self._output = Path(output)
        self._due = time.monotonic() + _TIMER
        self._stack = ""
        self._waited = waited()
        self._delays = []

    async def measure(self):
        """Runs on the event loop until it is cancelled."""
        threading.Thread(target=self._watch, daemon=True).start()
        while True:
            self._due, self._stack = time.monotonic() + _TIMER, ""
            await asyncio.sleep(_TIMER)
            late = time.monotonic() - self._due
            if late > _OVERDUE and self._stack:
                busy = sum(max(0.0, seconds - self._waited.get(thread, 0.0)) for thread, seconds in waited().items())
                self._delays.append({"late": late - busy, "during": self._stack})

    def _watch(self):
        looked = 0.0
        while True:
            time.sleep(_TIMER / 2)
            overdue = time.monotonic() - self._due > _OVERDUE
            if not overdue and time.monotonic() - looked > _SNAPSHOT:
                self._waited, looked = waited(), time.monotonic()
            if overdue:
                frames = {name: frame for name, frame in sys._current_frames().items() if name != threading.get_ident()}
                self._stack = "\n".join("".join(traceback.format_stack(frame)[-4:]) for frame in frames.values())

    def write(self):
        """Write the delays, largest first."""
        self._output.write_text(json.dumps(sorted(self._delays, key=lambda delay: -delay["late"])))


def probed(run, output):
    """`event_loop.run` with a probe beside the program."""

    async def with_probe(work, stop):
        probe = Probe(output)
        task = asyncio.create_task(probe.measure())
        try:
            return await work(stop)
        finally:
            task.cancel()
            probe.write()

    return lambda work: run(lambda stop: with_probe(work, stop))


if __name__ == "__main__":
    threading.Thread.run = remembered(threading.Thread.run)
    event_loop.run = probed(event_loop.run, sys.argv[1])
    exit_process(main(sys.argv[2:]))
