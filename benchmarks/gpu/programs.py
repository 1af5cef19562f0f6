"""Start the programs that are compared, watch them, and end them."""

import os
import shutil
import signal
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Self

_POLL_SECONDS = 0.05
_ERROR_LINES = 12
_OFFLINE = {"HF_HUB_OFFLINE": "1", "USE_HUB_KERNELS": "NO", "UNSLOTH_DISABLE_STATISTICS": "1"}


class Card:
    """The first visible GPU, or else the CPU. Its memory is that of all processes, with CUDA's own."""

    def __init__(self) -> None:
        import torch  # here, because `--help` and the processes that make inputs import this module too

        self._cuda = torch.cuda if torch.cuda.is_available() else None
        self.device = "cuda:0" if self._cuda else "cpu"
        self.name = self._cuda.get_device_name(0) if self._cuda else "CPU"
        self.gb = self._cuda.mem_get_info(0)[1] / 1e9 if self._cuda else 0.0

    def used_gb(self) -> float:
        """Return the memory that is in use now."""
        return self.gb - self._cuda.mem_get_info(0)[0] / 1e9 if self._cuda else 0.0


class Program:
    """A running command. Leaving its context kills it with its children, and removes its working folder."""

    def __init__(self, command: Sequence[str], folder: Path, log: Path, variables: Mapping[str, str]) -> None:
        self.folder = folder
        self._log = log
        # Each program compiles as at its first use, unless the environment names a cache.
        environment = {**compiler_caches(folder), **os.environ, **_OFFLINE, "PYTHONUNBUFFERED": "1", **variables}
        self.began = time.time()
        with log.open("w") as output:
            self._process = subprocess.Popen(
                command,
                cwd=folder,
                env=environment,
                stdin=subprocess.PIPE,
                stdout=output,
                stderr=output,
                bufsize=0,
                process_group=0,
            )

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()
        self._process.__exit__(None, None, None)
        shutil.rmtree(self.folder, ignore_errors=True)

    @property
    def seconds(self) -> float:
        """The time since its start."""
        return time.time() - self.began

    @property
    def has_ended(self) -> bool:
        """Whether its process is gone."""
        return self._process.poll() is not None

    def wait(self, until: float, watch: Callable[[], object] = lambda: None) -> bool:
        """Wait for its end, at most `until` so many seconds after its start. Return whether it came.

        `watch` is called often, and ends the waiting by a true result.
        """
        while not self.has_ended and self.seconds < until and not watch():
            time.sleep(_POLL_SECONDS)
        return self.has_ended

    def go_on(self) -> None:
        """Send it the line for which it waits."""
        with suppress(BrokenPipeError):
            if self._process.stdin:
                self._process.stdin.write(b"\n")

    def interrupt(self) -> None:
        """Send it a Ctrl-C."""
        self._process.send_signal(signal.SIGINT)

    def kill(self) -> None:
        """End it and its children."""
        with suppress(ProcessLookupError, PermissionError):
            os.killpg(self._process.pid, signal.SIGKILL)
        self._process.wait()

    def output(self) -> str:
        """Return all that it has printed."""
        return self._log.read_text(errors="replace")

    def error(self) -> str:
        """Return the last lines of a program that has failed or still runs; else nothing."""
        code = self._process.poll()
        if code == 0:
            return ""
        cause = f"killed at its time limit, after {self.seconds:.0f} s" if code is None else f"exit code {code}"
        lines = self.output().splitlines()[-_ERROR_LINES:]
        return "\n".join([cause, *(line[:300] for line in lines)])


class PeakMemory:
    """The most of a card's memory that was in use at any `look`, beyond what was before."""

    def __init__(self, card: Card) -> None:
        self._card = card
        self._before = card.used_gb()
        self.gb: float | None = None

    def look(self) -> None:
        """Measure once."""
        if self._card.gb:
            self.gb = max(self.gb or 0.0, self._card.used_gb() - self._before)


def compiler_caches(folder: Path) -> dict[str, str]:
    """Return the variables that put the caches of torch and Triton into `folder`."""
    return {"TORCHINDUCTOR_CACHE_DIR": str(folder / "inductor"), "TRITON_CACHE_DIR": str(folder / "triton")}


def empty_folder(folder: Path) -> Path:
    """Make `folder`, without what a killed call has left there."""
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    return folder


def search_path(given: str, last: Path) -> str:
    """Return a PYTHONPATH that holds in any working folder."""
    return os.pathsep.join([*(os.path.abspath(part) for part in given.split(os.pathsep) if part), str(last)])
