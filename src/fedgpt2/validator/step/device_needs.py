"""What a validator needs of its GPU, in full and when it is lean.

A lean validator keeps the optimizer's state on the host, and computes the gradients of its audits on the CPU. That is
slower, but about halves its need, and all miners are audited and paid as before.
"""

from fedgpt2 import codec
from fedgpt2.config import ValidatorConfig
from fedgpt2.config.conditions import may_stream
from fedgpt2.optim.server import state_bytes
from fedgpt2.plan.schedule import decays
from fedgpt2.validator.step.device_memory import working_bytes
from fedgpt2.validator.step.meters import meter_of
from fedgpt2.ways import way_of

__all__ = ["device_bytes", "fitting_bytes", "is_lean"]


def device_bytes(config: ValidatorConfig, *, lean: bool = False) -> int:
    """Return the bytes that a run needs on a GPU, without contributions, which can stay on the host."""
    shape, meter = config.model.shape, meter_of(config.ranking.rule)
    optimizer = state_bytes(way_of(config).server_optimizer(config), shape.spec())
    rounded = config.codec.sends_updates or codec.get(config.codec.state, "state").relative_error > 0
    # always the weights, the aggregate, the direction of the step, and one buffer for scoring and loss gate
    vectors = 4 + meter.device_vectors(optimizer > 0) + rounded + (not decays(config))
    vectors += config.codec.planned and may_stream(config)  # the outer optimizer's momentum
    if lean:
        vectors -= meter.needs_weights + meter.audit_vectors
    state = 0 if lean else 2 * optimizer  # before and after a step
    return vectors * codec.decoded_bytes(shape.schema()) + state + working_bytes(shape)


def is_lean(config: ValidatorConfig, free: int) -> bool:
    """Whether a run is lean on a GPU of which it can have `free` bytes."""
    return device_bytes(config) > free


def fitting_bytes(config: ValidatorConfig, free: int) -> int:
    """Return the `device_bytes` of a run that can have `free` bytes; more than these if it does not fit."""
    return device_bytes(config, lean=is_lean(config, free))
