"""Have a stage of the fast way tried in another process, while this one trains in eager mode.

A crash of a driver or of the compiler then cannot reach the run. A thread would not do either, because compiling takes
most of a minute, and would hold Python's lock, which training needs for each kernel. The trial leaves its kernels in
torch's cache on the disk, from which this process loads them in a few seconds.
`training.fast_way_trial_process` is the child.
"""

import os
import pkgutil
import signal
import tempfile
import time
import weakref
from collections.abc import Callable
from contextlib import ExitStack, suppress
from subprocess import PIPE

import msgspec
import torch

from fedgpt2.model.flat_state import FlatState
from fedgpt2.system.launch.child import Child, python_command, with_same_imports
from fedgpt2.types import ModelShape, Stage

_PROGRAM = "fedgpt2.training.fast_way_trial_process"  # by its name, since it takes whole steps, and so imports us
_MOST_OUTPUT = 1 << 20  # bytes at the end of the child's output that are read
_POLL_SECONDS = 0.1


class Request(msgspec.Struct, frozen=True):
    """The argument of a trial."""

    stage: Stage
    shape: ModelShape
    precision: str
    length: int  # tokens of a sequence
    device: str
    threads: int


class Verdict(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The result of a trial."""

    fault: str  # why the stage must not be used; empty if it has passed
    lacks_room: bool = False  # whether the card had no memory for the trial, or admits no second process


class Trial:
    """The process of one trial. It ends with this object, and with the parent, however that ends."""

    def __init__(self, request: Request) -> None:
        """Raises OSError if it cannot start."""
        self.began = time.monotonic()
        with ExitStack() as unless_started:
            self._output = unless_started.enter_context(tempfile.TemporaryFile())
            self._child = Child(
                python_command(_PROGRAM, msgspec.json.encode(request).decode()),
                stdin=PIPE,  # it ends when this is closed
                stdout=self._output,
                stderr=self._output,
                environment=with_same_imports(os.environ),
            )
            unless_started.pop_all()
        weakref.finalize(self, self._output.close)

    def verdict(self) -> Verdict | None:
        """Return the result; None while the stage is tried."""
        code = self._child.poll()
        descriptor = self._output.fileno()
        # the child writes at the file's position, which a seek would move
        output = os.pread(descriptor, _MOST_OUTPUT, max(0, os.fstat(descriptor).st_size - _MOST_OUTPUT))
        lines = output.decode(errors="replace").strip().splitlines()
        for line in (each for each in lines if each.startswith("{")):
            with suppress(msgspec.DecodeError):  # torch prints, too
                return msgspec.json.decode(line, type=Verdict)
        return None if code is None else Verdict(_cause_of_end(code, lines[-1][:200] if lines else "no output"))

    def wait(self, seconds: float) -> None:
        """Wait for the verdict, but no longer than so many `seconds`."""
        end = time.monotonic() + seconds
        while self.verdict() is None and time.monotonic() < end:
            time.sleep(_POLL_SECONDS)

    def end(self) -> None:
        """End the process and those that it has started; the card then has their memory back."""
        self._child.close()


def try_here(request: Request) -> Verdict:
    """Try a stage in this thread, for a card that has no room for another process. It may take a minute."""
    judge: Callable[[Request], Verdict] = pkgutil.resolve_name(f"{_PROGRAM}:judge")
    return judge(request)


def _cause_of_end(code: int, last_line: str) -> str:
    if code == -signal.SIGKILL:
        return "its trial was killed, by a user or for lack of main memory"
    if code < 0:
        return f"its trial was ended by the signal {-code} ({signal.strsignal(-code)})"
    return f"its trial ended with code {code} ({last_line})"


def difference(found: FlatState, wanted: FlatState, floor: FlatState | None = None) -> float:
    """Return the largest ‖found - wanted‖ / ‖wanted‖ of any tensor; NaN if a value is NaN.

    Over all tensors together, the large gradient of the embedding would hide an error in a transformer block.
    The norm of a tensor in `floor` is added to that in `wanted`.
    """
    norm, tiny = torch.linalg.vector_norm, torch.finfo(torch.float32).tiny
    ratios = []
    for name, view in wanted.views.items():
        size = norm(view) + (norm(floor.views[name]) if floor else 0.0)
        ratios.append(norm(found.views[name] - view) / size.clamp(min=tiny))
    return float(torch.stack(ratios).max())
