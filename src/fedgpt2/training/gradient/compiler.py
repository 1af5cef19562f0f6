"""Decide by a trial whether a miner uses `torch.compile`: it must work, give the same gradient, and be faster.

A miner learns the model from its orders, so the trial begins at the first full micro-batch of a run. This `Compiler`
waits for it, as the doctor and simulations want; a miner runs it in the background.
"""

import math
import os
import subprocess
import tempfile
import time
import weakref
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import dataclass, replace
from subprocess import PIPE

import msgspec
import torch

from fedgpt2.errors import UsageError
from fedgpt2.model.hardware import first_line
from fedgpt2.model.network import Kernels
from fedgpt2.model.state import FlatState
from fedgpt2.system.launch.child import Child, python_command, with_same_imports
from fedgpt2.types import ModelShape

# --- The factor by which a loss is multiplied in fp16, so that small gradients do not become 0.
# Micikevicius et al., "Mixed Precision Training", 2018, https://arxiv.org/abs/1710.03740, section 3.2. A trainer skips
# the step if a gradient overflows. A miner owes the gradient of all its text, so it computes that again with a smaller
# factor, and at last in fp32. A repetition takes time of an order, so the factor falls fast and rises seldom.

_FACTORS = (2.0**15, 2.0**12, 2.0**9)  # of a micro-batch's mean loss
_PATIENCE = 200  # gradients without overflow after which the next larger factor is tried


class ScaleOverflowError(ArithmeticError):
    """A gradient in fp16 is not finite."""


@dataclass
class LossScale:
    """The factor for one model."""

    _level: int = 0  # index in `_FACTORS`; after the last comes fp32
    _finite: int = 0  # gradients since the last change

    @property
    def factor(self) -> float | None:
        """What a micro-batch's mean loss is multiplied by; None: fp16 overflows with each, so compute in fp32."""
        return _FACTORS[self._level] if self._level < len(_FACTORS) else None

    def overflowed(self) -> None:
        """Take the next smaller factor."""
        self._level += 1
        self._finite = 0

    def succeeded(self) -> None:
        """Count a finite gradient."""
        self._finite += 1
        if self._level and self._finite >= _PATIENCE:
            self._level -= 1
            self._finite = 0


# --- compiler ---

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


# --- Run the trial of `torch.compile` in another process, while the miner answers its orders with plain kernels.
# Compiling takes about a minute, and an order's limit can be 20 s. A thread would not do: it would hold Python's lock,
# which the miner needs for each kernel. The trial leaves its kernels in torch's cache on the disk, from which the miner
# loads them in a few seconds. All blocks share one kernel, so the trial's model has only two.


class Request(msgspec.Struct, frozen=True):
    """The argument of `trial_process`."""

    trial: Trial
    device: str
    threads: int
    always: bool  # see `Compiler`


class Verdict(msgspec.Struct, frozen=True):
    """What `trial_process` prints."""

    used: bool
    finding: str


class _Running:
    """The process of one trial. It ends with this object, and with the miner, however that ends."""

    def __init__(self, request: Request) -> None:
        """Raises OSError if it cannot start."""
        self.trial = request.trial
        with ExitStack() as unless_started:
            self._output = unless_started.enter_context(tempfile.TemporaryFile())
            self._child = Child(
                python_command("fedgpt2.training.gradient.trial_process", msgspec.json.encode(request).decode()),
                stdin=PIPE,  # it ends when this is closed
                stdout=self._output,
                stderr=self._output,
                environment=with_same_imports(os.environ),
            )
            unless_started.pop_all()
        weakref.finalize(self, self._output.close)

    def verdict(self) -> Verdict | None:
        """Return the result; None while the trial runs."""
        if (code := self._child.process.poll()) is None:
            return None
        self._output.seek(0)
        lines = self._output.read().decode(errors="replace").strip().splitlines() or ["no output"]
        for line in lines:
            with suppress(msgspec.DecodeError):  # torch prints, too
                return msgspec.json.decode(line, type=Verdict)
        return Verdict(used=False, finding=f"its trial ended with code {code} ({lines[-1][:200]})")


class BackgroundCompiler(Compiler):
    """A `Compiler` that never waits for a trial; it runs one at a time."""

    def __init__(self, *, always: bool) -> None:
        super().__init__(always=always)
        self._running: _Running | None = None

    def kernels(
        self, trial: Trial, compute: Compute, gradient: FlatState, say: Callable[[str], None]
    ) -> Kernels | None:
        """Return the compiled kernels; None if they are not to be used, or their trial has not ended yet."""
        if self._running and (verdict := self._running.verdict()):
            ended, self._running = self._running.trial, None
            self.decide(ended, *_loaded(verdict), say)
        if self._running is None and self.admits(trial, say):
            say("trying torch.compile in the background (--gradient.compile off skips it)")
            try:
                self._running = _Running(Request(trial, str(gradient.device), torch.get_num_threads(), self.always))
            except OSError as error:
                self.decide(trial, None, failure_in_words(error), say)
        return self.chosen.get(trial)


def _loaded(verdict: Verdict) -> tuple[Kernels | None, str]:
    """Return the kernels if the trial has chosen them, and the finding in words."""
    try:
        return Kernels.compiled() if verdict.used else None, verdict.finding
    except FAILURES as error:
        return None, failure_in_words(error)
