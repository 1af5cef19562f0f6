"""The checks that compute a gradient: its speed and memory on this machine, and a GPU's result against the CPU's."""

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, replace

import numpy as np
import torch

from fedgpt2.batch import Batch
from fedgpt2.config import Gradient, MinerConfig, Model, ValidatorConfig
from fedgpt2.errors import SetupError
from fedgpt2.event_loop import off_loop
from fedgpt2.model.device.failures import check_alive, first_line, out_of_memory
from fedgpt2.model.device.host_limits import physical_memory
from fedgpt2.model.device.memory import INTERPRETER_BYTES, has_own_memory, usable_memory
from fedgpt2.model.device.selection import select
from fedgpt2.model.lora.frozen_base import base_dtype, random_base
from fedgpt2.model.lora.memory import base_bytes
from fedgpt2.model.lora.spec import require_libraries
from fedgpt2.model.network import build_network, random_weights
from fedgpt2.model.tokenizer.interface import Tokens, token_dtype
from fedgpt2.protocol.streaming import STREAMING
from fedgpt2.reporting.observe.formatting import count, many
from fedgpt2.tools.doctor.report import Report, Severity
from fedgpt2.training.algorithms import algorithm_of, algorithm_of_strategy
from fedgpt2.training.codec import decoded_bytes
from fedgpt2.training.gradient.exact import CPU_TOKENS, Exact
from fedgpt2.training.gradient.fast_way_trial import difference
from fedgpt2.training.gradient.process_group import Processes
from fedgpt2.training.gradient.registry import build
from fedgpt2.types import ModelShape
from fedgpt2.units import volume
from fedgpt2.validator.notices.lora_advice import memory_advice
from fedgpt2.validator.step.device_needs import card_miner_needs, miner_bytes

_MODEL_COPIES = 6  # memory of a miner in fp32 models: weights, gradient, the next weights, …
_COMPARED_TOKENS = 128  # of the one window on which device and CPU are compared; few, because the CPU is slow
_TOLERANCE = {"bf16": 1e-1, "fp16": 1e-1, "fp32": 1e-2}  # for `difference`; the last allows for TF32
_USUAL_TOKENS = 10_000_000  # for which the hours are given, if the run has no length


@dataclass(frozen=True)
class Speed:
    """How fast a gradient was computed."""

    preset: str
    windows: int  # of each process
    tokens: float  # per second


async def check_gradient(
    report: Report, config: MinerConfig, device: torch.device, processes: Processes | None
) -> None:
    """Add the findings "speed" and, on a GPU, "gradient". What the miner would print meanwhile becomes notes."""
    notices: list[str] = []
    measuring = off_loop(_measure_gradient, config, device, processes, notices.append)
    speed = await report.check("speed", measuring, _describe_speed)
    for notice in notices:
        report.add("kernels", notice, Severity.NOTE)
    if speed and device.type != "cpu" and config.gradient.strategy == "exact":
        comparing = off_loop(_compare, config.gradient, Model(speed.preset).shape, device)
        await report.check(
            "gradient", comparing, lambda error: f"differs from the CPU's by at most {error:.1e} per tensor"
        )


def _measure_gradient(
    config: MinerConfig, device: torch.device, processes: Processes | None, say: Callable[[str], None]
) -> Speed:
    """Compute a full micro-batch of random tokens in each process. Raises SetupError if the model does not fit."""
    preset = config.model.preset or Model().preset
    shape = Model(preset).shape
    needed, memory = INTERPRETER_BYTES + _MODEL_COPIES * decoded_bytes(shape.schema()), physical_memory()
    if device.type == "cpu" and needed > memory:
        raise SetupError(
            f"a miner of {preset} needs {volume(needed)} of memory, this machine has {volume(memory)}; "
            "choose a smaller --model.preset"
        )
    speed, windows = measure_speed(shape, shape.window, config.gradient, device, processes, say)
    return Speed(preset, windows, speed)


