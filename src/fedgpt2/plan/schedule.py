"""What follows the progress of a run: the size of the batch, the learning rate, evaluations, and the end.

Progress is counted in tokens; a setting that is given in rounds counts rounds. All settings must be resolved
(`config.defaults.resolve`).
"""

import math
from dataclasses import dataclass

from msgspec import UNSET, UnsetType

from fedgpt2.config import ValidatorConfig
from fedgpt2.config.defaults import peak_rate
from fedgpt2.protocol.messages import LocalSteps

__all__ = [
    "Position",
    "decays",
    "evaluation_due",
    "is_over",
    "largest_round",
    "learning_rate",
    "local_steps",
    "round_tokens",
    "server_rate",
]

_LEAST_RATE = 1e-12  # a smaller learning rate counts as 0; miners get this one, as messages must state one above 0
_RAMP = 100  # the batch grows by this part of the tokens trained
_EVALUATE = 16  # full batches between two evaluations
_OFTEN = 4  # for `--run.patience`: evaluations while the tokens double, and fewest first batches between two


@dataclass(frozen=True)
class Position:
    """Where a round stands in its run. Only the tokens of admitted contributions count."""

    round: int  # counted from 1
    before: int = 0  # tokens of all earlier rounds
    tokens: int = 0  # of this round

    @property
    def after(self) -> int:
        """Tokens of all rounds up to this one."""
        return self.before + self.tokens


def is_over(config: ValidatorConfig, at: Position) -> bool:
    """Whether the run ends with this round, by `--rounds` or `--tokens`."""
    return 0 < config.rounds <= at.round or 0 < config.tokens <= at.after


def round_tokens(config: ValidatorConfig, before: int) -> int:
    """Return the most tokens that are useful in a round after `before` tokens.

    A young model gains more from further steps than from larger ones, so the batch begins small (McCandlish
    et al., "An Empirical Model of Large-Batch Training", 2018, https://arxiv.org/abs/1812.06162).
    """
    full = _full_round(config)
    first = config.optimizer.first_batch * max(1, config.optimizer.local_steps) or full // 2
    return min(full, first + before // _RAMP)


def largest_round(config: ValidatorConfig, before: int) -> int:
    """Return the most tokens to which slow links may raise a round: the full batch, unless a first one is set."""
    return round_tokens(config, before) if config.optimizer.first_batch else _full_round(config)


def evaluation_due(config: ValidatorConfig, at: Position) -> bool:
    """Whether the held-out loss is measured after this round.

    By tokens, that is every 16 full batches, and before the first 16 whenever the tokens have passed a power of four.
    A run that keeps its best weights measures more often at first, because a small text is soon learnt by heart.
    """
    if is_over(config, at):
        return True
    if config.run.eval_every:
        return at.round % config.run.eval_every == 0
    every = _EVALUATE * _full_round(config)
    if config.run.patience:
        every = min(every, max(_OFTEN * round_tokens(config, 0), (1 << at.after.bit_length()) // (2 * _OFTEN), 1))
    elif at.after < every:
        return (at.after.bit_length() + 1) // 2 > (at.before.bit_length() + 1) // 2
    return at.after // every > at.before // every


def decays(config: ValidatorConfig) -> bool:
    """Whether the learning rate falls after the warm-up."""
    return config.optimizer.min_lr_factor != 1 and bool(config.optimizer.horizon or config.rounds or config.tokens)


def learning_rate(config: ValidatorConfig, at: Position) -> float:
    """Return the learning rate of a round: that of the validator or, with local steps, that of the miners.

    It rises linearly to its peak, then falls along a cosine to `min_lr_factor` times the peak, and stays there
    (Loshchilov and Hutter, "SGDR", 2017, https://arxiv.org/abs/1608.03983, eq. 5 without restarts).
    """
    settings, peak = config.optimizer, peak_rate(config, at.tokens)
    warm = max(_share(at.round, settings.warmup), _share(at.after, settings.warmup_tokens))
    cosine = math.cos(math.pi * _decayed(config, at)) if decays(config) else 1.0
    factor = settings.min_lr_factor
    rate = peak * min(1.0, warm or 1.0) * (factor + 0.5 * (1 - factor) * (1 + cosine))
    return rate if rate >= _LEAST_RATE else 0.0


def server_rate(config: ValidatorConfig, at: Position) -> float:
    """Return the learning rate of the validator's optimizer. With local steps, it only applies the miners' change."""
    return 1.0 if config.optimizer.local_steps else learning_rate(config, at)


def local_steps(config: ValidatorConfig, at: Position) -> LocalSteps | UnsetType:
    """Return how miners train in a round; UNSET if they compute one gradient instead."""
    steps = config.optimizer.local_steps
    return LocalSteps(steps=steps, lr=max(learning_rate(config, at), _LEAST_RATE)) if steps else UNSET


def _decayed(config: ValidatorConfig, at: Position) -> float:
    """Return how much of the decay is done before a round, 0 to 1. It ends at `horizon`, or else with the run."""
    settings = config.optimizer
    last, end = settings.horizon or config.rounds, 0 if settings.horizon else config.tokens
    first = min(settings.warmup, last // 2) if settings.warmup_tokens else settings.warmup  # tokens may end it earlier
    by_rounds = _share(at.round - 1 - first, last - first)
    by_tokens = _share(at.before - settings.warmup_tokens, end - settings.warmup_tokens)
    return min(1.0, max(0.0, by_rounds, by_tokens))


def _share(part: int, whole: int) -> float:
    return part / whole if whole > 0 else 0.0


def _full_round(config: ValidatorConfig) -> int:
    return config.optimizer.batch * max(1, config.optimizer.local_steps)
