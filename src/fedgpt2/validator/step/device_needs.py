"""What a validator needs of its GPU, in full and when it is lean, and for direct rounds.

A lean validator keeps the optimizer's state on the host, and computes the gradients of its audits on the CPU. That is
slower, but about halves its need, and all miners are audited and paid as before. Audits of adapters stay on the GPU,
where the base is.
"""

import math
from dataclasses import dataclass

from fedgpt2.config import ValidatorConfig
from fedgpt2.config.conditions import may_stream
from fedgpt2.model.lora.memory import base_bytes, pass_bytes
from fedgpt2.training import codec
from fedgpt2.training.algorithms import way_of
from fedgpt2.training.optim.server import divide, state_bytes
from fedgpt2.validator.audit.meters import meter_of
from fedgpt2.validator.plan.schedule import decays
from fedgpt2.validator.step.device_memory import logits_bytes, working_bytes

__all__ = ["DirectLayout", "device_bytes", "direct_layout", "fitting_bytes", "is_lean"]

_HEAD_COPIES = 2  # temporary values of a gradient, in multiples of the output head
_GROUP_COPIES = 7  # the same of a step that is not AdamW's, in multiples of the largest group of equal tensors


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
    state = state_bytes(config.optimizer, spec)
    is_rounded = codec.get(config.codec.state, "state").relative_error > 0
    lasting = (2 + is_rounded) * body + logits_bytes(shape) + base_bytes(shape)

    head = _HEAD_COPIES * 4 * shape.vocab_size * shape.n_embd
    seq_len = config.data.seq_len or shape.window
    activations = seq_len * spec.activation_bytes
    group = max(4 * len(each.members) * math.prod(each.shape) for each in divide(spec))
    step = 0 if config.optimizer.name == "adamw" else _GROUP_COPIES * group
    storing = head + activations + body // 2  # autocast keeps the weights in 16 bits for the backward pass
    recomputing = head + 2 * activations // shape.n_layer
    if shape.lora:  # an average of adapters is too small to be worth giving up for the activations
        recomputing = pass_bytes(shape, seq_len, recomputing=True)
        storing = recomputing

    average = 0 if decays(config) else body
    layouts = (
        DirectLayout(bool(average), has_state=True, size=lasting + average + state + max(step, storing)),
        DirectLayout(has_average=False, has_state=True, size=lasting + state + max(step, recomputing)),
        DirectLayout(has_average=False, has_state=False, size=lasting + max(step + 2 * group, recomputing)),
    )
    return next((layout for layout in layouts if layout.size <= free), layouts[-1])


def device_bytes(config: ValidatorConfig, *, lean: bool = False) -> int:
    """Return the bytes that a run needs on a GPU, without contributions, which can stay on the host."""
    shape, meter = config.model.shape, meter_of(config.ranking.rule)
    optimizer = state_bytes(way_of(config).server_optimizer(config), shape.spec())
    rounded = config.codec.sends_updates or codec.get(config.codec.state, "state").relative_error > 0
    # always the weights, the aggregate, the direction of the step, and one buffer for scoring and loss gate
    vectors = 4 + meter.device_vectors(optimizer > 0) + rounded + (not decays(config))
    vectors += config.codec.planned and may_stream(config)  # the outer optimizer's momentum
    if lean and not shape.lora:
        vectors -= meter.needs_weights + meter.audit_vectors
    state = 0 if lean else 2 * optimizer  # before and after a step
    lasting = base_bytes(shape) + vectors * codec.decoded_bytes(shape.schema()) + state
    return lasting + working_bytes(shape, config.data.seq_len)


def is_lean(config: ValidatorConfig, free: int) -> bool:
    """Whether a run is lean on a GPU of which it can have `free` bytes."""
    return device_bytes(config) > free


def fitting_bytes(config: ValidatorConfig, free: int) -> int:
    """Return the `device_bytes` of a run that can have `free` bytes; more than these if it does not fit."""
    return device_bytes(config, lean=is_lean(config, free))
