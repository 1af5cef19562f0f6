"""Start child processes that end when their parent ends, on Linux even if the parent is killed."""

import contextlib
import os
import signal
import subprocess
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

from fedgpt2.system.launch.child import Child, python_command, with_package

_GRACE_SECONDS = 4.0  # between SIGINT and SIGKILL


class ProcessGroup:
    """Named child processes of a program; leaving the context ends them all."""

    def __init__(self, logs: Path, *, is_deaf: bool = False) -> None:
        """`logs`: folder for the output of each child, NAME.log, and its errors, NAME.err. `is_deaf`: see `Child`."""
        self._is_deaf = is_deaf
        self._logs = logs
        self._children: dict[str, Child] = {}
        logs.mkdir(parents=True, exist_ok=True)

    def __enter__(self) -> "ProcessGroup":
        return self

    def __exit__(self, *_error: object) -> None:
        self.stop()

    def start(self, name: str, module: str, flags: Sequence[str], variables: Mapping[str, str] | None = None) -> None:
        """Start `python -m module flags` as the child `name`; the current folder's files shadow none of its imports."""
        self.start_program(name, python_command(module, *flags), variables)

    def start_program(self, name: str, command: Sequence[str], variables: Mapping[str, str] | None = None) -> None:
        """Start any program as the child `name`; `variables` are added to its environment."""
        environment = {**_environment(), **(variables or {})}
        with self.log(name).open("wb") as output, self.errors(name).open("wb") as errors:
            self._children[name] = Child(
                command, stdout=output, stderr=errors, environment=environment, tied=True, is_deaf=self._is_deaf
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
        return self._children[name].process.pid

    def exit_code(self, name: str) -> int | None:
        """Return the exit code of a child; None while it runs."""
        return self._children[name].process.poll()

    def ended(self) -> list[str]:
        """Return a message for each child that has ended: its name, its exit code and the last line of its errors."""
        ended = [name for name in self._children if self.exit_code(name) is not None]
        return [f"{name} ended with {self.exit_code(name)}: {self.last_error(name) or 'no error'}" for name in ended]

    def wait(self, name: str, seconds: float) -> int | None:
        """Wait up to `seconds` for a child to end; return its exit code, or None if it still runs."""
        with contextlib.suppress(subprocess.TimeoutExpired):
            return self._children[name].process.wait(seconds)
        return None

    def interrupt(self, name: str) -> None:
        """Send SIGINT to a child, if it is running."""
        if self.exit_code(name) is None:
            self._children[name].process.send_signal(signal.SIGINT)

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
                child.close()


def _environment() -> Mapping[str, str]:
    """Return the environment for children: that of this process without FEDGPT2_ settings, with one OpenMP thread."""
    kept = {name: value for name, value in os.environ.items() if not name.startswith("FEDGPT2_")}
    return with_package(kept) | {"OMP_NUM_THREADS": "1"}
