"""Run a program on the GPU of `busy_device.py`, and write events to a file; `busy.py` starts this.

    python -m benchmarks.gpus.busy_program SETUP validator FLAGS
    python -m benchmarks.gpus.busy_program SETUP miner FLAGS
    python -m benchmarks.gpus.busy_program SETUP bare MODEL      a step of a plain loop, for its memory and its passes

SETUP is a `Setup` as JSON.

Validator and miner are the real programs. A miner's gradient is replaced by a pause of its tokens divided by its
speed, and a thread that has given the device other work sleeps for as long as an A100 would take.
"""

import json
import math
import os
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch
from blake3 import blake3
from tests.gpu import second_device

from benchmarks.gpus import busy_device
from benchmarks.gpus.busy_meter import Meter
from benchmarks.gpus.busy_report import STAGES, Setup, proportional_bytes, stage_of
from benchmarks.gpus.paced import pass_audits
from fedgpt2.batch import Batch
from fedgpt2.cli.main import main as fedgpt2
from fedgpt2.config import Gradient, Model, Optimizer, ValidatorConfig
from fedgpt2.data.prefetcher import Prefetcher
from fedgpt2.event_loop import Threads
from fedgpt2.miner import training_core
from fedgpt2.miner.answer_encoding import HonestEncoder
from fedgpt2.model.flat_state import FlatState
from fedgpt2.model.network import build_network, random_weights
from fedgpt2.network.link import blobs
from fedgpt2.network.link.shared_memory.answers import SharedAnswers
from fedgpt2.protocol import digests
from fedgpt2.run import checkpoints
from fedgpt2.run.directory import RunDirectory
from fedgpt2.system.launch.start_and_exit import exit_process
from fedgpt2.training.gradient import exact as exact_module
from fedgpt2.training.gradient.exact import Exact
from fedgpt2.training.gradient.sketch import Sketcher
from fedgpt2.training.gradient.strategy import Result, check_stop
from fedgpt2.training.optim.flat_optimizer import FlatOptimizer
from fedgpt2.validator import context, round_planner, speculation
from fedgpt2.validator.aggregation import gram, history, rules
from fedgpt2.validator.audit import default_meter
from fedgpt2.validator.candidate_weights import Predictor
from fedgpt2.validator.plan import gradient_orders
from fedgpt2.validator.plan.data_supply import Supply
from fedgpt2.validator.plan.round_plan import Request
from fedgpt2.validator.plan.schedule import Overheads
from fedgpt2.validator.plan.workload import Workload
from fedgpt2.validator.round_state import RoundState
from fedgpt2.validator.step.evaluation import Evaluation

_EVALUATED = (2, 3)  # the only rounds with an evaluation; the report charges the last for each of the whole run
_BUSY = Path("busy")  # has the seconds for which the validator has used its GPU beside the miner's last gradient
_PARALLEL_BYTES = 1 << 20  # Fewer are hashed no sooner in several threads.


def main() -> int:
    """Run the program until it is told to stop."""
    encoded, *words = sys.argv[1:]
    setup = Setup(**json.loads(encoded))
    busy_device.install(time.thread_time)
    meter = Meter(Path(f"{setup.name}.events"))
    if words[0] == "bare":
        bare_loop(words[1], meter)
        return 0
    run = Threads.run
    Threads.run = lambda self, function, *args, **kwargs: run(self, meter.paced(function), *args, **kwargs)
    Prefetcher._work = meter.reading(Prefetcher._work)
    spare_the_emulator()
    hash_in_parallel(setup, meter)
    if words[0] == "miner":
        watch_miner(setup, meter)
    else:
        pass_audits()
        # it raises the chance of an audit only in the first 20 rounds of a run
        default_meter.covered_chance = lambda *_: 0.0
        skip_through_schedule(setup.rounds)
        watch_validator(meter)
        if setup.is_sharing:
            share_gpu(meter)
        plan_by_server_times(meter)
    return fedgpt2(words)


def plan_by_server_times(meter: Meter) -> None:
    """Let the planner choose the batch by the validator's pause and cycle as the report counts them."""
    judge = RoundState.begin_judgement
    measured: deque[Overheads] = deque(maxlen=speculation._REMEMBERED)

    def stepped(self: RoundState, *, overlap: bool) -> None:
        last = meter.latest.copy()
        judge(self, overlap=overlap)
        if {"round", "candidate ends"} <= last.keys():
            pause = last["candidate ends"]["thread"] - last["candidate begins"]["thread"]
            cycle = meter.latest["round"]["process"] - last["round"]["process"]
            measured.append(Overheads(pause, cycle))

    RoundState.begin_judgement = stepped
    speculation.Speculator.overheads = property(lambda _: Overheads.usual(measured.copy()) if measured else None)


def hash_in_parallel(setup: Setup, meter: Meter) -> None:
    """Divide the time of digests and of shared gradients' copies among the threads that the program would use."""

    class Hasher:
        def __init__(self, cores: float, first: bytes = b"", *, max_threads: int = 1) -> None:
            self._blake = blake3(first)
            self._parallel = meter.in_parallel(self._blake.update, min(max_threads, cores))
            self.hexdigest = self._blake.hexdigest
            self.reset = self._blake.reset

        def update(self, data: bytes | memoryview) -> object:
            return self._blake.update(data) if len(data) < _PARALLEL_BYTES else self._parallel(data)

    at_once = min(setup.copies, setup.cores)
    torch.get_num_threads = lambda: math.ceil(setup.cores)
    digests.blake3 = partial(Hasher, setup.cores)
    blobs.blake3 = partial(Hasher, setup.cores / at_once)
    blobs.Incoming._copy_slices = meter.in_parallel(blobs.Incoming._copy_slices, at_once)


