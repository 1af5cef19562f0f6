"""Fit the settings of a run with sites before any of them has spoken, for `plan` and `doctor`. Blocking.

The functions take resolved settings, and raise UsageError, CorpusError or RunDirectoryError.
"""

import math
from collections.abc import Collection
from contextlib import closing
from dataclasses import replace

from msgspec import structs

from fedgpt2.config import DataSource, ValidatorConfig
from fedgpt2.data.dataset import DataSet, RemoteData
from fedgpt2.data.manifest import Manifest
from fedgpt2.data.packing.examples import Example
from fedgpt2.data.sites.own_data import needed_lengths, open_own, size_of
from fedgpt2.data.sites.own_records import read_records
from fedgpt2.data.sites.record_rows import usable_examples
from fedgpt2.run.directory import begun_manifest, check_same_run
from fedgpt2.run.ledger.site_groups import Group, Site
from fedgpt2.setting_fields import part_of
from fedgpt2.training.privacy.hyperparameters import recipe_for
from fedgpt2.types import Hotkey
from fedgpt2.validator.settings_check import check_sequence
from fedgpt2.validator.sites.manifest import first_data
from fedgpt2.validator.sites.run_length import fit_to_group
from fedgpt2.validator.sites.settings_check import check_kind


def first_corpus(config: ValidatorConfig) -> RemoteData:
    """Return the corpus with which a start begins, after checking that `--run.dir` holds no other run."""
    check_kind(config)
    data = first_data(config)
    check_sequence(config, data.manifest)
    if begun := begun_manifest(config):
        check_same_run(config, replace(data.manifest, template=begun.template), started=True)
    return data


def open_as_host(config: ValidatorConfig, corpus: RemoteData, *, is_length_typed: bool) -> tuple[Manifest, DataSet]:
    """Open `--data.source` as a site. Unless the run has a sequence length, the returned manifest has that of its rows.

    `corpus`: the result of `first_corpus`.
    """
    own = part_of(config.data, DataSource)
    manifest = corpus.manifest
    if not (is_length_typed or begun_manifest(config)):
        seq_len, longest = needed_lengths(own, manifest, corpus.tokenizer, config.model.shape.block_size)
        manifest = replace(manifest, seq_len=seq_len, longest=longest)
    return manifest, open_own(own, manifest, corpus.tokenizer)


def own_examples(config: ValidatorConfig, corpus: RemoteData) -> tuple[int, list[Example]]:
    """Return the number of the units of `--data.source` on which a protected site trains, and their rows.

    `corpus`: the result of `first_corpus`.
    """
    units = read_records(part_of(config.data, DataSource)).sealed().side(held_out=False)
    contents = [record.content for unit in units for record in unit.records]
    run = corpus.manifest
    vocab_size = config.model.shape.vocab_size
    return len(units), usable_examples(contents, run, corpus.tokenizer, seq_len=run.seq_len, vocab_size=vocab_size)


def _with_protected_rows(
    config: ValidatorConfig, units: int, own: Collection[Example], hosts_share: float
) -> ValidatorConfig:
    """Return the settings with the rounds of a protected run, and with the tokens that these have.

    `units`, `own`: the number of the host's units, and their rows.
    """
    rows = round(units / hosts_share)
    epochs, hostile = math.ceil(config.epochs), config.terms.most_hostile
    recipe = recipe_for(max(1, rows), config.data.sites, config.privacy.limit, epochs, hostile)
    tokens = max(1, round(recipe.epochs * sum(map(len, own)) / hosts_share))
    longest = max(map(len, own), default=2) - 1
    return replace(config, rounds=recipe.steps, tokens=tokens, data=replace(config.data, seq_len=longest))


def with_pooled_data(config: ValidatorConfig, typed: ValidatorConfig, hosts_share: float) -> ValidatorConfig:
    """Return the settings of a run whose other sites have rows like the host's; without a length, it has one epoch.

    `typed`: the same settings before they were resolved. `hosts_share`: of all data, from 0 to 1.
    """
    corpus = first_corpus(config)
    if corpus.manifest.is_protected:
        return _with_protected_rows(config, *own_examples(config, corpus), hosts_share)
    manifest, data = open_as_host(config, corpus, is_length_typed=bool(typed.data.seq_len))
    with closing(data):
        own = size_of(data, key=bytes(32))
    sequences = round(own.sequences / hosts_share)
    counts = {name: getattr(own, name) * sequences // own.sequences for name in ("sequences", "targets", "answers")}
    size = structs.replace(own, **counts, held_out=0)
    pooled = RemoteData(manifest, corpus.tokenizer, sequences)
    config = fit_to_group(config, typed, pooled, Group(sites=(Site(hotkey=Hotkey("all"), size=size, joined=0),)))
    return replace(config, tokens=config.tokens or pooled.training_tokens())
