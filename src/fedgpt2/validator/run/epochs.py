"""Decide whether a run has shuffled epochs, and fit its end and its batch to the size of one. Blocking."""

import math
from dataclasses import replace

from fedgpt2.config import ValidatorConfig, path_of
from fedgpt2.config.table import is_open
from fedgpt2.data.corpus import Corpus
from fedgpt2.data.sources import Progress
from fedgpt2.reporting.ledger.run_info import read_info
from fedgpt2.system.storage.files import disk_errors
from fedgpt2.validator.run.settings import has_checkpoint

__all__ = ["shuffles", "with_epochs", "with_steps"]

_FIRST_DEFAULTS = 5  # version of the defaults since which new runs have data scheme 4
_LEAST_STEPS = 8  # of an epoch; transformers' Trainer takes about as many for fifty examples


def shuffles(config: ValidatorConfig) -> bool:
    """Whether the run in `--run.dir` has data scheme 4, if it is new or has lost its manifest."""
    path = path_of("--run.dir", config.run.dir)
    with disk_errors(path):
        found = read_info(path) if has_checkpoint(path) else None
    return found is None or found.defaults >= _FIRST_DEFAULTS


def with_steps(config: ValidatorConfig, typed: ValidatorConfig, corpus: Corpus) -> ValidatorConfig:
    """Lower the default first batch of fine-tuning, if an epoch would have only a few steps. Raises CorpusError.

    `typed`: the same settings before they were resolved.
    """
    if not (config.model.init and corpus.manifest.shuffled and is_open(typed, "optimizer.first_batch")):
        return config
    most = max(corpus.manifest.seq_len, corpus.training_tokens() // _LEAST_STEPS)
    return replace(config, optimizer=replace(config.optimizer, first_batch=min(config.optimizer.first_batch, most)))


def with_epochs(config: ValidatorConfig, corpus: Corpus, progress: Progress | None = None) -> ValidatorConfig:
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
