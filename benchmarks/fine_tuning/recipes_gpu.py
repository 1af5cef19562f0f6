"""Run `fedgpt2 train` on the GPU of `busy_device.py`, which only counts its work; `recipes.py` starts this.

    python -m benchmarks.fine_tuning.recipes_gpu speed|memory RESULT.json train FLAGS

`speed` projects the first minute on an A100, from before the first evaluation. A gradient takes its tokens divided by
135,000 a second, other work on the GPU its counted time, and the host its CPU time without the emulator's. Only a
round's commit overlaps with other work, as it does in the program. The bare loop has the same batches and gradients,
clipping and fused AdamW on one flat tensor, but no evaluation and no time on the host.

`memory` runs the first rounds with their real passes on a GPU of 12 GB.
"""

import json
import os
import sys
import time
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NoReturn

import torch
from tests.gpu import second_device

from benchmarks.gpus import busy_device
from fedgpt2.cli.main import main as fedgpt2
from fedgpt2.model.flat_state import FlatState
from fedgpt2.protocol.round_record import RoundRecord
from fedgpt2.system.launch.start_and_exit import exit_process
from fedgpt2.training.gradient.exact import Exact
from fedgpt2.training.gradient.fast_way import FastWay
from fedgpt2.training.optim.server_optimizer import ServerOptimizer
from fedgpt2.validator import direct_rounds
from fedgpt2.validator.step import evaluation
from fedgpt2.validator.step.training_state import Training

A100 = 135_000  # tokens a second
MINUTE = 60.0
CARD = 12_000_000_000
CONTEXT = 500_000_000  # bytes of the card that the driver takes


class Projection:
    """A clock for the projected time."""

    def __init__(self) -> None:
        self.seconds = {"gradient": 0.0, "device": 0.0, "host": 0.0, "commit": 0.0}
        self.steps = 0
        self.committed = 0.0  # when the last commit ends
        self._cpu = 0.0

    def now(self) -> float:
        """Add the work since the last call, and return the time."""
        counts = busy_device.take_counts("other")
        self.seconds["device"] += busy_device.seconds_on_a100(counts)
        self.seconds["host"] += self.skip() - counts["overhead"]
        return sum(self.seconds.values())

    def skip(self) -> float:
        """Return the CPU time of all threads since the last call, which `now` then leaves out."""
        before = self._cpu
        self._cpu = time.process_time()
        return self._cpu - before

    def on_device(self, function: Any) -> Any:  # noqa: ANN401
        """Wrap a function that only launches kernels. The emulator counts its launches, but is slow at them."""

        def launching(*args: object, **kwargs: object) -> object:
            self.now()
            result = counted(*args, **kwargs)
            self.seconds["device"] += busy_device.seconds_on_a100(busy_device.take_counts("other"))
            self.skip()
            return result

        counted = busy_device.counted_once(function, lambda *_args, **_kwargs: None)
        return launching


def project_work(clock: Projection) -> None:
    """Let the passes and steps advance the clock."""

    def gradient(*arguments: Any) -> float:  # noqa: ANN401
        *_, pieces, _kernels = arguments
        clock.seconds["gradient"] += sum(piece.tokens[:, 1:].numel() for piece in pieces) / A100
        clock.steps += 1
        return 1.0

    def falling_loss(*args: object, **kwargs: object) -> float:
        loss(*args, **kwargs)
        return 1 / (1 + clock.steps)  # the worst case: every evaluation copies new best weights

    loss = clock.on_device(evaluation.mean_loss)
    Exact._accumulate = gradient
    evaluation.mean_loss = falling_loss
    evaluation.Evaluation.sample = clock.on_device(evaluation.Evaluation.sample)
    ServerOptimizer.update = clock.on_device(ServerOptimizer.update)
    direct_rounds.time = SimpleNamespace(monotonic=clock.now)


def watch_speed(finish: Any) -> None:  # noqa: ANN401
    """Call `finish` with the result after the round that ends the projected minute."""
    clock = Projection()
    project_work(clock)
    train = direct_rounds.DirectRound.train
    commit = direct_rounds.DirectCommit.commit
    end_steps = Training.end_steps

    async def after_commit(self: direct_rounds.DirectRound, judged: Any, **how: bool) -> object:  # noqa: ANN401
        if judged is None:
            busy_device.take_counts("other")  # of the start, which the bare loop has too
            clock.skip()
        else:
            await judged  # so that the CPU time of the two can be told apart
        if clock.now() >= MINUTE:
            finish(compared(clock, self._ctx.training.weights, self.now.number - 1))
        return await train(self, judged, **how)

    async def timed_commit(self: direct_rounds.DirectCommit, record: RoundRecord, checkpoint: str | None) -> object:
        began = clock.now()
        record = await commit(self, record, checkpoint)
        clock.committed = began + clock.skip()
        return record

    def waiting(self: Training) -> str:
        clock.seconds["commit"] += max(0.0, clock.committed - clock.now())
        return end_steps(self)

    direct_rounds.DirectRound.train = after_commit
    direct_rounds.DirectCommit.commit = timed_commit
    Training.end_steps = waiting


def compared(clock: Projection, weights: FlatState, rounds: int) -> dict[str, object]:
    """Count a step of the bare loop, and compare."""
    seconds = clock.now()
    flat = weights.flat
    gradient, momentum, square = (torch.zeros_like(flat) for _ in range(3))
    busy_device.take_counts("other")
    gradient.mul_(1 / torch.linalg.vector_norm(gradient))
    settings = {"lr": 1.0, "beta1": 0.9, "beta2": 0.9, "weight_decay": 0.1, "eps": 1e-8}
    tensors = [flat], [gradient], [momentum], [square], [], [flat.new_ones(())]
    torch._fused_adamw_(*tensors, amsgrad=False, maximize=False, **settings)
    bare = clock.seconds["gradient"] + clock.steps * busy_device.seconds_on_a100(busy_device.take_counts("other"))
    return {"share": bare / seconds, "seconds": clock.seconds, "bare": bare, "steps": clock.steps, "rounds": rounds}


def watch_memory(finish: Any) -> None:  # noqa: ANN401
    """Call `finish` with the peak of the first round that evaluates; by then, the micro-batch fits."""
    second_device.state.memory = CARD - CONTEXT
    commit = direct_rounds.DirectCommit.commit

    async def watched(self: direct_rounds.DirectCommit, record: RoundRecord, checkpoint: str | None) -> object:
        if record.val_loss is not None:
            parameters = self.ctx.training.weights.flat.numel()
            finish({"gb": (second_device.state.peak + CONTEXT) / 1e9, "parameters": parameters})
        second_device.state.peak = 0
        return await commit(self, record, checkpoint)

    direct_rounds.DirectCommit.commit = watched


def write_and_exit(path: Path, result: dict[str, object]) -> NoReturn:
    """End without a checkpoint and an export, whose tensors would have no values."""
    path.write_text(json.dumps(result))
    os._exit(0)


def main() -> int:
    """Run the command until the result is known."""
    what, result, *words = sys.argv[1:]
    busy_device.install(time.thread_time)
    second_device.state.capabilities = second_device.state.capabilities[:1]
    FastWay.build = lambda *_settings: None  # its trial is a process without the emulator
    watch = watch_speed if what == "speed" else watch_memory
    watch(partial(write_and_exit, Path(result)))
    return fedgpt2(words)


if __name__ == "__main__":
    exit_process(main())
