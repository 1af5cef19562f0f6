"""Decide by a trial whether a miner uses `torch.compile`: it must work, give the same gradient, and be faster.

A miner learns the model from its orders, so the trial begins at the first full micro-batch of a run. This `Compiler`
waits for it, as the doctor and simulations want; a miner has that of `background`.
"""

import math
import subprocess
import time
from collections.abc import Callable
from dataclasses import dataclass, replace

import torch

from fedgpt2.errors import UsageError
from fedgpt2.model.hardware import first_line
from fedgpt2.model.network import Kernels
from fedgpt2.model.state import FlatState
from fedgpt2.training.gradient.loss_scale import ScaleOverflowError
from fedgpt2.types import ModelShape

__all__ = ["FAILURES", "MOST_TRIALS", "Compiler", "Compute", "Trial", "difference", "failure_in_words"]

_TOLERANCE = {"bf16": 1e-1, "fp16": 1e-1, "fp32": 1e-3}  # for `difference`, and a tenth of it for the loss
_GAIN = 1.05  # least ratio of speeds; a smaller one may be noise
_TIMINGS = 3  # of each kind, so that one pause of the machine does not decide
MOST_TRIALS = 3  # per process, so that a validator cannot keep a miner compiling by changing the shapes
# A run's orders grow, and with them its passes, from 128 to 8,192 tokens. It spends most of its time at the last size.
_MOST_WITH_GROWTH = 7
# torch's compiler raises RuntimeError; the next ones come from a missing or broken Triton or C compiler
FAILURES = (RuntimeError, MemoryError, ImportError, OSError, subprocess.SubprocessError, ScaleOverflowError)

Compute = Callable[[Kernels | None], float]
"""Computes the gradient of one micro-batch with these kernels, waits for the device, and returns the loss."""


@dataclass(frozen=True)
class Trial:
    """What compiled kernels depend on."""

    shape: ModelShape
    windows: int  # of a micro-batch
    length: int  # tokens of a window
    precision: str
    masked: bool = False  # see `Batch.is_masked`


class Compiler:
    """Runs each trial once, and remembers its result."""

    def __init__(self, *, always: bool) -> None:
        """`always`: use compiled kernels even if they are not faster."""
        self.always = always
        self.chosen: dict[Trial, Kernels | None] = {}
        self._has_declined = False

    @classmethod
    def build(cls, setting: str, device: torch.device) -> "Compiler | None":
        """Return a compiler, or None if `--gradient.compile` wants none on `device`. Raises UsageError."""
        if setting not in ("auto", "on", "off"):
            raise UsageError(f"--gradient.compile {setting}: one of auto, on, off")
        wanted = setting == "on" or (setting == "auto" and device.type == "cuda")
        return cls(always=setting == "on") if wanted else None

    def kernels(
        self, trial: Trial, compute: Compute, gradient: FlatState, say: Callable[[str], None]
    ) -> Kernels | None:
        """Return the compiled kernels, or None if they are not to be used. A new trial overwrites `gradient`.

        `compute` writes to `gradient`. Raises what it raises without compiled kernels, and Refused if it is cancelled.
        """
        if self.admits(trial, say):
            loss = compute(None)
            say("trying torch.compile; this may take a minute (--gradient.compile off skips it)")
            try:
                kernels, finding = self.compare(compute, gradient, loss, trial.precision)
            except FAILURES as error:
                kernels, finding = None, failure_in_words(error)
            self.decide(trial, kernels, finding, say)
        return self.chosen.get(trial)

    def admits(self, trial: Trial, say: Callable[[str], None]) -> bool:
        """Whether a trial is new and may begin. The first one that the limit rules out is said.

        Beyond `MOST_TRIALS`, it must have a larger micro-batch than the earlier ones, and be like them otherwise.
        """
        if trial in self.chosen:
            return False
        sizes = [each.windows for each in self.chosen if replace(each, windows=trial.windows) == trial]
        has_grown = bool(sizes) and trial.windows > max(sizes)
        if len(self.chosen) < (_MOST_WITH_GROWTH if has_grown else MOST_TRIALS):
            return True
        if not self._has_declined:
            self._has_declined = True
            size = f"{trial.windows} sequences of {trial.length} tokens"
            say(f"torch.compile has had {len(self.chosen)} trials; other shapes, such as {size}, stay uncompiled")
        return False

    def decide(self, trial: Trial, kernels: Kernels | None, finding: str, say: Callable[[str], None]) -> None:
        """Remember the result of a trial, and say it."""
        self.chosen[trial] = kernels
        say(f"torch.compile is {'used' if kernels else 'not used'}: {finding}")

    def compare(self, compute: Compute, gradient: FlatState, loss: float, precision: str) -> tuple[Kernels | None, str]:
        """Compare compiled kernels with `gradient` and `loss`; return them if they pass, and the finding in words.

        Raises one of `FAILURES` if they cannot be compiled.
        """
        kernels, wanted, tolerance = Kernels.compiled(), gradient.clone(), _TOLERANCE[precision]
        compiled_loss = compute(kernels)
        if not (
            difference(gradient, wanted) <= tolerance and math.isclose(loss, compiled_loss, rel_tol=tolerance / 10)
        ):
            return None, "it gives another gradient or loss"
        timings = [(_seconds(compute, None), _seconds(compute, kernels)) for _ in range(_TIMINGS)]
        plain, compiled = map(min, zip(*timings, strict=True))
        return kernels if self.always or plain >= _GAIN * compiled else None, f"{plain / compiled:.2f} times as fast"


def failure_in_words(error: BaseException) -> str:
    """Return the finding of a trial that has raised `error`."""
    return f"{type(error).__name__}: {first_line(error)}"


def difference(found: FlatState, wanted: FlatState) -> float:
    """Return the largest ‖found - wanted‖ / ‖wanted‖ of any tensor; NaN if a value is NaN.

    Over all tensors together, the large gradient of the embedding would hide an error in a transformer block.
    """
    norm, tiny = torch.linalg.vector_norm, torch.finfo(torch.float32).tiny
    ratios = [norm(found.views[name] - view) / norm(view).clamp(min=tiny) for name, view in wanted.views.items()]
    return float(torch.stack(ratios).max())


def _seconds(compute: Compute, kernels: Kernels | None) -> float:
    start = time.perf_counter()
    compute(kernels)
    return time.perf_counter() - start
