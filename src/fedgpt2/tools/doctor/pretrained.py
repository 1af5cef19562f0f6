"""Check memory and speed for a published model. Random weights stand in for its own, so nothing large is downloaded."""

import torch

from fedgpt2.config import Gradient, ValidatorConfig
from fedgpt2.errors import SetupError
from fedgpt2.event_loop import off_loop
from fedgpt2.model.hardware import usable_memory
from fedgpt2.model.lora.frozen import base_dtype
from fedgpt2.model.lora.memory import base_bytes
from fedgpt2.model.lora.spec import require_libraries
from fedgpt2.reporting.observe.text import count
from fedgpt2.tools.doctor.gradient import measure_speed
from fedgpt2.tools.doctor.report import Report, Severity
from fedgpt2.units import volume
from fedgpt2.validator.run.lora_advice import memory_advice
from fedgpt2.validator.step.device_needs import miner_bytes

__all__ = ["check_pretrained"]

_USUAL_TOKENS = 10_000_000  # for which the hours are given, if the run has no length


async def check_pretrained(report: Report, run: ValidatorConfig, gradient: Gradient, device: torch.device) -> None:
    """Add the findings "memory" and "speed" for one device that computes gradients for the resolved `run`."""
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
        shape = config.model.shape
        wider = base_bytes(shape, base_dtype(device).itemsize) - base_bytes(shape)  # many CPUs hold a base in fp32
        return miner_bytes(config, 1) + wider

    if adapters := run.model.shape.lora:
        require_libraries(adapters)
    usable = usable_memory(device)
    line = f"a miner needs at least {volume(needs(run))} on {device}, which has {volume(usable)}"
    if needs(run) > usable:
        raise SetupError(f"{line}: choose another --device or a smaller model{memory_advice(run, needs)}")
    return line
