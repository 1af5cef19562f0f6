"""Start and end a child process. Every process that works for one of our programs is a `Child`.

A terminal's Ctrl-C reaches only the parent, which then ends its children. A scheduler signals all processes of a job,
so a child is deaf to those signals unless it is a program of its own. Children that run untrusted input set their own
limits of time and memory, because these depend on each request (`model.chat.worker`, `model.tokenizer.worker`).
"""

import ctypes
import os
import signal
import subprocess
import sys
import weakref
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from subprocess import DEVNULL
from typing import IO, Any, Self, cast

_PR_SET_PDEATHSIG = 1  # linux/prctl.h

Stream = int | IO[Any] | None  # `PIPE`, `DEVNULL` or a file; None: the parent's


class Child:
    """A process that is killed, with those that it has started, when this object is closed or collected."""

    def __init__(
        self,
        command: Sequence[str],
        *,
        stdin: Stream = DEVNULL,
        stdout: Stream = None,
        stderr: Stream = None,
        environment: Mapping[str, str] | None = None,
        descriptors: Collection[int] = (),
        tied: bool = False,
        is_deaf: bool = True,
    ) -> None:
        """Start `command`. Raises OSError.

        `stdin`, `stdout`, `stderr`: its standard streams.
        `environment`: all its variables; by default those of this process.
        `descriptors`: further open files that it inherits.
        `tied`: let Linux kill it when the calling thread ends. Any other child must notice that its input is closed.
        `is_deaf`: if false, a tied child gets SIGTERM, SIGHUP and SIGUSR1. It always gets SIGINT.
        """
        with _signals_blocked():  # the child inherits that
            self.process = subprocess.Popen(  # noqa: S603  (the commands are this package's own)
                command,
                stdin=stdin,
                stdout=stdout,
                stderr=stderr,
                env=environment,
                pass_fds=descriptors,
                start_new_session=not tied,
                process_group=0 if tied else None,
                preexec_fn=_tie((signal.SIGINT,) if is_deaf else _end_signals()) if tied else None,
            )
            self.close = weakref.finalize(self, _kill, self.process)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()

    def poll(self) -> int | None:
        """Return the exit code; None while the child runs. If it has ended, so do the processes that it has left."""
        if self.process.returncode is None and self.process.poll() is not None:
            _kill_group(self.process)  # now or never: once its group is empty, another process may get its id
        return self.process.returncode

    @property
    def pipes(self) -> tuple[IO[bytes], IO[bytes]]:
        """The pipes to and from a child whose `stdin` and `stdout` are `PIPE`."""
        return cast("IO[bytes]", self.process.stdin), cast("IO[bytes]", self.process.stdout)


def python_command(program: str | Path, *arguments: str) -> list[str]:
    """Return the command that runs a module (by its name) or a script (by its path) in this interpreter."""
    target = [str(program)] if isinstance(program, Path) else ["-m", program]
    return [sys.executable, "-P", *target, *arguments]  # -P: no file in the folder shadows an import


def with_package(environment: Mapping[str, str]) -> dict[str, str]:
    """Return `environment` for a child that imports this copy of the package, whether or not it is installed."""
    folders = (str(Path(__file__).parents[3]), environment.get("PYTHONPATH"))
    return {**environment, "PYTHONPATH": os.pathsep.join(filter(None, folders))}


def with_same_imports(environment: Mapping[str, str]) -> dict[str, str]:
    """Return `environment` for a child that can import all that this process can, such as a user's plugin."""
    return {**environment, "PYTHONPATH": os.pathsep.join(filter(None, sys.path))}


def end_with_parent() -> None:
    """On Linux, let the kernel kill this process when its parent ends."""
    if sys.platform.startswith("linux"):
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)


def _kill(process: "subprocess.Popen[bytes]") -> None:
    if process.returncode is None:  # otherwise another process may have its id by now
        _kill_group(process)
        process.kill()  # it may have left its group
    process.wait()
    for pipe in filter(None, (process.stdin, process.stdout, process.stderr)):
        with suppress(BrokenPipeError):  # for the unsent rest of a request
            pipe.close()


def _kill_group(process: "subprocess.Popen[bytes]") -> None:
    with suppress(ProcessLookupError, PermissionError):  # all have ended
        os.killpg(process.pid, signal.SIGKILL)


def _end_signals() -> tuple[int, ...]:
    # Windows lacks the last two, and must get as far as its refusal
    return signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1


@contextmanager
def _signals_blocked() -> Iterator[None]:
    """While a child starts, delay the signals that end this process; the child might otherwise be left running."""
    before = signal.pthread_sigmask(signal.SIG_BLOCK, _end_signals())
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


def _tie(heard: Collection[int]) -> Callable[[], None]:
    """Return a function that a new child runs: it unblocks the `heard` signals, and on Linux ties it to its parent."""
    libc = ctypes.CDLL(None) if sys.platform.startswith("linux") else None
    parent = os.getpid()

    def prepare() -> None:
        signal.pthread_sigmask(signal.SIG_UNBLOCK, heard)
        if libc is not None:
            libc.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
        if os.getppid() != parent:  # the parent ended before the request
            os._exit(1)

    return prepare
