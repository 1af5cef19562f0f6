"""Estimate the memory and disk that a run needs, and refuse a run that needs more than this machine has.

Here, `body` is the size in bytes of all model parameters in fp32, which is also the size of a decoded gradient.
"""

import gc
import shutil
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

import torch

from fedgpt2.config import ValidatorConfig, path_of
from fedgpt2.config.conditions import may_share_memory
from fedgpt2.errors import DeviceError, SetupError
from fedgpt2.model.device.host_limits import physical_memory
from fedgpt2.model.device.memory import total_memory
from fedgpt2.model.families.optional_libraries import require_library
from fedgpt2.model.families.spec import is_of_library
from fedgpt2.model.lora.frozen_base import base_dtype
from fedgpt2.model.lora.memory import base_bytes, pass_bytes
from fedgpt2.model.lora.network import fit_on_cpu, logit_tokens
from fedgpt2.model.lora.spec import require_libraries
from fedgpt2.reporting.observe.formatting import many
from fedgpt2.run.directory import scratch_folder
from fedgpt2.system.storage.file_systems import existing, memory_backed
from fedgpt2.training import codec
from fedgpt2.training.codec import Codec
from fedgpt2.training.gradient.exact import CPU_TOKENS
from fedgpt2.training.memory_table import Buffers, on_host, saved_bytes
from fedgpt2.types import Schema
from fedgpt2.units import volume
from fedgpt2.validator.notices.lora_advice import memory_advice
from fedgpt2.validator.plan.schedule import decays, max_order_windows
from fedgpt2.validator.ranking.table import checks_exactly
from fedgpt2.validator.step.device_memory import PINNED_BODIES, free_bytes
from fedgpt2.validator.step.device_needs import (
    CONTEXT,
    Memories,
    card_miner_needs,
    checked_buffers,
    device_bytes,
    direct_buffers,
    direct_layout,
    fitting_bytes,
    host_bytes,
    is_lean,
    largest_way,
)

_PROGRAM = 700_000_000  # bytes of the interpreter with torch, and of the logits of an evaluation
# Bodies for temporary values on a CPU: those of the optimizer, the activations of the ranking's gradients, and the free
# blocks between them. tests_integration/stress/validator_memory.py prints the estimate and the measured peak.
_TEMPORARY = 5
_LEAN_TEMPORARY = 3  # the same beside a GPU, which has the activations
# Bytes that a round adds to rounds.jsonl and the ledger. Measured: 7.6 kB with two streaming miners, 18 kB with 8.
_ROUND_BYTES = 4000
_MINER_BYTES = 1900
_SIGNED_FACTOR = 1.25  # the ledger of a run with followers also holds what the leader has signed
_QUOTED_ROUNDS = 10_000


@dataclass(frozen=True)
class Needs:
    """Upper bounds of the bytes of memory and disk that a run needs."""

    memory: int  # program, weights, optimizer, aggregates, buffers of the loss gate and the ranking
    checkpoints: int  # bytes of disk in the run directory
    contributions: int  # bytes of disk in the folder for received gradients (--run.scratch)
    miners: int  # number of miners that send contributions


@dataclass(frozen=True)
class Machine:
    """Memory and disk space of this machine, in bytes."""

    memory: int
    run_disk: int  # free for the run directory, including the space of its present checkpoints
    scratch_disk: int  # free for received gradients
    same_disk: bool  # both folders are on one disk
    scratch_in_memory: bool  # the folder for received gradients is on tmpfs


