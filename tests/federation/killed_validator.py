"""The validator, which writes down what it does, and is killed at a chosen instant.

The file $PHASES gets a line for each event: `+` or `-` (begin or end), a phase, and the time in seconds. $KILL is
`PHASE COUNT SECONDS`: SIGKILL comes so many seconds after this phase has begun for the COUNT-th time.

It waits for slow miners as long as for others: on a busy machine, two runs would otherwise admit other gradients.
"""

import ctypes
import os
import signal
import struct
import time
from contextlib import contextmanager

from fedgpt2.cli.main import main as real_main
from fedgpt2.run import directory as run_directory
from fedgpt2.run.directory import RunDirectory
from fedgpt2.validator import training_loop
from fedgpt2.validator.miners.collector import Collector
from fedgpt2.validator.plan.roster import Roster
from fedgpt2.validator.round_state import RoundState

_SIGEV_SIGNAL = 0  # asm-generic/siginfo.h


def kill_after(seconds):
    """Let the kernel send SIGKILL to this process after so many seconds, whatever its threads do then."""
    libc, timer = ctypes.CDLL(None), ctypes.c_void_p()
    event = struct.pack("Pii48x", 0, signal.SIGKILL, _SIGEV_SIGNAL)  # struct sigevent
    assert libc.timer_create(time.CLOCK_MONOTONIC, event, ctypes.byref(timer)) == 0
    once = struct.pack("4l", 0, 0, *divmod(1 + int(seconds * 1e9), 10**9))  # struct itimerspec
    assert libc.timer_settime(timer, 0, once, None) == 0


class Phases:
    """Writes when phases begin and end."""

    def __init__(self, file, kill):
        self._file = os.open(file, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
        self._phase, count, seconds = (kill or "none 0 0").split()
        self._count, self._seconds = int(count), float(seconds)

    def write(self, sign, phase):
        """Write an event, and start the timer if it is the chosen one."""
        os.write(self._file, f"{sign} {phase} {time.monotonic()}\n".encode())
        if (sign, phase) == ("+", self._phase):
            self._count -= 1
            if self._count == 0:
                kill_after(self._seconds)

    @contextmanager
    def during(self, phase):
        """The phase lasts as long as the `with` block."""
        self.write("+", phase)
        try:
            yield
        finally:
            self.write("-", phase)

    def timed(self, phase, function):
        """`function`, as a phase of its own."""

        def run(*args, **kwargs):
            with self.during(phase):
                return function(*args, **kwargs)

        return run

    def awaited(self, phase, function):
        """The same for a coroutine function."""

        async def run(*args, **kwargs):
            with self.during(phase):
                return await function(*args, **kwargs)

        return run


def main(argv):
    phases, work = Phases(os.environ.get("PHASES", os.devnull), os.environ.get("KILL")), RoundState.work
    phases.write("+", "start")

    async def timed_work(now, phase, function, *args, **kwargs):
        return await work(now, phase, phases.timed(phase, function), *args, **kwargs)

    Roster.not_relied_on = frozenset()  # each round waits for all miners, however busy the machine is
    RoundState.work = timed_work
    Collector.collect = phases.awaited("collect", Collector.collect)
    training_loop._Loop._commit = phases.awaited("judge", training_loop._Loop._commit)
    run_directory.save_blobs = phases.timed("updates", run_directory.save_blobs)
    RunDirectory.commit = phases.timed("commit", RunDirectory.commit)
    return real_main(argv)
