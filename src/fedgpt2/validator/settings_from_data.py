"""Fit a run's settings to its data set: the length of a sequence, the batch sizes, and the tokens of its epochs.

A default written `auto(value)` has its real value only after `config` has resolved the settings; these also need the
data. A sequence is at most as long as the device allows. The end and the batch fit the size of an epoch.
"""

import math
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from fedgpt2.config import Optimizer, ValidatorConfig
from fedgpt2.config.default_rows import is_open
from fedgpt2.data.dataset import DataSet
from fedgpt2.data.manifest import Manifest
from fedgpt2.data.preparation.spool import Progress
from fedgpt2.model.max_seq_len import longest_on

_LEAST_STEPS = 8  # of an epoch; transformers' Trainer takes about as many for fifty examples
_SHORT_ANSWER = 16  # short answers have fewer tokens on average, with their end token
_SHORT_ANSWER_STEPS = 32  # of an epoch
_MIN_ANSWERS = 8  # of a step; the default batch of transformers' Trainer


def longest_sequence(config: ValidatorConfig) -> int:
    """Return the most tokens that long conversations may give a sequence on `config.device`. Raises DeviceError."""
    return longest_on(config.model.shape, config.device)


def with_length(config: ValidatorConfig, manifest: Manifest) -> ValidatorConfig:
    """Return resolved settings with the lengths of the run's sequences, from which batches and memory are computed."""
    is_default = not (config.data.seq_len or manifest.longest) and manifest.seq_len == config.model.shape.window
    seq_len = config.data.seq_len if is_default else manifest.seq_len
    return replace(config, data=replace(config.data, seq_len=seq_len, longest=manifest.longest))


class Answers(NamedTuple):
    """The mean tokens that a data set has for each of its answers."""

    targets: float  # of the answer itself
    tokens: float  # with its question and its share of the padding


def with_steps(config: ValidatorConfig, typed: ValidatorConfig, corpus: DataSet) -> ValidatorConfig:
    """Lower the default batches of fine-tuning, if an epoch would have only a few steps. Raises CorpusError.

    The first batch is at most an eighth of an epoch. With short answers, no batch exceeds `_short_answer_batch`.
    `typed`: the same settings before they were resolved.
    """
    return with_batches(config, typed, corpus, partial(_sampled_answers, corpus))


def with_batches(
    config: ValidatorConfig, typed: ValidatorConfig, corpus: DataSet, answers: Callable[[], Answers | None]
) -> ValidatorConfig:
    """Do as `with_steps`. `answers` describes those of the data set if that matters; None stands for plain text."""
    optimizer = config.optimizer
    follows_data = config.model.init and optimizer.first_batch and is_open(typed, "optimizer.first_batch")
    if not follows_data:
        return config
    eighth = max(corpus.manifest.seq_len, corpus.training_tokens() // _LEAST_STEPS)
    optimizer = replace(optimizer, first_batch=min(optimizer.first_batch, eighth))

    if is_open(typed, "optimizer.critical_batch"):
        usual = optimizer.critical_batch or optimizer.batch
        limit = _short_answer_batch(corpus, answers, usual)
        if limit < usual:
            optimizer = replace(optimizer, first_batch=min(optimizer.first_batch, limit), critical_batch=limit)
    return replace(config, optimizer=optimizer)


def _short_answer_batch(corpus: DataSet, answers: Callable[[], Answers | None], usual: int) -> int:
    """Return the tokens of a step with which an epoch of short answers has about 32 steps of at least 8 answers.

    Labels, names and numbers must come out exactly, which takes many steps however few rows there are. Plain text has
    gained nothing from smaller batches (studies/optimizers.md), so it keeps the `usual` limit. So do long answers,
    and a data set that has 32 steps with that limit.
    """
    seq_len = corpus.manifest.seq_len
    epoch = corpus.training_tokens()
    mean = answers() if epoch < _SHORT_ANSWER_STEPS * usual else None
    if mean is None or mean.targets >= _SHORT_ANSWER:
        return usual
    tokens = max(epoch / _SHORT_ANSWER_STEPS, _MIN_ANSWERS * mean.tokens)
    return math.ceil(tokens / seq_len) * seq_len


def _sampled_answers(corpus: DataSet) -> Answers | None:
    if not corpus.manifest.packed:
        return None
    sample = corpus.sample()
    return Answers(sample.n_targets / sample.n_answers, sample.n_tokens / sample.n_answers)


def steps_notice(usual: Optimizer, fitted: Optimizer) -> str | None:
    """Say how `with_steps` has lowered the `usual` batches; None if it has not."""
    names = [name for name in ("first_batch", "critical_batch") if getattr(fitted, name) != getattr(usual, name)]
    if not names:
        return None
    flags = " ".join(f"--optimizer.{name} {getattr(fitted, name)}" for name in names)
    return f"the size of the data set sets {flags} (an epoch would otherwise have too few steps)"


def with_epochs(config: ValidatorConfig, corpus: DataSet, progress: Progress | None = None) -> ValidatorConfig:
    """Return `config` with the `tokens` of its epochs, unless it ends sooner. Raises CorpusError."""
    if not config.epochs:
        return config
    seq_len = corpus.manifest.seq_len
    sequences = corpus.count_epoch(progress) or corpus.training_tokens() // seq_len
    tokens = max(1, math.ceil(config.epochs * sequences)) * seq_len
    tokens = min(tokens, config.tokens or tokens)
    # on a small data set the warm-up could outlast the run, and the learning rate would never decay
    optimizer = replace(config.optimizer, warmup_tokens=min(config.optimizer.warmup_tokens, max(1, tokens // 2)))
    return replace(config, tokens=tokens, optimizer=optimizer)
