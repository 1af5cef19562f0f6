"""Which batch size and learning rate are due, and is an evaluation or the end?

Progress is counted in tokens; a setting that is given in rounds counts rounds. All settings must be resolved
(`config.defaults.resolve`).
"""

import math
from dataclasses import dataclass, replace

from msgspec import UnsetType

from fedgpt2.config import ValidatorConfig
from fedgpt2.config.defaults import peak_rate
from fedgpt2.protocol.round_record import Lengthening, PlanRecord
from fedgpt2.protocol.streaming import FRAGMENTS
from fedgpt2.training.algorithms import algorithm_of
from fedgpt2.training.algorithms.interface import Instructions
from fedgpt2.training.optim.streaming_hyperparameters import DECAYS, level_decay

FIRST_WINDOWS = 8  # of a miner whose speed is not known

_MIN_RATE = 1e-12  # a smaller learning rate counts as 0
_MAX_WARMUP = 0.25  # share of a run to which streaming may lengthen the warm-up
_RAMP = 100  # the batch grows by this part of the tokens trained
# After 20M tokens, the critical batch size grows as (tokens / 20M) ** 0.47.
_YOUNG = 20e6
_CRITICAL = 0.47
_EVALUATE = 16  # most full batches between two evaluations, unless they are too costly
_VALIDATION_SHARE = 0.05  # of the work of training
_MAX_VALIDATION = 256  # sequences; more would delay the first step and a stop, and hardly change a decision
_OPEN_RUN = 4096  # sequences that a run without an end is assumed to have at most
_MIN_EVALUATIONS = 12  # for which a short run should have time
_OFTEN = 4  # for `--run.patience`: evaluations while the tokens double, and fewest first batches between two
_NOISE_SCALE = 4.0  # in scheduled batches
_LEAST_CHANGE = 0.03  # of a run's rest, for which its end is moved
_LAST_ROUNDS = 3  # in which it is not


@dataclass(frozen=True)
class Position:
    """Where a round stands in its run. Only the tokens of admitted contributions count."""

    round: int  # counted from 1
    before: int = 0  # tokens of all earlier rounds
    tokens: int = 0  # of this round

    @property
    def after(self) -> int:
        """The tokens of all rounds so far, this one included."""
        return self.before + self.tokens


def lengthened(config: ValidatorConfig, by: Lengthening | UnsetType) -> ValidatorConfig:
    """Return the settings with the tokens at which the run really ends."""
    return replace(config, tokens=config.tokens + by.tokens) if by and by.tokens and config.tokens else config


def revised(lengthening: Lengthening, factor: float, left: int, round_tokens: int, seq_len: int) -> Lengthening:
    """Return the lengthening of a run whose rest now needs `factor` times the tokens of one machine.

    `left`: the tokens until its present end. `round_tokens`: those of a round; the last few are already announced.

    >>> revised(Lengthening(), 1.5, left=10_000, round_tokens=100, seq_len=10)
    Lengthening(tokens=5000, factor=1.5)
    """
    ratio = factor / lengthening.factor
    if abs(ratio - 1) < _LEAST_CHANGE or min(ratio, 1.0) * left < _LAST_ROUNDS * round_tokens:
        return lengthening
    change = round(left * (ratio - 1) / seq_len) * seq_len
    return Lengthening(tokens=max(0, lengthening.tokens + change), factor=factor)


def is_over(config: ValidatorConfig, at: Position) -> bool:
    """Whether the run ends with this round, by `--rounds` or `--tokens`."""
    return 0 < config.rounds <= at.round or 0 < config.tokens <= at.after


def stops_early(config: ValidatorConfig) -> bool:
    """Whether the run ends when its validation loss has stopped falling."""
    has_length = config.rounds or config.tokens or config.epochs
    return bool(config.run.patience) and not (has_length and config.run.full_length)


