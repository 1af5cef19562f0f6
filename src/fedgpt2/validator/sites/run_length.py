"""Fit the length, the batches and the validation set of a run to the sizes that its sites have declared."""

import math
from dataclasses import replace

from fedgpt2.config import ValidatorConfig
from fedgpt2.config.default_rows import is_open
from fedgpt2.data.dataset import DataSet
from fedgpt2.data.validation import WHOLE_SET
from fedgpt2.run.ledger.site_groups import Group
from fedgpt2.validator.plan.schedule import affordable_sequences
from fedgpt2.validator.settings_from_data import Answers, with_batches, with_epochs, with_length


def fit_to_group(config: ValidatorConfig, typed: ValidatorConfig, corpus: DataSet, group: Group) -> ValidatorConfig:
    """Return resolved settings with the length, batches and validation set that the pooled files would give them.

    `typed`: the same settings before they were resolved; only those that are still open there follow the data.
    """
    config = with_length(config, corpus.manifest)
    config = _with_epochs(config, corpus, group)
    config = with_batches(config, typed, corpus, lambda: _answers(group, corpus))
    return _with_validation(config, corpus, group) if is_open(typed, "run.eval_windows") else config


def _with_epochs(config: ValidatorConfig, corpus: DataSet, group: Group) -> ValidatorConfig:
    if not config.epochs:
        return config
    limit = 0 if config.tokens == group.length else config.tokens  # a resumed run keeps the tokens of its epochs too
    left = max(config.epochs - group.epochs, 1 / group.sequences)
    fitted = with_epochs(replace(config, epochs=left, tokens=0), corpus)
    tokens = int(min(group.tokens + fitted.tokens, limit or math.inf))
    optimizer = config.optimizer if group.after else fitted.optimizer  # a later group keeps the run's warm-up
    return replace(fitted, epochs=config.epochs, tokens=tokens, optimizer=optimizer)


def _answers(group: Group, corpus: DataSet) -> Answers | None:
    sizes = [site.size for site in group.sites]
    if not any(size.conversations for size in sizes):
        return None
    answers = sum(size.answers for size in sizes)
    return Answers(sum(size.targets for size in sizes) / answers, corpus.training_tokens() / answers)


def _with_validation(config: ValidatorConfig, corpus: DataSet, group: Group) -> ValidatorConfig:
    held_out = sum(site.held_out for site in group.sites)
    wanted = max(config.run.eval_windows, affordable_sequences(config, corpus.training_tokens()))
    count = held_out if held_out <= WHOLE_SET else min(wanted, held_out)
    return replace(config, run=replace(config.run, eval_windows=count or wanted))
