"""Run a program on the GPU of `busy_device.py`, and write events to a file; `busy.py` starts this.

    python -m benchmarks.gpus.busy_program EVENTS ROUNDS validator FLAGS    ROUNDS at each stage of the batch schedule
    python -m benchmarks.gpus.busy_program EVENTS SPEED miner FLAGS         SPEED in tokens a second
    python -m benchmarks.gpus.busy_program EVENTS 0 bare MODEL              a step of a plain loop, for its memory

Validator and miner are the real programs. A miner's gradient is replaced by a pause of its tokens divided by SPEED,
and a thread that has given the device other work sleeps for as long as an A100 would take.
"""

import json
import os
import sys
import threading
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch
from tests.gpu import second_device

from benchmarks.gpus import busy_device
from benchmarks.gpus.busy_report import STAGES, proportional_bytes, stage_of
from benchmarks.gpus.paced import pass_audits
from fedgpt2.batch import Batch
from fedgpt2.cli.main import main as fedgpt2
from fedgpt2.config import Gradient, Model, Optimizer, ValidatorConfig
from fedgpt2.data.corpus import Prefetcher
from fedgpt2.event_loop import Threads
from fedgpt2.miner import core
from fedgpt2.miner.work import HonestEncoder
from fedgpt2.model.network import build_network, random_weights
from fedgpt2.model.state import FlatState
from fedgpt2.network.link.shared.answers import SharedAnswers
from fedgpt2.system.launch.process import exit_process
from fedgpt2.system.storage import checkpoints
from fedgpt2.training.gradient import strategy
from fedgpt2.training.gradient.sketch import Sketcher
from fedgpt2.training.gradient.strategy import Exact, Result, check_stop
from fedgpt2.training.optim.flat import FlatOptimizer
from fedgpt2.training.state import versions
from fedgpt2.validator import judging, leading, ordering, speculation
from fedgpt2.validator.plan import gradient_orders
from fedgpt2.validator.plan.round_plan import Request
from fedgpt2.validator.plan.supply import Supply
from fedgpt2.validator.plan.workload import Workload
from fedgpt2.validator.round_state import RoundState
from fedgpt2.validator.run.directory import RunDirectory
from fedgpt2.validator.step.evaluation import Evaluation

_EVALUATED = 2  # the only round with an evaluation; the report adds as many as the whole run has


class Meter:
    """Writes the events of a process, each with the readings of these clocks in seconds.

    time      the monotonic clock, which all processes share
    thread    the CPU time of the calling thread and of the event loop, plus the device's time for that thread
    process   the CPU time of all threads but those that read text ahead, plus the device's time
    device    the device's time alone
    reading   the CPU time of the threads that read and tokenise text for later rounds

    CPU times leave out the emulator's own time.
    """

    def __init__(self, events: Path) -> None:
        self._events = events
        self._loop_clock = time.pthread_getcpuclockid(threading.get_ident())
        self._corrections: dict[int, float] = {}  # by thread: the device's time less the emulator's
        self._device_seconds = 0.0
        self._readers: set[int] = set()  # the CPU clocks of the threads that read text ahead
        self._read_seconds = 0.0  # of those that have ended
        self._lock = threading.Lock()

    def reading(self, function: Callable[..., None]) -> Callable[..., None]:
        """Return `function`, the whole life of a thread, whose CPU time now counts as reading."""

        def call(*args: object) -> None:
            clock = time.pthread_getcpuclockid(threading.get_ident())
            with self._lock:
                self._readers.add(clock)
            try:
                function(*args)
            finally:
                with self._lock:
                    self._readers.remove(clock)
                    self._read_seconds += time.thread_time()

        return call

    def paced(self, function: Callable[..., Any]) -> Callable[..., Any]:
        """Return `function`, which now counts its work on the device, and waits for it."""

        def call(*args: object, **kwargs: object) -> object:
            with busy_device.label(str(threading.get_ident())):
                result = function(*args, **kwargs)
                self.wait_for_device()
                return result

        return call

    def wait_for_device(self) -> None:
        """Sleep until an A100 would have done the work that this thread has counted since the last call."""
        thread = threading.get_ident()
        counts = busy_device.take_counts(str(thread))
        seconds = busy_device.seconds_on_a100(counts) - counts["overhead"]
        self._corrections[thread] = self._corrections.get(thread, 0.0) + seconds
        with self._lock:
            self._device_seconds += seconds + counts["overhead"]
        if seconds > 0:
            time.sleep(seconds)

    def clocks(self) -> dict[str, float]:
        """Read the clocks, once the device has done this thread's work."""
        self.wait_for_device()
        corrections = self._corrections.copy()
        with self._lock:
            reading = self._read_seconds + sum(map(time.clock_gettime, self._readers))
        return {
            "time": time.monotonic(),
            "thread": time.thread_time() + time.clock_gettime(self._loop_clock) + corrections[threading.get_ident()],
            "process": time.process_time() + sum(corrections.values()) - reading,
            "device": self._device_seconds,
            "reading": reading,
        }

    def write(self, event: str, **values: object) -> None:
        """Write an event."""
        line = {"event": event, **self.clocks(), "device_bytes": second_device.state.peak, **values}
        with self._events.open("a") as file:
            file.write(json.dumps(line) + "\n")

    def timed(self, function: Callable[..., Any], event: str) -> Callable[..., Any]:
        """Return `function`, which now writes the events "EVENT begins" and "EVENT ends"."""

        def call(*args: object, **kwargs: object) -> object:
            self.write(f"{event} begins")
            result = function(*args, **kwargs)
            self.write(f"{event} ends")
            return result

        return call