def round_tokens(config: ValidatorConfig, before: int) -> int:
    """Return the scheduled batch size of a round, in tokens of all miners, after `before` tokens of training.

    A young model gains more from further steps than from larger ones, so the batch begins small (McCandlish et al., "An
    Empirical Model of Large-Batch Training", 2018, https://arxiv.org/abs/1812.06162). The critical batch follows the
    tokens trained, and hardly the model (Zhang et al., 2024, https://arxiv.org/abs/2410.21676).
    """
    full = config.optimizer.batch
    first = config.optimizer.first_batch or full // 2
    critical = config.optimizer.critical_batch * (max(before, _YOUNG) / _YOUNG) ** _CRITICAL
    return min(full, first + before // _RAMP, int(critical) or full)


def max_order_windows(config: ValidatorConfig) -> int:
    """Return the number of windows in the largest possible order."""
    seq_len = config.data.seq_len or config.model.shape.window
    return config.data.windows or max(1, config.optimizer.batch // seq_len)


def evaluation_due(config: ValidatorConfig, at: Position, first_pass: int = 0, machines: int = 1) -> bool:
    """Whether the validation loss is measured after the round `at`. The kind of the round does not matter.

    That is after the last round, and every `--run.eval_every` rounds. Without that setting, evaluations come at least
    every 16 full batches. With `--run.patience`, there are four while the tokens double, and a first one after a
    quarter of one machine's interval. Without it, the loss decides nothing, and there is one as the tokens quadruple.
    `first_pass`: the tokens of an epoch, or 0. With it, evaluations are spaced to cost at most a twentieth of the work,
    but are at most an epoch apart, because a small data set is soon learnt by heart.
    `machines`: how many train. Only one of them evaluates, so in the first epoch the twentieth is of its work.
    """
    if is_over(config, at):
        return True
    if config.run.eval_every:
        return at.round % config.run.eval_every == 0
    affordable = round(config.run.eval_windows * _tokens_per_validation(config))
    min_interval = min(first_pass, affordable * machines if at.after < first_pass else affordable)
    every = _EVALUATE * config.optimizer.batch
    if config.run.patience:
        last_doubling = (1 << at.after.bit_length()) // 2  # the largest power of two that the tokens have reached
        by_growth = max(last_doubling // _OFTEN, _OFTEN * round_tokens(config, 0), 1)
        every = min(every, by_growth)
        if at.before < max(every, min(first_pass, affordable)) // _OFTEN <= at.after:
            return True
    elif at.after < every:  # half of the bit length is the number of digits in base four
        return (at.after.bit_length() + 1) // 2 > (at.before.bit_length() + 1) // 2 and at.after >= min_interval
    every = max(every, min_interval)
    return at.after // every > at.before // every


def affordable_sequences(config: ValidatorConfig, epoch: int) -> int:
    """Return the number of validation sequences whose evaluations cost about a twentieth of the run's training.

    It is at most 256, and may be 0 for a short run.
    `epoch`: the tokens of one pass over the data.
    """
    seq_len = config.data.seq_len or config.model.shape.window
    first_round = config.data.windows * seq_len or round_tokens(config, 0)
    length = config.tokens or config.rounds * first_round or min(epoch, _OPEN_RUN * seq_len)
    interval = config.run.eval_every * first_round or _EVALUATE * config.optimizer.batch
    interval = min(interval, length // _MIN_EVALUATIONS)
    return min(_MAX_VALIDATION, int(interval / _tokens_per_validation(config)))


def evaluation_tokens(config: ValidatorConfig, sequences: int) -> float:
    """Return the number of training tokens that cost as much as an evaluation on so many `sequences`."""
    seq_len = config.data.seq_len or config.model.shape.window
    forward = 1 / 2 if config.model.shape.lora else 1 / 3  # of a gradient; frozen matrices need none of their own
    passes = 2 if keeps_average(config) else 1
    return sequences * seq_len * forward * passes


def _tokens_per_validation(config: ValidatorConfig) -> float:
    """Return the number of training tokens that cost twenty times as much as evaluating one sequence."""
    return evaluation_tokens(config, 1) / _VALIDATION_SHARE


def decays(config: ValidatorConfig) -> bool:
    """Whether the learning rate falls after the warm-up."""
    return config.optimizer.min_lr_factor != 1 and bool(config.optimizer.horizon or config.rounds or config.tokens)


def keeps_average(config: ValidatorConfig) -> bool:
    """Whether the run averages its weights, in place of a decay. Sites can evaluate only the weights that they hold."""
    return not (decays(config) or config.data.sites)


def learning_rate(config: ValidatorConfig, at: Position) -> float:
    """Return the learning rate of a round. The algorithm decides who uses it, validator or miners.

    It rises linearly, and then decays to `min_lr_factor` times the peak, where it stays. With `--optimizer.decay level`
    it does so as in streaming rounds. Otherwise it follows a cosine (Loshchilov and Hutter, "SGDR", 2017,
    https://arxiv.org/abs/1608.03983, eq. 5 without restarts).
    """
    done = _decayed(config, at)
    height = DECAYS.get(config.optimizer.decay, "--optimizer.decay")(done, config.optimizer.name)
    return _rate(config, at, _warmed(config, at), height)


def streaming_rate(config: ValidatorConfig, at: Position, steps: int, miners: float = math.inf) -> float:
    """Return the learning rate of the miners' inner optimizer in a streaming round with `steps` local steps each.

    It may warm up for longer than `learning_rate`, and decays as `level_decay` says.
    `miners`: the number of equal ones that the group amounts to; below two, the longer warm-up shrinks to none.
    """
    step = replace(at, tokens=at.tokens // steps)
    warm = _warmed(config, step)
    # Until they have met a few times, the miners' copies of a young model would each learn other features.
    max_warmup = _MAX_WARMUP * (config.tokens or config.rounds * at.tokens or math.inf)
    warmup = min(config.optimizer.warmup_exchanges * FRAGMENTS * at.tokens, max_warmup) * min(1.0, miners - 1)
    if warmup:
        warm = min(warm, step.after / warmup)
    height = level_decay(_decayed(config, step), config.optimizer.name)
    return _rate(config, step, warm, height)


def exchanges_left(config: ValidatorConfig, at: Position) -> float:
    """Return how often streaming will still exchange the whole model after the round `at`; infinite without an end.

    It assumes that later rounds have as many tokens as this one.
    """
    by_rounds = config.rounds - at.round if config.rounds else math.inf
    by_tokens = (config.tokens - at.after) / at.tokens if config.tokens else math.inf
    return max(0.0, min(by_rounds, by_tokens)) / FRAGMENTS


def server_rate(config: ValidatorConfig, at: Position, plan: PlanRecord | None = None) -> float:
    """Return the learning rate of the validator's optimizer in the round with this `plan`."""
    config = lengthened(config, plan.lengthening) if plan else config
    return algorithm_of(config, plan).server_rate(learning_rate(config, at))


def instructions(config: ValidatorConfig, at: Position, plan: PlanRecord) -> Instructions:
    """Return the algorithm's part of a round's orders: its name, and any local steps with their learning rate."""
    config = lengthened(config, plan.lengthening)
    algorithm = algorithm_of(config, plan)
    if stream := plan.streaming:
        return algorithm.instructions(config, plan, stream.lr or streaming_rate(config, at, stream.steps))
    return algorithm.instructions(config, plan, learning_rate(config, at))


def _rate(config: ValidatorConfig, at: Position, warm: float, height: float) -> float:
    """Return the learning rate of the round `at`: the peak rate, scaled by the warm-up and by the decay.

    `warm`: the share of the warm-up that is done, 0 to 1.
    `height`: the place between the rate's floor (0) and its peak (1), if the rate decays.
    """
    floor = config.optimizer.min_lr_factor
    share = floor + (1 - floor) * (height if decays(config) else 1.0)
    rate = peak_rate(config, at.tokens) * warm * share
    return rate if rate >= _MIN_RATE else 0.0


def _warmed(config: ValidatorConfig, at: Position) -> float:
    """Return how much of the warm-up is done with a round, up to 1."""
    settings = config.optimizer
    done = max(_share(at.round, settings.warmup), _share(at.after, settings.warmup_tokens))
    return min(1.0, done or 1.0)


def _decayed(config: ValidatorConfig, at: Position) -> float:
    """Return how much of the decay is done before a round, 0 to 1. It ends at `horizon`, or else with the run."""
    settings = config.optimizer
    last = settings.horizon or config.rounds
    end = 0 if settings.horizon else config.tokens
    first = min(settings.warmup, last // 2) if settings.warmup_tokens else settings.warmup  # tokens may end it earlier
    by_rounds = _share(at.round - 1 - first, last - first)
    by_tokens = _share(at.before - settings.warmup_tokens, end - settings.warmup_tokens)
    return min(1.0, max(0.0, by_rounds, by_tokens))


def _share(part: int, whole: int) -> float:
    return part / whole if whole > 0 else 0.0


def token_factor(multiple: float) -> float:
    """Return the tokens needed for a loss with this `multiple` of the scheduled batch, relative to the schedule's.

    They are proportional to 1 + batch / noise scale (McCandlish et al., "An Empirical Model of Large-Batch Training",
    2018, https://arxiv.org/abs/1812.06162). On the scale model, twice and four times the default batch needed 1.19 and
    1.62 times the tokens, where this law gives 1.2 and 1.6 (studies/results/batch.jsonl: one seed, untuned rates, about
    3 % of noise). That it also holds for larger models, relative to their scheduled batch, is an assumption.
    """
    return (_NOISE_SCALE + multiple) / (_NOISE_SCALE + 1)


def step_windows(config: ValidatorConfig, seq_len: int, step: int, before: int) -> int:
    """Return the number of sequences in `step` of one machine, counted from 1, after `before` tokens."""
    left = -((before - config.tokens) // seq_len)
    if config.data.windows:
        return min(config.data.windows, left) if config.epochs else config.data.windows
    windows = max(1, round_tokens(config, before) // seq_len)
    if step <= windows.bit_length():  # it doubles as a new miner's orders do, so a slow device shows a first step soon
        windows = min(windows, FIRST_WINDOWS << (step - 1))
    if config.tokens:
        windows = min(windows, left)
    return windows