def needs(buffers: Buffers, *, state: int, gradient: int, miners: int, checkpoints: int, on_cpu: bool = True) -> Needs:
    """Compute the host's memory and disk for a run with miners, without a frozen base.

    `buffers`: the validator's table.
    `state`: the bytes of the encoded weights; 0 for fp32.
    `gradient`: the bytes of one encoded gradient; 0 for fp32.
    `miners`: how many send a gradient in a round.
    `checkpoints`: how many are kept.
    `on_cpu`: whether the validator has no GPU.
    """
    body = buffers["weights"].size
    steps_on_host = on_cpu or buffers["weights"].on_host
    if steps_on_host:
        # The base has another type there (`_base_on_host`), and the audits' gradients are among the temporary values.
        counted_elsewhere = {"frozen base", "audit gradients", "weights of a pass"}
        if not buffers["broadcast"].is_saved:  # it only decodes the state, which is added below
            counted_elsewhere.add("broadcast")
        lasting = sum(each.size for name, each in buffers.items() if name not in counted_elsewhere)
        memory = lasting + (_TEMPORARY if on_cpu else _LEAN_TEMPORARY) * body
    else:  # with the initial weights, and the buffers in which contributions are received
        memory = on_host(buffers) + (1 + PINNED_BODIES) * body
    encoded = body + state if state or not steps_on_host else 0  # the weights sent to miners, decoded and encoded
    # the bodies of two rounds, which are decoded in their place and through one copy
    contributions = 2 * miners * body + gradient
    return Needs(
        memory=_PROGRAM + memory + encoded,
        checkpoints=(checkpoints + 1) * saved_bytes(buffers),  # one is written before the oldest is removed
        contributions=contributions,
        miners=miners,
    )


def check_machine(config: ValidatorConfig, device: torch.device, miners: int) -> str:
    """Return what the run needs, as one line. Raises SetupError if this machine has less. Blocking."""
    on_device = "" if device.type == "cpu" else f"; {check_device(config, device, miners)}"
    needed = _run_needs(config, device, miners)
    machine = look_at(path_of("--run.dir", config.run.dir), scratch_folder(config))
    check(needed, machine)
    return f"{statement(needed, machine)}; {_records(config, miners)}{on_device}"


def check_direct(config: ValidatorConfig, device: torch.device) -> str:
    """Do as `check_machine`, for direct rounds."""
    needed, on_device = _direct_needs(config, device)
    machine = look_at(path_of("--run.dir", config.run.dir), scratch_folder(config))
    check(needed, machine)
    sizes = f"{volume(needed.memory)} of memory and {volume(needed.checkpoints)} of disk"
    return f"may need {sizes}; {_records(config, miners=0)}{on_device}"


def _records(config: ValidatorConfig, miners: int) -> str:
    """Return the disk space of the rounds' records, as part of a line; `miners` is 0 for direct rounds.

    Only `--rounds` fixes their number, and a run may stop long before it. So `check` refuses no run for its records.
    """
    rounds = config.rounds or _QUOTED_ROUNDS
    size = rounds * (_ROUND_BYTES + miners * _MINER_BYTES)
    if config.followers.port or config.follow:
        size = round(size * _SIGNED_FACTOR)
    if config.rounds:
        return f"the records of its rounds add about {volume(size)}"
    return f"records add about {volume(size)} per {rounds:,} rounds"


def _direct_needs(config: ValidatorConfig, device: torch.device) -> tuple[Needs, str]:
    """Return what direct rounds need of the host, and words on a GPU. Raises DeviceError if that is too small."""
    shape = config.model.shape
    sizes = {name: each.size for name, each in direct_buffers(config).items()}
    body = sizes["weights"]
    state = sizes["optimizer"]
    if device.type == "cpu":
        layout = direct_layout(config)
        if shape.lora:
            memory = body + sizes["scratch"] + sizes["average"] + state
        else:
            memory = layout.size + CPU_TOKENS * shape.spec().activation_bytes
        words = ""
    else:
        free = free_bytes(device, shape)
        layout = direct_layout(config, free)
        if layout.size > free:
            raise DeviceError(
                f"this run needs {volume(layout.size)} of memory on {device}, {volume(free)} are free: "
                "use a GPU with more, --device cpu, or for a new run a smaller model"
                + memory_advice(config, lambda other: direct_layout(other, free).size)
            )
        memory = 2 * body + (0 if layout.has_state else state)  # the initial weights, and the copy for the digest
        words = f"; on {device} it needs {volume(layout.size)} of {volume(free)} free"
        if not (layout.has_average or decays(config)):
            words += ", without an average of the weights"
        if not layout.has_state:
            words += "; the optimizer's state is on the host, which is slower"
    saved = saved_bytes(direct_buffers(config, has_average=layout.has_average))
    memory += _PROGRAM + sizes["best"] + _base_on_host(config, device)
    return Needs(memory, (config.checkpoint.keep + 1) * saved, contributions=0, miners=0), words


