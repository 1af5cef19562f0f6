"""The table of a validator's buffers. `Training` allocates by it, and the estimates of memory and disk add it up.

The estimates of what a run needs on a GPU are here too, for the validator and for its miners.

A lean validator keeps the optimizer's state on the host, and computes the gradients of its audits on the CPU. That is
slower, but about halves its need, and all miners are audited and paid as before. Audits of adapters stay on the GPU,
where the base is.
"""

import math
from dataclasses import dataclass

from fedgpt2.config import ValidatorConfig
from fedgpt2.config.conditions import streams_after_updates
from fedgpt2.model.lora.memory import base_bytes, pass_bytes
from fedgpt2.training import codec
from fedgpt2.training.algorithms import algorithm_of
from fedgpt2.training.algorithms.interface import Algorithm
from fedgpt2.training.memory_table import Buffer, Buffers, miner_buffers, on_device
from fedgpt2.training.optim.flat_optimizer import divide
from fedgpt2.training.optim.server_optimizer import state_bytes
from fedgpt2.validator.audit.meters import meter_of
from fedgpt2.validator.plan.schedule import keeps_average
from fedgpt2.validator.step.device_memory import logits_bytes, working_bytes

_CONTEXT = 400_000_000  # bytes that the driver and its libraries take in each process
_HEAD_COPIES = 2  # temporary values of a gradient, in multiples of the output head
_GROUP_COPIES = 7  # the same of a step that is not AdamW's, in multiples of the largest group of equal tensors


def direct_buffers(config: ValidatorConfig, *, has_average: bool = True, has_state: bool = True) -> Buffers:
    """Return the buffers of direct rounds, which are those of a plain training loop.

    `has_average`: whether there is room for an average of the weights, which only a constant rate needs.
    `has_state`: whether the optimizer's state is on the device.
    """
    shape = config.model.shape
    body = codec.decoded_bytes(shape.schema())
    state = state_bytes(config.optimizer, shape.spec())
    is_rounded = codec.get(config.codec.state, "state").relative_error > 0
    return {
        "frozen base": Buffer(base_bytes(shape)),
        "weights": Buffer(body, is_saved=True),
        "broadcast": Buffer(body if is_rounded else 0),  # the weights as miners decode them
        "scratch": Buffer(body),  # a gradient, or the weights that the loss gate tries
        "average": Buffer(body if has_average and keeps_average(config) else 0, is_saved=True),
        "best": Buffer(body if config.run.patience else 0, on_host=True, is_saved=True),
        "optimizer": Buffer(state, on_host=not has_state, is_saved=True),
    }


def checked_buffers(config: ValidatorConfig, *, lean: bool = False) -> Buffers:
    """Return the buffers of rounds with miners, without their contributions. `lean`: keep some on the host."""
    buffers = dict(direct_buffers(config, has_state=not lean))
    body = buffers["weights"].size
    state = buffers["optimizer"].size
    meter = meter_of(config.ranking.rule)
    audits_on_host = lean and not config.model.shape.lora  # the CPU would need a base of its own
    if config.codec.sends_updates:
        buffers["broadcast"] = Buffer(body, is_saved=True)
    return buffers | {
        "aggregate": Buffer(body),
        "direction": Buffer(body),  # of the step that the loss gate tries
        "next optimizer": Buffer(state, on_host=lean),  # its state after that step
        "velocity": Buffer(body if streams_after_updates(config) else 0),  # of the outer optimizer
        "audited weights": Buffer(meter.needs_weights * body, on_host=audits_on_host),  # those before the last step
        "audit gradients": Buffer(meter.audit_vectors * body, on_host=audits_on_host),
    }


def fitting_buffers(config: ValidatorConfig, free: float, *, direct: bool) -> Buffers:
    """Return the buffers of a run that can have `free` bytes of its device; `direct`: for direct rounds only."""
    if direct:
        layout = direct_layout(config, free)
        return direct_buffers(config, has_average=layout.has_average, has_state=layout.has_state)
    return checked_buffers(config, lean=math.isfinite(free) and is_lean(config, int(free)))


