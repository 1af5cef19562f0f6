"""Start child processes that end when their parent ends, on Linux even if the parent is killed."""

import contextlib
import ctypes
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path

__all__ = ["ProcessGroup", "end_with_parent"]

_GRACE_SECONDS = 4.0  # between SIGINT and SIGKILL
_PR_SET_PDEATHSIG = 1  # linux/prctl.h


class ProcessGroup:
    """Named child processes of a program; leaving the context ends them all."""

    def __init__(self, logs: Path) -> None:
        """`logs`: folder for the output of each child, NAME.log, and its errors, NAME.err."""
        self._logs = logs
        self._children: dict[str, subprocess.Popen[bytes]] = {}
        self._prepare_child = _child_setup()
        logs.mkdir(parents=True, exist_ok=True)

    def __enter__(self) -> "ProcessGroup":
        return self

    def __exit__(self, *_error: object) -> None:
        self.stop()

    def start(self, name: str, module: str, flags: Sequence[str], variables: Mapping[str, str] | None = None) -> None:
        """Start `python -m module flags` as the child `name`; the current folder's files shadow none of its imports."""
        self.start_program(name, [sys.executable, "-P", "-m", module, *flags], variables)

    def start_program(self, name: str, command: Sequence[str], variables: Mapping[str, str] | None = None) -> None:
        """Start any program as the child `name`; `variables` are added to its environment."""
        with self.log(name).open("wb") as output, self.errors(name).open("wb") as errors, _signals_blocked():
            self._children[name] = subprocess.Popen(  # noqa: S603  (the commands are this package's own)
                command,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=errors,
                env={**_environment(), **(variables or {})},
                process_group=0,  # Ctrl-C in a terminal reaches only the parent, which then calls `stop`
                preexec_fn=self._prepare_child,
            )

    def log(self, name: str) -> Path:
        """Return the file with the output of a child."""
        return self._logs / f"{name}.log"

    def errors(self, name: str) -> Path:
        """Return the file with the errors of a child."""
        return self._logs / f"{name}.err"

    def last_error(self, name: str) -> str:
        """Return the last line of a child's errors; empty if there is none."""
        lines = self.errors(name).read_text(encoding="utf-8", errors="replace").strip().splitlines()
        return lines[-1] if lines else ""

    def pid(self, name: str) -> int:
        """Return the process id of a child."""
        return self._children[name].pid

    def exit_code(self, name: str) -> int | None:
        """Return the exit code of a child; None while it runs."""
        return self._children[name].poll()

    def ended(self) -> list[str]:
        """Return a message for each child that has ended: its name, its exit code and the last line of its errors."""
        ended = [name for name in self._children if self.exit_code(name) is not None]
        return [f"{name} ended with {self.exit_code(name)}: {self.last_error(name) or 'no error'}" for name in ended]

    def wait(self, name: str, seconds: float) -> int | None:
        """Wait up to `seconds` for a child to end; return its exit code, or None if it still runs."""
        with contextlib.suppress(subprocess.TimeoutExpired):
            return self._children[name].wait(seconds)
        return None

    def interrupt(self, name: str) -> None:
        """Send SIGINT to a child, if it is running."""
        if self.exit_code(name) is None:
            self._children[name].send_signal(signal.SIGINT)

    def stop(self) -> None:
        """End all children by SIGINT, and by SIGKILL if they still run after a few seconds or a second Ctrl-C."""
        until = time.monotonic() + _GRACE_SECONDS
        try:
            for name in self._children:
                self.interrupt(name)
            for name in self._children:
                self.wait(name, max(0.0, until - time.monotonic()))
        finally:
            for child in self._children.values():
                if child.poll() is None:
                    child.kill()
                child.wait()


def _environment() -> Mapping[str, str]:
    """Return the environment for children: that of this process without FEDGPT2_ settings, with one OpenMP thread."""
    kept = {name: value for name, value in os.environ.items() if not name.startswith("FEDGPT2_")}
    source = str(Path(__file__).parents[3])
    path = os.pathsep.join([source, *filter(None, [kept.get("PYTHONPATH")])])
    return {**kept, "PYTHONPATH": path, "OMP_NUM_THREADS": "1"}


def end_with_parent() -> None:
    """On Linux, let the kernel kill this process when its parent ends."""
    if sys.platform.startswith("linux"):
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)


_END_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


@contextlib.contextmanager
def _signals_blocked() -> Iterator[None]:
    """While a child starts, delay the signals that end this process; the child might otherwise be left running."""
    before = signal.pthread_sigmask(signal.SIG_BLOCK, _END_SIGNALS)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


def _child_setup() -> Callable[[], None]:
    """Return a function that a new child runs: it unblocks signals and on Linux makes the child end with its parent."""
    libc = ctypes.CDLL(None) if sys.platform.startswith("linux") else None
    parent = os.getpid()

    def prepare() -> None:
        signal.pthread_sigmask(signal.SIG_UNBLOCK, _END_SIGNALS)
        if libc is not None:
            libc.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
        if os.getppid() != parent:  # the parent ended before the request
            os._exit(1)

    return prepare