def _base_on_host(config: ValidatorConfig, device: torch.device) -> int:
    """Return the bytes that a frozen base and a pass through it take of the host's memory; 0 without adapters."""
    shape = config.model.shape
    if not shape.lora:
        return 0
    if device.type != "cpu":  # while it is loaded: the largest tensor in the file, converted, and in fp32 for its mean
        return 8 * max(tensor.size for tensor in shape.spec().frozen.values())
    seq_len = config.data.widest or shape.window
    windows, recomputing = fit_on_cpu(shape, seq_len, max_order_windows(config))
    activations = pass_bytes(shape, windows * seq_len, recomputing=recomputing)
    logits = 4 * logit_tokens(shape, device) * shape.vocab_size
    return base_bytes(shape, base_dtype(device).itemsize) + activations + logits


def host_memory(config: ValidatorConfig, device: torch.device, *, direct: bool) -> int:
    """Estimate the bytes of the host's memory for a resolved run. Raises DeviceError if direct rounds do not fit."""
    return (_direct_needs(config, device)[0] if direct else _run_needs(config, device, 0)).memory


def check_model(config: ValidatorConfig, device: torch.device, *, direct: bool = False) -> None:
    """Raise SetupError if the model of a resolved run cannot be built here, or needs more memory than there is.

    It needs neither the text nor the weights, so it can precede their download. Blocking.
    """
    if is_of_library(config.model.shape):
        require_library(str(config.model.shape.architecture))
    if adapters := config.model.shape.lora:
        require_libraries(adapters)
    if device.type != "cpu" and not direct:
        check_device(config, device, 0)
    estimate = partial(host_memory, device=device, direct=direct)
    if (needed := estimate(config)) > physical_memory():
        raise _too_little_memory(needed, physical_memory(), memory_advice(config, estimate))


def host_needs(config: ValidatorConfig) -> Memories:
    """Estimate the smallest GPU for the validator of a resolved run and one miner, and the main memory beside it."""
    validator = _needs_on(config, torch.device("cuda"), miners=1, lean=True)
    miner = card_miner_needs(config, largest_way(config), shows_states=checks_exactly(config.ranking))
    return Memories(CONTEXT + host_bytes(config), validator.memory + miner.main)


def _run_needs(config: ValidatorConfig, device: torch.device, miners: int) -> Needs:
    lean = device.type != "cpu" and is_lean(config, free_bytes(device, config.model.shape))
    return _needs_on(config, device, miners=miners, lean=lean)


def _needs_on(config: ValidatorConfig, device: torch.device, *, miners: int, lean: bool) -> Needs:
    schema = config.model.shape.schema()
    updates = config.codec.sends_updates
    buffers = checked_buffers(config, lean=lean)
    body = buffers["weights"].size
    needed = needs(
        buffers,
        # the updates (changes of the weights) that are kept for miners together have fewer bytes than the weights
        state=body if updates else _encoded(codec.get(config.codec.state, "state"), schema),
        gradient=_encoded(codec.get(config.codec.gradient, "gradient"), schema),
        miners=miners,
        checkpoints=config.checkpoint.keep,
        on_cpu=device.type == "cpu",
    )
    if miners and may_share_memory(config):  # a segment for the weights
        needed = replace(needed, memory=needed.memory + codec.get(config.codec.state, "state").longest_body(schema))
    if updates:  # also on disk: the updates, and complete weights for new miners, at times two versions of them
        needed = replace(needed, checkpoints=needed.checkpoints + 3 * body)
    return replace(needed, memory=needed.memory + _base_on_host(config, device))