def main() -> int:
    """Run the program until it is told to stop."""
    events, number, *words = sys.argv[1:]
    busy_device.install(time.thread_time)
    meter = Meter(Path(events))
    if words[0] == "bare":
        bare_loop(words[1], meter)
        return 0
    run = Threads.run
    Threads.run = lambda self, function, *args, **kwargs: run(self, meter.paced(function), *args, **kwargs)
    Prefetcher._work = meter.reading(Prefetcher._work)
    spare_the_emulator()
    if words[0] == "miner":
        watch_miner(float(number), meter)
    else:
        pass_audits()
        versions._DIGEST_THREADS = (1, 1)  # as on one core
        skip_through_schedule(int(number))
        watch_validator(meter)
        # the planner chooses the batch by the times that the validator would have with a core of its own
        speculation.time = SimpleNamespace(monotonic=lambda: meter.clocks()["process"])
    return fedgpt2(words)


def spare_the_emulator() -> None:
    """Count the work of passes, sketches and optimizer steps once for each size."""
    Evaluation.loss_of = busy_device.counted_once(
        Evaluation.loss_of, lambda _self, _weights, windows: Batch.of(windows).tokens.shape
    )
    strategy.add_gradient = busy_device.counted_once(
        strategy.add_gradient, lambda _model, batch, *_, **__: batch.tokens.shape
    )
    FlatOptimizer.prepare = busy_device.counted_once(FlatOptimizer.prepare, lambda *_: None)
    first = Sketcher.__call__  # of a round, which puts the signs on the device
    further = busy_device.counted_once(first, lambda *_: None)
    Sketcher.__call__ = lambda self, gradient: (first if self._signs is None else further)(self, gradient)


