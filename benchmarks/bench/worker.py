"""Run each candidate of a benchmark in its own process, with its own memory and allocator settings.

The process reads commands as JSON lines from standard input, and writes results as JSON lines to standard output. What
libraries print goes to standard error.
"""

import asyncio
import contextlib
import ctypes
import gc
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Callable, Collection, Coroutine, Iterator, Mapping
from pathlib import Path
from subprocess import PIPE
from typing import IO, Any

from fedgpt2.errors import FedGPT2Error
from fedgpt2.system.launch.child import Child, python_command, with_same_imports


class Worker:
    """Sends commands to a worker process, and returns their results."""

    def __init__(self, name: str, process: subprocess.Popen[bytes], log: IO[str]) -> None:
        self.name = name
        self.pid = process.pid
        self._process = process
        self._log = log

    def __call__(self, command: str, **arguments: object) -> Any:  # noqa: ANN401  (whatever the command returns)
        """Run a command and return its result. Raises FedGPT2Error with the last error if the worker has ended."""
        if self._process.stdin and self._process.poll() is None:
            self._process.stdin.write(json.dumps([command, arguments]).encode() + b"\n")
            self._process.stdin.flush()
        if self._process.stdout and (result := self._process.stdout.readline()):
            return json.loads(result)
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._process.wait(10)  # stderr may be written after stdout is closed
        self._log.seek(0)
        last = (self._log.read().strip().splitlines() or ["no output"])[-1]
        raise FedGPT2Error(f"bench candidate {self.name} ended: {last}")

    @classmethod
    @contextlib.contextmanager
    def start(cls, name: str, module: str, *arguments: str, unset: Collection[str] = ()) -> Iterator["Worker"]:
        """Start `python -m module arguments...` as worker `name`; the worker is killed when the context is left.

        `unset`: environment variables that the worker does not get.
        """
        command = python_command(module, *arguments)
        kept = {variable: value for variable, value in os.environ.items() if variable not in unset}
        with (
            tempfile.TemporaryFile("w+") as log,
            Child(command, stdin=PIPE, stdout=PIPE, stderr=log, environment=with_same_imports(kept)) as child,
        ):
            yield cls(name, child.process, log)


def serve(commands: Mapping[str, Callable[..., object]]) -> None:
    """Run the commands that arrive on standard input, until it ends; `memory` and `release` are always available."""
    known: dict[str, Callable[..., object]] = {"memory": memory, "release": release, **commands}
    with os.fdopen(os.dup(1), "w") as results:
        os.dup2(2, 1)
        for line in sys.stdin:
            command, arguments = json.loads(line)
            print(json.dumps(known[command](**arguments)), file=results, flush=True)


def on_loop(command: Callable[..., Coroutine[Any, Any, object]]) -> Callable[..., object]:
    """Turn an async command into a plain function for `serve`, which runs outside the event loop's thread."""
    loop = asyncio.get_running_loop()
    return lambda **arguments: asyncio.run_coroutine_threadsafe(command(**arguments), loop).result()


def memory(process: int | str = "self") -> dict[str, float]:
    """Return the memory of a process (`resident_mb`) and its peak since `forget_peak` (`peak_mb`), in 10^6 bytes.

    Without /proc, both values are the peak of this process, or 0 for another process.
    """
    status, kilobytes = Path(f"/proc/{process}/status"), dict.fromkeys(("VmRSS", "VmHWM"), 0)
    if status.exists():
        fields = (line.split() for line in status.read_text().splitlines())
        kilobytes |= {field[0][:-1]: int(field[1]) for field in fields if field[0][:-1] in kilobytes}
    elif process == "self":
        from fedgpt2.model.device.memory import peak_memory  # imports torch, which some workers lack

        kilobytes = dict.fromkeys(kilobytes, peak_memory() // 1024)
    return {"resident_mb": kilobytes["VmRSS"] * 1.024e-3, "peak_mb": kilobytes["VmHWM"] * 1.024e-3}


def forget_peak(process: int | str = "self") -> None:
    """Reset the peak that `memory` returns for a process; only on Linux."""
    with contextlib.suppress(FileNotFoundError):
        Path(f"/proc/{process}/clear_refs").write_text("5")


def release() -> None:
    """Return free memory to the kernel, if glibc is used."""
    gc.collect()
    if sys.platform.startswith("linux"):
        libc = ctypes.CDLL(None)
        if hasattr(libc, "malloc_trim"):
            libc.malloc_trim(0)
