"""Run the trial of `torch.compile` in another process, while the miner answers its orders with plain kernels.

Compiling takes about a minute, and an order's limit can be 20 s. A thread would not do: it would hold Python's lock,
which the miner needs for each kernel. The trial leaves its kernels in torch's cache on the disk, from which the miner
loads them in a few seconds. All blocks share one kernel, so the trial's model has only two.
"""

import os
import tempfile
import weakref
from collections.abc import Callable
from contextlib import ExitStack, suppress

import msgspec
import torch

from fedgpt2.model.network import Kernels
from fedgpt2.model.state import FlatState
from fedgpt2.system.launch.child import PIPE, Child, python_command, with_same_imports
from fedgpt2.training.gradient.compiler import FAILURES, Compiler, Compute, Trial, failure_in_words

__all__ = ["BackgroundCompiler", "Request", "Verdict"]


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