def watch_miner(speed: float, meter: Meter) -> None:
    """Make a gradient take the time of `speed` tokens a second, and that of its work log on top."""
    paused = 0.0

    def sketched(
        _self: Exact,
        _model: object,
        pieces: Sequence[Batch],
        sketcher: Sketcher,
        *,
        out: FlatState,
        stop: Any,  # noqa: ANN401
    ) -> tuple[Result, torch.Tensor]:
        nonlocal paused
        tokens = sum(piece.n_tokens for piece in pieces)
        meter.write("gradient begins")
        stop.wait(tokens / speed)
        paused += tokens / speed
        check_stop(stop)
        sketches = torch.stack([sketcher(out.flat) for _ in pieces])
        busy_device.set_first_value(out.flat, distinct(os.getpid() * 256 + int(time.monotonic() * 10) % 256))
        meter.write("gradient ends", seconds=tokens / speed)
        return Result(1.0, tokens), sketches

    def encoded(self: HonestEncoder, order: Any, *args: object) -> object:  # noqa: ANN401
        answer = encode(self, order, *args)
        meter.write("round", number=order.round)
        return answer

    encode = HonestEncoder.encode
    HonestEncoder.encode = encoded
    Exact.sketched = sketched
    # the miner reports the seconds that it would need with a core of its own
    core.time = SimpleNamespace(monotonic=lambda: meter.clocks()["thread"] + paused)
    SharedAnswers.announce = meter.timed(SharedAnswers.announce, "announcement")


def distinct(number: int) -> float:
    """Return a value below 2 that bf16 holds exactly; of 12,800 successive numbers, each gives another."""
    return (1 + number % 128 / 128) * 0.5 ** (number // 128 % 100)


def skip_through_schedule(rounds: int) -> None:
    """Let the planner see the scheduled batch of each stage for so many `rounds`; it chooses the orders itself."""
    plan_for = ordering.plan_for
    batches: list[int] = []

    def at_stage(config: ValidatorConfig, workload: Workload, supply: Supply, request: Request) -> object:
        if not batches:
            batches.extend(stage.batch(config) for stage in STAGES)
        gradient_orders.round_tokens = lambda _config, _before: batches[stage_of(request.number, rounds)]
        return plan_for(config, workload, supply, request)

    ordering.plan_for = at_stage
    judging.evaluation_due = lambda _config, at, *_: at.round == _EVALUATED
    RunDirectory.checkpoint_due = lambda *_: False  # the one at the end is timed, and the report adds the others


def watch_validator(meter: Meter) -> None:
    """Write events for steps, candidates, evaluations and checkpoints, and give the weights of each step a value."""
    judge = RoundState.begin_judgement
    preview = FlatOptimizer.preview
    save = checkpoints.save
    work = RoundState.work

    def stepped(self: RoundState, *, overlap: bool) -> None:
        meter.write("round", number=self.number)
        judge(self, overlap=overlap)

    def previewed(self: FlatOptimizer, lr: float, out: FlatState) -> None:
        preview(self, lr, out)
        busy_device.set_first_value(out.flat, distinct(self.steps + 1))

    def saved(folder: Path, number: int, checkpoint: checkpoints.Checkpoint) -> str:
        began = time.monotonic()
        name = save(folder, number, checkpoint)
        meter.write("checkpoint", began=began, bytes=sum(file.stat().st_size for file in (folder / name).iterdir()))
        return name

    def worked(self: RoundState, phase: str, function: Callable[..., Any], *args: object, **kwargs: object) -> object:
        timed = meter.timed(function, function.__name__) if phase == "evaluate" else function
        return work(self, phase, timed, *args, **kwargs)

    RoundState.begin_judgement = stepped
    FlatOptimizer.preview = previewed
    checkpoints.save = saved
    RoundState.work = worked
    leading.candidate_weights = meter.timed(leading.candidate_weights, "candidate")


def bare_loop(preset: str, meter: Meter) -> None:
    """Take a step with a miner's micro-batch and Muon, and write the memory that it took."""
    shape = Model(preset).shape
    weights = random_weights(shape, 0).to(torch.device("cuda:0"))
    gradient = weights.empty_like()
    model = build_network(shape, weights)
    exact = Exact(Gradient().micro_batch, "bf16")
    windows = np.zeros((exact.micro_batch, shape.window + 1), np.uint16)
    optimizer = FlatOptimizer(Optimizer(name="muon"), weights, shape.spec())
    lasting = second_device.state.live
    exact(model, windows, out=gradient, stop=threading.Event())
    activations = second_device.state.peak - lasting
    optimizer.update(gradient, 0.001)
    meter.write("bare", activation_bytes=activations, host_bytes=proportional_bytes(os.getpid()))


if __name__ == "__main__":
    exit_process(main())
