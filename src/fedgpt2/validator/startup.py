"""The start of a run, in the stages that leaders, followers, simulations and the doctor share.

    resolved        the typed settings, checked, with the model's sizes and all defaults that need no data
    open_text       the data set, as the run in `--run.dir` reads it
    fit_to_data     the lengths that follow from the data set; the doctor and `fedgpt2 plan` stop here
    prepare_run     the same with the validation set and a frozen base; a follower has the leader's settings instead
    open_run        the directory, the weights, the miners and the context; a `Start` has the differences

Each returns a value, and raises a FedGPT2Error with a one-line message. The last two raise Stopped after a stop.
"""

import os
from collections.abc import AsyncIterator
from contextlib import AbstractContextManager, AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import ClassVar, NamedTuple

import torch

from fedgpt2.config import ValidatorConfig, path_of
from fedgpt2.config.defaults import with_profile
from fedgpt2.data.corpus import Corpus
from fedgpt2.data.dataset import DataSet
from fedgpt2.data.example import example_of
from fedgpt2.data.page_source import Pool
from fedgpt2.data.preparation.spool import Progress
from fedgpt2.data.sources import divide, is_local, notices, open_source, split_notice
from fedgpt2.errors import CheckpointError, FedGPT2Error, SetupError, UsageError
from fedgpt2.event_loop import Stop, Stopped, entered_off_loop, off_loop, until_stopped
from fedgpt2.model.flat_state import FlatState
from fedgpt2.model.pretrained.initial_model import with_size
from fedgpt2.protocol.identity.signing import Signer
from fedgpt2.protocol.leadership import NO_TERM, Term
from fedgpt2.reporting.observe.among_friends import is_among_friends
from fedgpt2.reporting.observe.observer import Observer, RunStart
from fedgpt2.reporting.observe.protected_run import with_protection
from fedgpt2.reporting.observe.waiting import announced
from fedgpt2.run.chat_template import run_template
from fedgpt2.run.directory import RunDirectory, begun_manifest, open_run_directory
from fedgpt2.run.ledger.stored_end import EndCause, forget_discarded_end, infer_end, store_interruption
from fedgpt2.run.migration.manifest import KeepBest, adopt_reading, replaced_manifest, with_split
from fedgpt2.run.migration.rows import data_as_read
from fedgpt2.run.run_info import read_info
from fedgpt2.run.settings import resolve_for_run, settings_json
from fedgpt2.run.tokenizer import run_tokenizer
from fedgpt2.run.trained_rows import earlier_rows, first_split, with_initial_records
from fedgpt2.validator.context import RunContext, build_context
from fedgpt2.validator.initial_weights import fetch_base, fetch_initial_weights
from fedgpt2.validator.machine_requirements import check_machine
from fedgpt2.validator.miners.collector import Collector
from fedgpt2.validator.mode_policy import Policy
from fedgpt2.validator.plan.schedule import max_order_windows
from fedgpt2.validator.settings_check import check_names, most_miners
from fedgpt2.validator.settings_from_data import longest_sequence, steps_notice, with_epochs, with_length, with_steps
from fedgpt2.validator.step.training_state import Buffers, Training
from fedgpt2.validator.validation_set import data_of, overlap_notice, with_validation


def resolved(given: ValidatorConfig) -> ValidatorConfig:
    """Return the settings that a run with the `given` ones has before its data set is read. Raises UsageError.

    Blocking: it may ask the hub for the model's configuration, but downloads no weights.
    """
    check_names(with_profile(given))
    return resolve_for_run(with_size(given))


def open_text(config: ValidatorConfig, progress: Progress | None = None) -> Corpus:
    """Open the text of a run; `config` must be resolved, and `with_length` then fits it to the text."""
    begun = begun_manifest(config)
    if _is_run_directory(config):
        raise UsageError(
            f"--run.dir {config.run.dir} is the folder of the data set; name another, which may lie inside it"
        )
    data = data_as_read(data_of(config, begun), path_of("--run.dir", config.run.dir))
    source = open_source(with_initial_records(config, data), begun, progress, run_template(config), first_split(config))
    corpus = divide(
        source,
        config.data,
        config.model.shape.window,
        config.run.seed,
        max_order_windows(config),
        tokenizer=run_tokenizer(config, source),
        eval_windows=config.run.eval_windows,
        begun=begun,
        longest=longest_sequence(config),
        progress=progress,
    )
    corpus = with_split(config, corpus)
    corpus.earlier = earlier_rows(config, corpus)
    return corpus


