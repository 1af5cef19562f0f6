"""The start of a run, in the stages that leaders, followers, simulations and the doctor share.

    resolved        the typed settings, checked, with the model's sizes and all defaults that need no data
    choose_reading  how the data set is read, so that the named peers can take part
    fit_to_data     the lengths that follow from the data set; the doctor and `fedgpt2 plan` stop here
    prepare_run     the last two together, for a run that will train; a follower has the leader's settings instead
    load_run        the weights, the optimizer and the validation sequences, from the run's open directory

Each returns a value, and raises a FedGPT2Error with a one-line message. The last two raise Stopped after a stop.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import replace
from functools import partial
from typing import NamedTuple, Protocol

from fedgpt2.batch import Batch
from fedgpt2.config import ValidatorConfig
from fedgpt2.config.defaults import with_profile
from fedgpt2.data.corpus import Corpus
from fedgpt2.data.manifest import Manifest
from fedgpt2.data.sources import Progress, notices, split_notice
from fedgpt2.errors import CheckpointError
from fedgpt2.event_loop import Stop, off_loop, until_stopped
from fedgpt2.model.chat.template import ChatTemplate
from fedgpt2.model.pretrained.folder import with_size
from fedgpt2.model.state import FlatState
from fedgpt2.reporting.observe.observer import Observer
from fedgpt2.reporting.observe.text import announced
from fedgpt2.validator.parts import check_names
from fedgpt2.validator.run.chat_template import run_template
from fedgpt2.validator.run.directory import RunDirectory
from fedgpt2.validator.run.initial_weights import fetch_base, fetch_initial_weights
from fedgpt2.validator.run.length import steps_notice, with_epochs, with_length, with_steps
from fedgpt2.validator.run.masks import NamedPeer, decide_masks, requires_masks, with_loss_on_all
from fedgpt2.validator.run.settings import resolve_for_run
from fedgpt2.validator.run.validation import needs_former_split, overlap_notice, report_batch, with_validation
from fedgpt2.validator.step.training import Training

__all__ = [
    "AskPeers",
    "LoadedRun",
    "PreparedRun",
    "choose_reading",
    "fit_to_data",
    "load_run",
    "prepare_run",
    "resolved",
]

AskPeers = Callable[[], Awaitable[Sequence[NamedPeer]]]
"""Returns the miners and followers that the operator has named, with what each of them can read."""


class _OpenData(Protocol):
    def __call__(self, config: ValidatorConfig, /, *, masks: bool = True, revised: bool = True) -> Corpus: ...


class _Reading(NamedTuple):
    masks: bool  # whether conversations have loss masks
    revised: bool  # whether they are split by today's rules, and not as in version 0.3
    differs: bool  # whether the data set must be opened again for that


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
    config = with_epochs(config, corpus, progress)
    return with_steps(config, typed, corpus)


async def choose_reading(
    config: ValidatorConfig,
    typed: ValidatorConfig,
    manifest: Manifest,
    *,
    open_data: _OpenData,
    ask: AskPeers,
    say: Callable[[str], None],
) -> _Reading:
    """Decide whether a run does without loss masks or today's split, for its earlier rounds or for older peers.

    `config`: the resolved settings.
    `typed`: the same before they were resolved.
    `manifest`: that of the data set as a new run without peers reads it.
    `open_data`: opens the data set in another way.
    `ask`: is called only for a new run on conversations.
    `say`: tells the operator what the run does without.
    """
    peers: list[NamedPeer] = []

    async def ask_once() -> list[NamedPeer]:
        peers.extend(await ask())
        return peers

    unmasked = partial(open_data, config, masks=False)
    required = requires_masks(typed.data)
    masks = await decide_masks(config, manifest, required=required, ask=ask_once, open_unmasked=unmasked, say=say)
    if not masks and manifest.packed:
        return _Reading(masks, revised=True, differs=True)
    is_former = await off_loop(needs_former_split, config, manifest, peers, say)
    return _Reading(masks, revised=not is_former, differs=is_former)


@asynccontextmanager
async def prepare_run(
    config: ValidatorConfig,
    typed: ValidatorConfig,
    corpus: Corpus,
    *,
    open_data: _OpenData,
    ask: AskPeers,
    stop: Stop,
    observer: Observer,
) -> AsyncIterator[PreparedRun]:
    """Yield a run with its final data set and settings, after fetching the frozen base if it has one.

    `config`: the resolved settings.
    `typed`: the same before they were resolved; only those that are still open there follow the data.
    `corpus`: the result of `open_data(config)`, which the caller closes.
    `open_data`, `ask`: as for `choose_reading`.
    """
    choosing = choose_reading(config, typed, corpus.manifest, open_data=open_data, ask=ask, say=observer.notice)
    reading = await until_stopped(stop, choosing)
    async with AsyncExitStack() as stack:
        if reading.differs:
            opening = off_loop(open_data, config, masks=reading.masks, revised=reading.revised)
            corpus = await until_stopped(stop, opening)
            stack.push_async_callback(off_loop, corpus.close)
        if not reading.masks:
            config = with_loss_on_all(config)

        usual = config.optimizer
        async with announced("tokenising the data set", observer.waiting) as progress:
            config = await until_stopped(stop, off_loop(fit_to_data, config, typed, corpus, progress))
            await until_stopped(stop, off_loop(corpus.training_tokens))
            config = await until_stopped(stop, off_loop(with_validation, config, typed, corpus))
        if line := steps_notice(usual, config.optimizer):
            observer.explain(line)
        template = await off_loop(run_template, config, masks=reading.masks)
        for line in notices(corpus.source):
            observer.notice(line)
        if split := split_notice(config.data, corpus.source):
            observer.notice(split)
        if overlap := await off_loop(overlap_notice, config, corpus):
            observer.notice(overlap)
        config = replace(config, model=await fetch_base(config, corpus, stop, observer))
        yield PreparedRun(config, corpus, template)


async def load_run(
    config: ValidatorConfig,
    corpus: Corpus,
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
        reading = off_loop(report_batch, corpus, config.run.eval_windows, directory.key, directory.defaults)
        return LoadedRun(config, training, done, await until_stopped(stop, reading))
