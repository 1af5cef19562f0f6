"""Have the fast way tried in another process, while this one trains in the plain way.

A crash of a driver or of the compiler then cannot reach the run. A thread would not do either, because compiling takes
most of a minute, and would hold Python's lock, which training needs for each kernel. The trial leaves its kernels in
torch's cache on the disk, from which this process loads them in a few seconds.
`training.fast_way_trial_process` is the child.
"""

import os
import tempfile
import weakref
from contextlib import ExitStack, suppress
from subprocess import PIPE
from typing import Literal

import msgspec
import torch

from fedgpt2.model.flat_state import FlatState
from fedgpt2.system.launch.child import Child, python_command, with_same_imports
from fedgpt2.types import ModelShape

Stage = Literal["graphs", "compiled"]
"""What is tried: passes with offsets, on CUDA replayed as graphs; and then the same with compiled layers."""

_MOST_OUTPUT = 1 << 20  # bytes at the end of the child's output that are read


class Request(msgspec.Struct, frozen=True):
    """The argument of `trial_process`."""

    shape: ModelShape
    precision: str
    length: int  # tokens of a sequence
    device: str
    threads: int


class Verdict(msgspec.Struct, frozen=True):
    """What `trial_process` prints after each stage. None follows one with a fault."""

    stage: Stage
    fault: str = ""  # why the stage must not be used


class Trial:
    """The process of one trial. It ends with this object, and with the parent, however that ends."""

    def __init__(self, request: Request) -> None:
        """Raises OSError if it cannot start."""
        with ExitStack() as unless_started:
            self._output = unless_started.enter_context(tempfile.TemporaryFile())
            self._child = Child(
                python_command("fedgpt2.training.fast_way_trial_process", msgspec.json.encode(request).decode()),
                stdin=PIPE,  # it ends when this is closed
                stdout=self._output,
                stderr=self._output,
                environment=with_same_imports(os.environ),
            )
            unless_started.pop_all()
        weakref.finalize(self, self._output.close)

    def verdict(self, stage: Stage) -> Verdict | None:
        """Return the result of a stage; None while it is tried."""
        code = self._child.process.poll()
        descriptor = self._output.fileno()
        # the child writes at the file's position, which a seek would move
        output = os.pread(descriptor, _MOST_OUTPUT, max(0, os.fstat(descriptor).st_size - _MOST_OUTPUT))
        lines = output.decode(errors="replace").strip().splitlines() or ["no output"]
        for line in (each for each in lines if each.startswith("{")):
            with suppress(msgspec.DecodeError):  # torch prints, too
                if (found := msgspec.json.decode(line, type=Verdict)).stage == stage:
                    return found
        return None if code is None else Verdict(stage, f"its trial ended with code {code} ({lines[-1][:200]})")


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
