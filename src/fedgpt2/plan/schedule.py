"""The learning rate of a round."""

import math

from msgspec import UNSET, UnsetType

from fedgpt2.config import ValidatorConfig
from fedgpt2.protocol.messages import LocalSteps

__all__ = ["decays", "local_steps", "server_rate"]

_LEAST_RATE = 1e-12  # of miners: messages must state a learning rate above 0
_TRAINED = 1e-5  # default learning rate of a model that is already trained


def decays(config: ValidatorConfig) -> bool:
    """Whether the learning rate falls after the warm-up."""
    return config.optimizer.min_lr_factor != 1 and bool(config.optimizer.horizon or config.rounds)


def server_rate(config: ValidatorConfig, number: int) -> float:
    """Return the learning rate of the validator's optimizer in round `number`."""
    return 1.0 if config.optimizer.local_steps else _rate(config, number)


def local_steps(config: ValidatorConfig, number: int) -> LocalSteps | UnsetType:
    """Return how miners train in round `number`; UNSET if they compute one gradient instead."""
    steps = config.optimizer.local_steps
    return LocalSteps(steps=steps, lr=max(_rate(config, number), _LEAST_RATE)) if steps else UNSET


def _rate(config: ValidatorConfig, number: int) -> float:
    settings, horizon = config.optimizer, config.optimizer.horizon or config.rounds
    peak = settings.lr or (_TRAINED if config.model.init else 2 / config.model.shape.n_embd)
    if number <= settings.warmup:
        return peak * number / settings.warmup
    if not decays(config) or horizon <= settings.warmup:
        return peak
    progress = min(1.0, (number - 1 - settings.warmup) / (horizon - settings.warmup))
    factor = settings.min_lr_factor
    return peak * (factor + 0.5 * (1 - factor) * (1 + math.cos(math.pi * progress)))
