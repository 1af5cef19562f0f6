"""The start of a run, in the stages that leaders, followers, simulations and the doctor share.

    resolved        the typed settings, checked, with the model's sizes and all defaults that need no data
    fit_to_data     the lengths that follow from the data set; the doctor and `fedgpt2 plan` stop here
    prepare_run     the same with the validation set and a frozen base; a follower has the leader's settings instead
    load_run        the weights, the optimizer and the validation sequences, from the run's open directory

Each returns a value, and raises a FedGPT2Error with a one-line message. The last two raise Stopped after a stop.
"""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from typing import NamedTuple

from fedgpt2.batch import Batch
from fedgpt2.config import ValidatorConfig
from fedgpt2.config.defaults import with_profile
from fedgpt2.data.corpus import Corpus
from fedgpt2.data.dataset import DataSet
from fedgpt2.data.sources import notices, split_notice
from fedgpt2.data.spool import Progress
from fedgpt2.errors import CheckpointError
from fedgpt2.event_loop import Stop, off_loop, until_stopped
from fedgpt2.model.chat.template import ChatTemplate
from fedgpt2.model.pretrained.folder import with_size
from fedgpt2.model.state import FlatState
from fedgpt2.reporting.observe.observer import Observer
from fedgpt2.reporting.observe.text import announced
from fedgpt2.validator.parts import check_names
from fedgpt2.validator.run.directory import RunDirectory
from fedgpt2.validator.run.initial_weights import fetch_base, fetch_initial_weights
from fedgpt2.validator.run.length import steps_notice, with_epochs, with_length, with_steps
from fedgpt2.validator.run.migration.reading import KeepBest, adopt_reading, replaced_manifest
from fedgpt2.validator.run.recipe import run_template
from fedgpt2.validator.run.settings import resolve_for_run
from fedgpt2.validator.run.validation import overlap_notice, with_validation
from fedgpt2.validator.step.training import Training

__all__ = ["LoadedRun", "PreparedRun", "fit_to_data", "load_run", "prepare_run", "resolved"]


class PreparedRun(NamedTuple):
    """All that a run's directory is opened with."""

    config: ValidatorConfig  # with the lengths that follow from the data, and the digest of a frozen base
    corpus: Corpus
    template: ChatTemplate


class LoadedRun(NamedTuple):
    """A run that is ready for its next round."""

    config: ValidatorConfig
    training: Training
    done: int  # the round after which a leader goes on
    report: Batch  # the validation sequences


def resolved(given: ValidatorConfig) -> ValidatorConfig:
    """Return the settings that a run with the `given` ones has before its data set is read. Raises UsageError.

    Blocking: it may ask the hub for the model's configuration, but downloads no weights.
    """
    check_names(with_profile(given))
    return resolve_for_run(with_size(given))


def fit_to_data(
    config: ValidatorConfig, typed: ValidatorConfig, corpus: Corpus, progress: Progress | None = None
) -> ValidatorConfig:
    """Return `config` with the sequence length, the tokens of its epochs, and the batches that suit `corpus`.

    `config`: the resolved settings.
    `typed`: the same before they were resolved; a batch size that the user has typed stays.
    `corpus`: the open data set.
    `progress`: is told how much of it has been tokenised.

    Blocking. Raises CorpusError.
    """
    config = with_length(config, corpus.manifest)
    if corpus.manifest.packed and config.data.loss != corpus.manifest.loss:  # a resumed run need not repeat the flag
        config = replace(config, data=replace(config.data, loss=corpus.manifest.loss))
    config = with_epochs(config, corpus, progress)
    return with_steps(config, typed, corpus)


async def prepare_run(
    config: ValidatorConfig,
    typed: ValidatorConfig,
    corpus: Corpus,
    *,
    stop: Stop,
    observer: Observer,
    keep_best: KeepBest | None = None,
) -> PreparedRun:
    """Return a run with its final settings, after fetching the frozen base if it has one.

    `config`: the resolved settings.
    `typed`: the same before they were resolved; only those that are still open there follow the data.
    `corpus`: the open data set, which the caller closes.
    `keep_best`: is called in a thread before a run that reads its data anew drops its best weights.
    """
    usual = config.optimizer
    async with announced("tokenising the data set", observer.waiting) as progress:
        config = await until_stopped(stop, off_loop(fit_to_data, config, typed, corpus, progress))
        await until_stopped(stop, off_loop(corpus.training_tokens))
        config = await until_stopped(stop, off_loop(with_validation, config, typed, corpus))
    if line := steps_notice(usual, config.optimizer):
        observer.explain(line)
    template = await off_loop(run_template, config)
    for line in notices(corpus.source):
        observer.notice(line)
    if split := split_notice(config.data, corpus.source):
        observer.notice(split)
    if overlap := await off_loop(overlap_notice, config, corpus):
        observer.notice(overlap)
    config = replace(config, model=await fetch_base(config, corpus, stop, observer))
    if await off_loop(replaced_manifest, config, corpus):
        observer.announce(await off_loop(adopt_reading, config, corpus.manifest, keep_best))
    elif corpus.manifest.trained_on_held_out:
        observer.notice("this run may have trained on its held-out data, so it has no validation loss")
    return PreparedRun(config, corpus, template)


async def load_run(
    config: ValidatorConfig,
    corpus: DataSet,
    directory: RunDirectory,
    *,
    build: Callable[[ValidatorConfig, FlatState | None], Training],
    stop: Stop,
    observer: Observer,
    follows: bool = False,
) -> LoadedRun:
    """Load the newest checkpoint in `directory`, or the initial weights of a new run.

    `config`, `corpus`: the final settings and data set.
    `build`: allocates the training state for some settings and initial weights (None: random ones).
    `follows`: whether the weights will come from a leader.
    """
    weights = None
    if not follows:
        config = replace(config, model=replace(config.model, init=directory.init))
        if not await off_loop(directory.ledger.checkpoints, 1):
            weights = await fetch_initial_weights(config.model, stop, observer)
    async with announced("preparing the run", observer.waiting):
        training = await off_loop(build, config, weights)
        del weights  # or this copy would stay in memory beside the validation's
        done = 0
        if follows:
            with suppress(CheckpointError):  # the leader's checkpoint replaces all but history and best weights
                await off_loop(directory.restore, training, observer.notice)
        else:
            done = await off_loop(directory.resume, config, training, observer.notice)
        reading = off_loop(corpus.validation, config.run.eval_windows)
        return LoadedRun(config, training, done, await until_stopped(stop, reading))