def share_gpu(meter: Meter) -> None:
    """Let the validator take turns with a miner on its GPU, except for the candidate, for which the miner waits."""
    candidate = Predictor.weights
    ended = math.inf

    def alone(*args: object, **kwargs: object) -> object:
        nonlocal ended
        written = _BUSY.with_suffix(".new")
        written.write_text(str(max(0.0, meter.clocks()["device"] - ended)))
        written.replace(_BUSY)
        meter.is_sharing = False
        weights = candidate(*args, **kwargs)
        ended = meter.clocks()["device"]
        meter.is_sharing = True
        return weights

    Predictor.weights = alone


def spare_the_emulator() -> None:
    """Count the work of functions that only launch kernels once for each size.

    The emulator cannot time all of its own work, so each operation would otherwise charge the host some 30 µs.
    """
    for module, name in ((history, "_project_dense"), (rules, "_dense_sum")):
        setattr(module, name, busy_device.counted_once(getattr(module, name), lambda rows, *_: len(rows)))
    on_host = gram.inner_products
    on_device = busy_device.counted_once(on_host, lambda rows, count, *_, **__: (len(rows), count))

    def products(rows: Sequence[torch.Tensor], count: int, *args: object, **kwargs: object) -> np.ndarray:
        if rows[0].device.type == "cpu":
            return on_host(rows, count, *args, **kwargs)
        on_device(rows, count, *args, **kwargs)
        return np.eye(count, len(rows)) * len(rows[0])  # Nearly equal gradients would need a second pass.

    gram.inner_products = products
    Evaluation.loss_of = busy_device.counted_once(
        Evaluation.loss_of, lambda _self, _weights, windows, *_: Batch.of(windows).tokens.shape
    )
    exact_module.add_gradient = busy_device.counted_once(
        exact_module.add_gradient, lambda _model, batch, *_, **__: batch.tokens.shape
    )
    FlatOptimizer.prepare = busy_device.counted_once(FlatOptimizer.prepare, lambda *_: None)
    first = Sketcher.__call__  # of a round, which puts the signs on the device
    further = busy_device.counted_once(first, lambda *_: None)
    Sketcher.__call__ = lambda self, gradient: (first if self._signs is None else further)(self, gradient)


def watch_miner(setup: Setup, meter: Meter) -> None:
    """Make a gradient take the time of its tokens, of short passes, of its work log, and of a validator on its GPU."""
    paused = 0.0

    def sketched(
        self: Exact,
        _model: object,
        pieces: Sequence[Batch],
        sketcher: Sketcher,
        *,
        out: FlatState,
        stop: Any,  # noqa: ANN401
    ) -> tuple[Result, torch.Tensor]:
        nonlocal paused
        tokens = sum(piece.n_tokens for piece in pieces)
        shares = [len(piece) / self.micro_batch for piece in pieces]
        further_passes = sum(map(math.ceil, shares)) - sum(shares)
        seconds = tokens / setup.speed + further_passes * setup.pass_seconds
        if setup.is_sharing and _BUSY.exists():
            seconds += float(_BUSY.read_text())
        meter.write("gradient begins")
        stop.wait(seconds)
        paused += seconds
        check_stop(stop)
        sketches = torch.stack([sketcher(out.flat) for _ in pieces])
        busy_device.set_first_value(out.flat, distinct(os.getpid() * 256 + int(time.monotonic() * 10) % 256))
        meter.write("gradient ends", seconds=seconds)
        return Result(1.0, tokens), sketches

    def encoded(self: HonestEncoder, order: Any, *args: object) -> object:  # noqa: ANN401
        answer = encode(self, order, *args)
        meter.write("round", number=order.round)
        return answer

    encode = HonestEncoder.encode
    HonestEncoder.encode = encoded
    Exact.sketched = sketched
    # the miner reports the seconds that it would need on that server
    training_core.time = SimpleNamespace(monotonic=lambda: meter.clocks()["thread"] + paused)
    SharedAnswers.announce = meter.timed(SharedAnswers.announce, "announcement")


def distinct(number: int) -> float:
    """Return a value below 2 that bf16 holds exactly; of 12,800 successive numbers, each gives another."""
    return (1 + number % 128 / 128) * 0.5 ** (number // 128 % 100)


def skip_through_schedule(rounds: int) -> None:
    """Let the planner see the scheduled batch of each stage for so many `rounds`; it chooses the orders itself."""
    plan_for = round_planner.plan_for
    batches: list[int] = []

    def at_stage(config: ValidatorConfig, workload: Workload, supply: Supply, request: Request) -> object:
        if not batches:
            batches.extend(stage.batch(config) for stage in STAGES)
        gradient_orders.round_tokens = lambda _config, _before: batches[stage_of(request.number, rounds)]
        return plan_for(config, workload, supply, request)

    round_planner.plan_for = at_stage
    context.evaluation_due = lambda _config, at, *_: at.round in _EVALUATED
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
    Predictor.weights = meter.timed(Predictor.weights, "candidate")


def bare_loop(preset: str, meter: Meter) -> None:
    """Take a step with a miner's micro-batch and Muon, and write its memory and the cost of one more pass."""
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

    def seconds(micro_batch: int) -> float:
        with busy_device.label("pass"):
            Exact(micro_batch, "bf16")(model, windows, out=gradient, stop=threading.Event())
        return busy_device.seconds_on_a100(busy_device.take_counts("pass"))

    pass_seconds = seconds(len(windows) // 2) - seconds(len(windows))
    meter.write(
        "bare", pass_seconds=pass_seconds, activation_bytes=activations, host_bytes=proportional_bytes(os.getpid())
    )


if __name__ == "__main__":
    exit_process(main())
