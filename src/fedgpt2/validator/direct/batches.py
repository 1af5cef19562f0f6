"""The batch size of each step of a direct round, and the step with which the round must end.

Both follow from the steps before it. So the weights do not depend on how the steps are
divided into rounds, which varies with the speed of the machine.
"""

from fedgpt2.config import ValidatorConfig
from fedgpt2.validator.plan.planner import FIRST_WINDOWS
from fedgpt2.validator.plan.schedule import Position, evaluation_due, round_tokens

__all__ = ["ends_round", "step_windows"]


def step_windows(config: ValidatorConfig, seq_len: int, step: int, before: int) -> int:
    """Return the number of sequences in `step`, counted from 1, after `before` tokens."""
    left = -((before - config.tokens) // seq_len)
    if config.data.windows:
        return min(config.data.windows, left) if config.epochs else config.data.windows
    windows = max(1, round_tokens(config, before) // seq_len)
    if step <= windows.bit_length():  # it doubles as a new miner's orders do, so a slow device shows a first step soon
        windows = min(windows, FIRST_WINDOWS << (step - 1))
    if config.tokens:
        windows = min(windows, left)
    return windows


def ends_round(config: ValidatorConfig, step: Position, first_pass: int) -> bool:
    """Whether a round must end with this step, however little time it has taken.

    A setting that counts rounds was chosen for rounds of one step, so rounds stay that short while it has an effect.
    For `first_pass`, see `evaluation_due`.
    """
    counts_rounds = config.rounds or config.optimizer.horizon or config.run.eval_every or config.checkpoint.every
    is_warming_up = step.round <= config.optimizer.warmup
    return bool(counts_rounds or config.data.windows or is_warming_up or evaluation_due(config, step, first_pass))