def _is_run_directory(config: ValidatorConfig) -> bool:
    """Whether `--data.source` names the run's directory, whose files would become text."""
    text = os.path.expanduser(config.data.source.removeprefix("text:"))
    is_file = config.data.source not in ("sample", "refinedweb")
    return is_file and os.path.realpath(text) == os.path.realpath(path_of("--run.dir", config.run.dir))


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
) -> ValidatorConfig:
    """Return the final settings of a run, after fetching the frozen base if it has one.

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
    for line in notices(corpus.source):
        (observer.explain if line.startswith("packed: ") else observer.notice)(line)
    if is_local(config.data, corpus.source):
        batch = await off_loop(corpus.page_batch, Pool.ASSIGN, 0)
        if example := await off_loop(example_of, batch, corpus.tokenizer):
            observer.example(example)
    if split := split_notice(config.data, corpus.source):
        observer.notice(split)
    if overlap := await off_loop(overlap_notice, config, corpus):
        observer.notice(overlap)
    config = replace(config, model=await fetch_base(config, corpus, stop, observer))
    if await off_loop(replaced_manifest, config, corpus):
        observer.announce(await off_loop(adopt_reading, config, corpus.manifest, keep_best))
    elif corpus.manifest.trained_on_held_out:
        observer.notice("this run may have trained on its held-out data, so it has no validation loss")
    return config


@dataclass(kw_only=True)
class Start:
    """What the kinds of validators do differently while `open_run` opens their run. This one has no miners."""

    signer: Signer
    device: torch.device
    stop: Stop
    observer: Observer
    term: Term = NO_TERM
    follows: bool = False  # whether the weights will come from a leader
    timed: bool = True  # see `RunContext`
    policy: ClassVar[Policy] = Policy()

    def directory(self, config: ValidatorConfig, data: DataSet) -> AbstractContextManager[RunDirectory]:
        """Create or open the run's directory. Blocking."""
        return open_run_directory(config, data, template=run_template(config))

    async def prepare(self, config: ValidatorConfig, directory: RunDirectory, stack: AsyncExitStack) -> None:
        """Check that the run fits this machine. `stack` is closed after the run, and before its directory."""
        miners = most_miners(config) or config.data.max_slots * self.follows
        self.observer.explain(await off_loop(check_machine, config, self.device, miners))

    def build(self, config: ValidatorConfig, directory: RunDirectory, weights: FlatState | None) -> Training:
        """Allocate the training state, with the initial `weights`; None: random ones. Blocking."""
        return Training(config, self.device, weights)

    async def connect(self, run: "LoadedRun", stack: AsyncExitStack) -> Collector:
        """Let the miners in, until `stack` is closed."""
        return Collector(self.signer, run.directory.outbox, run.directory.buffers.lease, self.observer.notice)

    async def gather(self, run: "LoadedRun", collector: Collector) -> "LoadedRun":
        """Return the run with the settings and the data that follow from what its miners say. It may be cancelled."""
        return run

    async def complete(self, ctx: RunContext) -> RunContext:
        """Return the context with the parts that only this kind of validator has."""
        return ctx

    async def stopped(self, directory: RunDirectory) -> None:
        """Note that a signal has come before the run was ready for a round."""


class LoadedRun(NamedTuple):
    """A run whose weights are in memory."""

    config: ValidatorConfig
    data: DataSet
    directory: RunDirectory
    buffers: Buffers
    done: int  # the round after which a leader goes on


@asynccontextmanager
async def open_run(config: ValidatorConfig, data: DataSet, start: Start) -> AsyncIterator[tuple[RunContext, int]]:
    """Open the run with these final settings, and build each of its parts once; yields them, and its last round."""
    async with AsyncExitStack() as stack:
        directory = await stack.enter_async_context(entered_off_loop(await off_loop(start.directory, config, data)))
        try:
            ctx, done = await _build(config, data, directory, start, stack)
        except Stopped:
            await start.stopped(directory)
            raise
        try:
            yield ctx, done
        except FedGPT2Error:
            with suppress(SetupError):  # the disk may be why it failed, and the first error says more
                await off_loop(store_interruption, directory.ledger, EndCause.ERROR)
            raise


async def _build(
    config: ValidatorConfig, data: DataSet, directory: RunDirectory, start: Start, stack: AsyncExitStack
) -> tuple[RunContext, int]:
    stop = start.stop
    observer = start.observer
    last = await off_loop(directory.ledger.last_round)
    observer.configured(settings_json(config))
    observer.opened(await off_loop(_known, config, directory, last))
    await start.prepare(config, directory, stack)
    run = await _load(config, data, directory, start)
    if run.done != last and not start.follows:  # it has discarded the rounds since its last checkpoint
        observer.opened(await off_loop(_known, config, directory, run.done))
    if isinstance(data, Corpus):
        data.prefetch_held_out()
    report = await until_stopped(stop, off_loop(data.validation, config.run.eval_windows))

    collector = await start.connect(run, stack)
    run = await until_stopped(stop, start.gather(run, collector))

    build = partial(
        build_context,
        run.config,
        directory=directory,
        buffers=run.buffers,
        corpus=run.data,
        signer=start.signer,
        collector=collector,
        report=report,
        stop=stop,
        term=start.term,
        timed=start.timed,
        policy=start.policy,
    )
    ctx = await until_stopped(stop, off_loop(build))
    return await start.complete(ctx), run.done


def _known(config: ValidatorConfig, directory: RunDirectory, done: int) -> RunStart:
    """Return what screens can show of a run after round `done`, before its miners are there. Blocking."""
    known = RunStart(
        run_dir=str(directory.path),
        model=config.model.title,
        model_name=config.model.name,
        source="" if config.data.sites else config.data.source,
        rounds=config.rounds,
        resumed_after=done,
        among_friends=is_among_friends(config),
    )
    return with_protection(known, directory.ledger, done)


async def _load(config: ValidatorConfig, data: DataSet, directory: RunDirectory, start: Start) -> LoadedRun:
    """Load the newest checkpoint in `directory`, or the initial weights of a new run."""
    observer = start.observer
    weights = None
    if not start.follows:
        await off_loop(lambda: infer_end(directory.ledger, read_info(directory.path)))
        config = replace(config, model=replace(config.model, init=directory.init))
        if not await off_loop(directory.ledger.checkpoints, 1):
            weights = await fetch_initial_weights(config.model, start.stop, observer)
    async with announced("preparing the run", observer.waiting):
        training = await off_loop(start.build, config, directory, weights)
        del weights  # or this copy would stay in memory beside the validation's
        done = 0
        if start.follows:
            with suppress(CheckpointError):  # the leader's checkpoint replaces all but history and best weights
                await off_loop(directory.restore, training, observer.notice)
        else:
            done = await off_loop(directory.resume, config, training, observer.notice)
        await off_loop(forget_discarded_end, directory.ledger)
        return LoadedRun(config, data, directory, Buffers(training), done)
