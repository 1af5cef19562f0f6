"""The table of a validator's buffers. `Training` allocates by it, and the estimates of memory and disk add it up.

The estimates of what a run needs on a GPU are here too, for the validator and for its miners.

A lean validator keeps its state on the host, and aggregates and steps there. The GPU holds one copy of the weights, at
which it computes the losses and the gradients of the checks. That is slower, but all miners are audited and paid as
before. With adapters, only the optimizer's state moves, because the rest is small beside the base.
"""

import math
from dataclasses import dataclass
from typing import NamedTuple

from fedgpt2.config import ValidatorConfig
from fedgpt2.config.conditions import may_stream, streams_after_updates
from fedgpt2.config.defaults import MUONS
from fedgpt2.model.device.memory import INTERPRETER_BYTES
from fedgpt2.model.lora.memory import base_bytes, pass_bytes
from fedgpt2.protocol.streaming import STREAMING
from fedgpt2.training import codec
from fedgpt2.training.algorithms import algorithm_of, algorithm_of_strategy
from fedgpt2.training.algorithms.interface import Algorithm
from fedgpt2.training.memory_table import (
    Buffer,
    Buffers,
    MinerLayout,
    card_buffers,
    gradient_bytes,
    logits_bytes,
    miner_buffers,
    on_device,
    on_host,
)
from fedgpt2.training.optim.flat_optimizer import divide
from fedgpt2.training.optim.optimizers import ORTHOGONALISED
from fedgpt2.training.optim.server_optimizer import state_bytes
from fedgpt2.validator.audit.meters import meter_of
from fedgpt2.validator.plan.schedule import keeps_average
from fedgpt2.validator.step.device_memory import LOSS_TOKENS, working_bytes

CONTEXT = 400_000_000  # bytes that the driver and its libraries take in each process
_MUON_COPIES = 5  # temporary values of Muon's iteration, in multiples of the matrices that it takes at a time
_GROUP_COPIES = 7  # temporary values of a step that is not AdamW's, in multiples of the largest group of equal tensors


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
    """Return the buffers of rounds with miners, without their contributions. `lean`: keep most on the host."""
    buffers = dict(direct_buffers(config, has_state=not lean))
    body = buffers["weights"].size
    state = buffers["optimizer"].size
    meter = meter_of(config.ranking.rule)
    if config.codec.sends_updates:
        buffers["broadcast"] = Buffer(body, is_saved=True)
    buffers |= {
        "aggregate": Buffer(body),
        "direction": Buffer(body),  # of the step that the loss gate tries
        "next optimizer": Buffer(state, on_host=lean),  # its state after that step
        "velocity": Buffer(body if streams_after_updates(config) else 0),  # of the outer optimizer
        "audited weights": Buffer(meter.needs_weights * body),  # those before the last step
        "audit gradients": Buffer(meter.audit_vectors * body),
    }
    if not lean or config.model.shape.lora:
        return buffers
    moved = {name: each._replace(on_host=True) for name, each in buffers.items()}
    return moved | {"weights of a pass": Buffer(body)}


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
    seq_len = config.data.widest or shape.window
    group = max(4 * len(each.members) * math.prod(each.shape) for each in divide(spec))
    step = 0 if config.optimizer.name == "adamw" else _GROUP_COPIES * group
    storing = gradient_bytes(shape, seq_len)
    recomputing = gradient_bytes(shape, seq_len, recomputing=True)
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
    shape = config.model.shape
    working = lean_working_bytes(config) if lean and not shape.lora else working_bytes(shape, config.data.widest)
    return on_device(checked_buffers(config, lean=lean)) + working


