"""The data of all sites as a validator has it: how it is to be read, and how large it is."""

import math
from dataclasses import replace

from fedgpt2.config import ValidatorConfig
from fedgpt2.config.conditions import is_protected
from fedgpt2.config.table import is_open
from fedgpt2.data.dataset import NO_PAGES, DataSet
from fedgpt2.data.manifest import PROTECTED_SITES, SITES, Manifest
from fedgpt2.data.page_source import mark
from fedgpt2.data.reading import SPLIT_BY_QUESTION
from fedgpt2.data.validation import WHOLE_SET
from fedgpt2.model.chat.template import ChatTemplate
from fedgpt2.model.tokenizer.base import Tokenizer
from fedgpt2.model.tokenizer.gpt2 import GPT2Tokenizer
from fedgpt2.reporting.ledger.site_groups import Group
from fedgpt2.settings import Auto, plain
from fedgpt2.validator.plan.schedule import affordable_sequences
from fedgpt2.validator.run.length import Answers, longest_sequence, with_batches, with_epochs, with_length

__all__ = ["first_length", "fit_to_group", "manifest_for", "stored_manifest"]


def manifest_for(
    config: ValidatorConfig, tokenizer: Tokenizer, template: ChatTemplate, seq_len: int, begun: Manifest | None = None
) -> Manifest:
    """Return the manifest by which every site reads its files. Nothing in it depends on a file.

    `begun`: that of a resumed run, which keeps its split.
    """
    marks = () if is_protected(config) else (mark(SPLIT_BY_QUESTION),)
    return Manifest(
        source=NO_PAGES.name,
        files=begun.files if begun else marks,
        tokenizer=tokenizer.name,
        seq_len=seq_len,
        seed=config.run.seed,
        max_slots=config.data.max_slots,
        max_pages=1,
        span=1,
        page_documents=0,
        pools=NO_PAGES.pools,
        scheme=PROTECTED_SITES if is_protected(config) else SITES,
        added_tokens=tokenizer.added if isinstance(tokenizer, GPT2Tokenizer) else (),
        template=template,
        buffers=1,
        begin=tokenizer.begin,
        loss=plain(config.data.loss),
    )


def first_length(config: ValidatorConfig, begun: Manifest | None) -> int:
    """Return the sequence length with which a start begins. Blocking. Raises DeviceError.

    No row may decide that of a protected run, so it is the longest that the host's device holds.
    """
    if begun:
        return begun.seq_len
    if is_protected(config) and (isinstance(config.data.seq_len, Auto) or not config.data.seq_len):
        return longest_sequence(config)
    return int(config.data.seq_len or config.model.shape.window)


def stored_manifest(sent: Manifest, group: Group | None) -> Manifest:
    """Return the manifest for the run's directory. Its template tells exports that the model has learnt to chat."""
    has_conversations = group and any(site.size.conversations for site in group.sites)
    return sent if has_conversations else replace(sent, template=None)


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
    held_out = sum(site.size.held_out for site in group.sites)
    wanted = max(config.run.eval_windows, affordable_sequences(config, corpus.training_tokens()))
    count = held_out if held_out <= WHOLE_SET else min(wanted, held_out)
    return replace(config, run=replace(config.run, eval_windows=count or wanted))