@dataclass(frozen=True)
class DirectLayout:
    """What direct rounds keep on a device besides the weights and their gradient."""

    has_average: bool
    has_state: bool  # the optimizer's; otherwise it is on the host, and each step copies it there and back
    size: int  # least bytes in all


def direct_layout(config: ValidatorConfig, free: float = math.inf) -> DirectLayout:
    """Return the best layout within `free` bytes, or the smallest if none fits.

    The average of the weights is given up first. Then activations are recomputed, which `Exact` begins by itself when
    memory runs out. Last, the optimizer's state moves to the host.
    """
    shape = config.model.shape
    spec = shape.spec()
    body = codec.decoded_bytes(shape.schema())
    head = _HEAD_COPIES * 4 * shape.vocab_size * shape.n_embd
    seq_len = config.data.widest or shape.window
    activations = seq_len * spec.activation_bytes
    group = max(4 * len(each.members) * math.prod(each.shape) for each in divide(spec))
    step = 0 if config.optimizer.name == "adamw" else _GROUP_COPIES * group
    storing = head + activations + body // 2  # autocast keeps the weights in 16 bits for the backward pass
    recomputing = head + 2 * activations // shape.n_layer
    if shape.lora:  # an average of adapters is too small to be worth giving up for the activations
        recomputing = pass_bytes(shape, seq_len, recomputing=True)
        storing = recomputing

    def with_buffers(temporary: int, *, has_average: bool = False, has_state: bool = True) -> DirectLayout:
        lasting = on_device(direct_buffers(config, has_average=has_average, has_state=has_state))
        return DirectLayout(has_average, has_state, lasting + logits_bytes(shape) + temporary)

    layouts = (
        with_buffers(max(step, storing), has_average=keeps_average(config)),
        with_buffers(max(step, recomputing)),
        with_buffers(max(step + 2 * group, recomputing), has_state=False),
    )
    return next((layout for layout in layouts if layout.size <= free), layouts[-1])


def device_bytes(config: ValidatorConfig, *, lean: bool = False) -> int:
    """Return the bytes that a run needs on a GPU, without contributions, which can stay on the host."""
    return on_device(checked_buffers(config, lean=lean)) + working_bytes(config.model.shape, config.data.widest)


def is_lean(config: ValidatorConfig, free: int) -> bool:
    """Whether a run is lean on a GPU of which it can have `free` bytes."""
    return device_bytes(config) > free


def fitting_bytes(config: ValidatorConfig, free: int) -> int:
    """Return the `device_bytes` of a run that can have `free` bytes; more than these if it does not fit."""
    return device_bytes(config, lean=is_lean(config, free))


def miner_bytes(config: ValidatorConfig, windows: int, way: Algorithm | None = None) -> int:
    """Estimate the bytes on a GPU of a miner of the resolved run `config`, with a micro-batch of `windows`.

    `way`: how it trains, if not as the run begins.
    """
    shape = config.model.shape
    way = way or algorithm_of(config)
    tokens = max(windows * (config.data.seq_len or shape.window), config.data.widest)
    if shape.lora:
        return _CONTEXT + base_bytes(shape) + adapter_bytes(config, way) + pass_bytes(shape, tokens, recomputing=True)
    buffers = miner_buffers(shape.schema(), way)
    head = buffers["gradient"].size  # bounds the temporary values of the output head
    activations = tokens * shape.spec().activation_bytes
    return _CONTEXT + on_device(buffers) + head + logits_bytes(shape) + activations


def adapter_bytes(config: ValidatorConfig, way: Algorithm) -> int:
    """Estimate the bytes that a miner of adapters cannot share with a validator in its process."""
    shape = config.model.shape
    return on_device(miner_buffers(shape.schema(), way)) + logits_bytes(shape)