def measure_speed(
    shape: ModelShape,
    length: int,
    gradient: Gradient,
    device: torch.device,
    processes: Processes | None,
    say: Callable[[str], None],
) -> tuple[float, int]:
    """Return tokens a second with random weights, and each process's sequences of `length`. Raises SetupError."""
    size = 1 if processes is None else processes.size
    each = gradient.micro_batch
    if device.type == "cpu":
        each = min(each, max(1, CPU_TOKENS // length))
    windows = _random(shape, size * each, length)
    with _computing(device), random_base(shape, device) if shape.lora else nullcontext():
        model = build_network(shape, random_weights(shape, 0).to(device))
        out = model.weights.empty_like()
        strategy = build(gradient, device, processes, say, waits=True)
        # the first call is slower: it allocates, and may compile or halve the micro-batch; a CPU does only the first
        compiles = device.type != "cpu" or gradient.compile == "on"
        strategy(model, Batch(windows if compiles else windows[:size]), out=out, stop=threading.Event())
        if device.type == "cuda":  # the second call captures the graphs
            strategy(model, Batch(windows), out=out, stop=threading.Event())
        start = time.perf_counter()
        result = strategy(model, Batch(windows), out=out, stop=threading.Event())
    return result.tokens / (time.perf_counter() - start), each


def _describe_speed(speed: Speed) -> str:
    return f"{speed.tokens:,.0f} tokens/s for the model {speed.preset}, on {many(speed.windows, 'sequence')}"


def _compare(config: Gradient, shape: ModelShape, device: torch.device) -> float:
    """Return the `difference` of the device's gradient and the CPU's. Raises SetupError if it is too large."""
    windows, weights = _random(shape, 1, min(_COMPARED_TOKENS, shape.block_size)), random_weights(shape, 0)
    exact, found, wanted = (
        Exact.build(replace(config, compile="off"), device),
        weights.empty_like(),
        weights.empty_like(),
    )
    with _computing(device):
        exact(build_network(shape, weights.to(device)), windows, out=found, stop=threading.Event())
        Exact(1, "fp32")(build_network(shape, weights), windows, out=wanted, stop=threading.Event())
    error = difference(found, wanted)
    if not error <= _TOLERANCE[exact.precision]:  # also if it is NaN
        first = "try --gradient.precision fp32, or " if exact.precision != "fp32" else ""
        raise SetupError(
            f"{device} computes a wrong gradient in {exact.precision}: a tensor differs from the CPU's by {error:.0%}; "
            f"{first}check the GPU and its driver, or use --device cpu"
        )
    return error


def _random(shape: ModelShape, windows: int, length: int) -> Tokens:
    return np.random.default_rng(0).integers(
        0, shape.vocab_size, (windows, length + 1), token_dtype(shape.vocab_size).type
    )


@contextmanager
def _computing(device: torch.device) -> Iterator[None]:
    """Context that turns torch's errors into SetupError."""
    try:
        select(device)
        yield
    except (MemoryError, RuntimeError) as error:  # torch raises RuntimeError if a device is out of memory
        check_alive(device)
        remedy = "; free some memory, or choose a smaller --model.preset" if out_of_memory(error) else ""
        raise SetupError(f"cannot compute a gradient: {first_line(error)[:200]}{remedy}") from error


async def check_pretrained(report: Report, run: ValidatorConfig, gradient: Gradient, device: torch.device) -> None:
    """Add the findings "memory" and "speed" for one device that computes gradients for the resolved `run`.

    Random weights stand in for those of its published model, so nothing large is downloaded.
    """
    if not await report.check("memory", off_loop(_memory, run, device), str):
        return
    shape = run.model.shape
    length = run.data.seq_len or shape.window
    tokens = run.tokens or _USUAL_TOKENS

    def describe(measured: tuple[float, int]) -> str:
        speed, _ = measured
        hours = f"{count(tokens)} tokens take about {tokens / speed / 3600:.3g} hours on this device alone"
        return f"{speed:,.0f} tokens/s in sequences of {length:,} tokens; {hours}"

    notices: list[str] = []
    await report.check(
        "speed", off_loop(measure_speed, shape, length, gradient, device, None, notices.append), describe
    )
    for notice in notices:
        report.add("kernels", notice, Severity.NOTE)


def _memory(run: ValidatorConfig, device: torch.device) -> str:
    """Describe what a miner needs. Raises SetupError if the device has less, or a package is missing."""

    def needs(config: ValidatorConfig) -> int:
        if has_own_memory(device):
            return card_miner_needs(config, algorithm_of(config)).gpu
        shape = config.model.shape
        wider = base_bytes(shape, base_dtype(device).itemsize) - base_bytes(shape)  # many CPUs hold a base in fp32
        return miner_bytes(config, 1) + wider

    if adapters := run.model.shape.lora:
        require_libraries(adapters)
    usable = usable_memory(device)
    line = f"a miner needs at least {volume(needs(run))} on {device}, which has {volume(usable)}"
    if needs(run) > usable:
        raise SetupError(f"{line}: choose another --device or a smaller model{memory_advice(run, needs)}")
    if not has_own_memory(device):
        return line
    gpu, main = card_miner_needs(run, algorithm_of_strategy(STREAMING))
    return (
        f"{line}; for streaming, it needs {volume(gpu)} there and {volume(main)} of main memory, "
        f"of which this machine has {volume(physical_memory())}"
    )