def lean_working_bytes(config: ValidatorConfig) -> int:
    """Return the `working_bytes` of a validator whose state is on the host."""
    shape = config.model.shape
    tokens = max(config.data.widest or shape.window, LOSS_TOKENS // 2)  # a loss keeps half as much of each token
    needed = logits_bytes(shape) + max(gradient_bytes(shape, tokens, recomputing=True), _muon_bytes(config))
    return min(needed, working_bytes(shape))  # which bounds it for a toy


def is_lean(config: ValidatorConfig, free: int) -> bool:
    """Whether a run is lean on a GPU of which it can have `free` bytes."""
    return device_bytes(config) > free


def fitting_bytes(config: ValidatorConfig, free: int) -> int:
    """Return the `device_bytes` of a run that can have `free` bytes; more than these if it does not fit."""
    return device_bytes(config, lean=is_lean(config, free))


class Memories(NamedTuple):
    """The bytes that a machine with a GPU needs."""

    gpu: int
    main: int  # of the host's memory


def card_miner_needs(config: ValidatorConfig, way: Algorithm, *, shows_states: bool = False) -> Memories:
    """Estimate the least memory of a miner with a card, which then recomputes its activations. See `card_buffers`."""
    shape = config.model.shape
    buffers = card_buffers(shape, way, shows_states=shows_states)
    main = INTERPRETER_BYTES + on_host(buffers)
    if shape.lora:
        return Memories(miner_bytes(config, 1, way), main)
    temporary = gradient_bytes(shape, config.data.widest or shape.window, recomputing=True)
    if way.takes_steps:
        exchange = buffers["gradient"].size // 4  # an encoded state or answer, and the pieces that are being copied
        temporary = max(temporary, exchange, _muon_bytes(config))
    return Memories(CONTEXT + on_device(buffers) + logits_bytes(shape) + temporary, main)


def _muon_bytes(config: ValidatorConfig) -> int:
    """Return the temporary bytes of orthogonalising on a GPU; 0 under an optimizer that does not."""
    if config.optimizer.name not in MUONS:
        return 0
    matrices = [each for each in divide(config.model.shape.spec()) if each.role == "matrix"]
    sizes = [(math.prod(each.shape), len(each.members)) for each in matrices]
    return _MUON_COPIES * 4 * max((max(size, min(size * count, ORTHOGONALISED)) for size, count in sizes), default=0)


def miner_bytes(
    config: ValidatorConfig, windows: int, way: Algorithm | None = None, layout: MinerLayout | None = None
) -> int:
    """Estimate the bytes on a GPU of a miner of the resolved run `config`, with a micro-batch of `windows`.

    `way`: how it trains, if not as the run begins.
    `layout`: on a card; None: the device has all its buffers.
    """
    shape = config.model.shape
    way = way or algorithm_of(config)
    tokens = max(windows * (config.data.seq_len or shape.window), config.data.widest)
    if shape.lora:
        return CONTEXT + base_bytes(shape) + adapter_bytes(config, way) + pass_bytes(shape, tokens, recomputing=True)
    buffers = card_buffers(shape, way, layout, shows_states=True) if layout else miner_buffers(shape.schema(), way)
    head = buffers["gradient"].size  # bounds the temporary values of the output head
    activations = tokens * shape.spec().activation_bytes
    return CONTEXT + on_device(buffers) + head + logits_bytes(shape) + activations


def host_bytes(config: ValidatorConfig, miners: int = 1) -> int:
    """Return the least bytes on a GPU for the validator of a resolved run and its `miners`, beside its `CONTEXT`."""
    way = largest_way(config)
    each = adapter_bytes(config, way) if config.model.shape.lora else card_miner_needs(config, way).gpu
    return device_bytes(config, lean=True) + miners * each


def largest_way(config: ValidatorConfig) -> Algorithm:
    """Return the algorithm for which the host's miners need room. Another machine may make a run stream at any time."""
    has_others = config.validator.invite or len(config.axons.addresses) > len(config.axons.own)
    streams = may_stream(config) and (has_others or config.round.streaming == "on")
    return algorithm_of_strategy(STREAMING) if streams else algorithm_of(config)


def adapter_bytes(config: ValidatorConfig, way: Algorithm) -> int:
    """Estimate the bytes that a miner of adapters cannot share with a validator in its process."""
    shape = config.model.shape
    return on_device(miner_buffers(shape.schema(), way)) + logits_bytes(shape)