def check_device(config: ValidatorConfig, device: torch.device, miners: int) -> str:
    """Return what the run needs on a GPU, as part of a line. Raises DeviceError if less is free."""
    gc.collect()  # a validator that changes its role may still have the buffers of the one before
    free = free_bytes(device, config.model.shape)
    body = codec.decoded_bytes(config.model.shape.schema())
    needed = fitting_bytes(config, free)
    if needed > free:
        unranked = fitting_bytes(replace(config, ranking=replace(config.ranking, rule="off")), free) <= free
        crowded = "stop what shares it, such as a miner, or " if needed <= total_memory(device) else ""
        raise DeviceError(
            f"this run needs {volume(needed)} of memory on {device}, {volume(free)} are free: "
            f"{crowded}use a GPU with more, "
            f"{'--ranking.rule off, ' if unranked else ''}--device cpu, or for a new run a smaller --model.preset"
            + memory_advice(config, lambda other: fitting_bytes(other, free))
        )
    held = min(miners, (free - needed) // body)
    others = f", and has room there for {held} of the contributions (the others are slower)" if held < miners else ""
    if is_lean(config, free):
        with_less = f"; with less than {volume(device_bytes(config))}"
        if config.model.shape.lora:
            others += f"{with_less}, the optimizer's state is on the CPU"
        else:
            held = 0
            others = f"{with_less}, the CPU aggregates and steps, and the GPU computes losses and checks"
    return f"on {device} it needs {volume(needed + held * body)} of {volume(free)} free{others}"


def _encoded(which: Codec, schema: Schema) -> int:
    """Return the largest size of an encoded vector, in bytes; 0 for a codec that sends them raw."""
    return 0 if codec.traits(which.name).raw else which.size_bounds(schema)[1]


def look_at(run_directory: Path, scratch: Path) -> Machine:
    """Measure the memory and free disk space of this machine. Blocking."""
    run, contributions = existing(run_directory), existing(scratch)
    files = (*run_directory.glob("checkpoints/*/*"), *run_directory.glob("updates/*"))
    held = sum(file.stat().st_size for file in files)
    same_disk = run.stat().st_dev == contributions.stat().st_dev
    free = shutil.disk_usage(run).free
    return Machine(
        memory=physical_memory(),
        run_disk=free + held,
        scratch_disk=free if same_disk else shutil.disk_usage(contributions).free,
        same_disk=same_disk,
        scratch_in_memory=memory_backed(contributions),
    )


def check(needed: Needs, machine: Machine) -> None:
    """Raise SetupError if the machine has less than is needed; the message says which setting to change."""
    if machine.scratch_in_memory and needed.memory + needed.contributions > machine.memory >= needed.memory:
        raise SetupError(
            f"this run needs {volume(needed.memory + needed.contributions)} of memory with contributions, whose folder "
            f"is on tmpfs, this machine has {volume(machine.memory)}: name a folder on a disk with --run.scratch"
        )
    if needed.memory > machine.memory:
        raise _too_little_memory(needed.memory, machine.memory)
    beside = needed.contributions if machine.same_disk else 0
    if needed.checkpoints + beside > machine.run_disk:
        raise SetupError(
            f"this run needs {volume(needed.checkpoints + beside)} of disk for checkpoints"
            f"{' and contributions' if beside else ''}, {volume(machine.run_disk)} are free: "
            f"free some, or name a folder on a larger disk with --run.dir{' or --run.scratch' if beside else ''}"
        )
    if not machine.same_disk and needed.contributions > machine.scratch_disk:
        raise SetupError(
            f"contributions of {many(needed.miners, 'miner')} need {volume(needed.contributions)} of disk, "
            f"{volume(machine.scratch_disk)} are free: name a larger disk with --run.scratch, or lower --data.max_slots"
        )


def _too_little_memory(needed: int, memory: int, advice: str = "") -> SetupError:
    return SetupError(
        f"this run needs {volume(needed)} of memory, this machine has {volume(memory)}: "
        f"use a machine with more, or for a new run choose a smaller --model.preset or --model.init{advice}"
    )


def statement(needed: Needs, machine: Machine) -> str:
    """Return the line about memory and disk that is shown at start-up."""
    where = "memory: their folder is on tmpfs" if machine.scratch_in_memory else "disk"
    return (
        f"the validator needs up to {volume(needed.memory)} of memory, "
        f"{volume(needed.checkpoints)} of disk for checkpoints and "
        f"{volume(needed.contributions)} for contributions of {many(needed.miners, 'miner')} ({where})"
    )
