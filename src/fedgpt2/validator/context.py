"""The parts of a running validator. The round and its roles use them; the steps of a round get values."""

import contextlib
import gc
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

import torch

from fedgpt2.batch import Batch
from fedgpt2.config import ValidatorConfig
from fedgpt2.data.corpus import Corpus, local
from fedgpt2.data.dataset import DataSet
from fedgpt2.data.manifest import Manifest
from fedgpt2.data.page_source import Pool, has_row_groups
from fedgpt2.errors import UsageError
from fedgpt2.event_loop import Stop
from fedgpt2.model.device.memory import peak_memory, release_memory
from fedgpt2.network.link.mirror import Mirror
from fedgpt2.protocol.identity.signing import Signer
from fedgpt2.protocol.terms import NO_TERM, Term
from fedgpt2.reporting.observe.observer import Observer, RunStart
from fedgpt2.reporting.observe.reasons import is_among_friends
from fedgpt2.run.directory import RunDirectory
from fedgpt2.run.ledger.stored_end import EndCause, RunEnd
from fedgpt2.training import codec
from fedgpt2.training.algorithms import all_algorithms
from fedgpt2.types import Hotkey
from fedgpt2.validator.aggregation.registry import rule_of
from fedgpt2.validator.audit.exact import OpenChecks
from fedgpt2.validator.miner_knowledge import RankingState, read_rounds
from fedgpt2.validator.miners.collector import Collector
from fedgpt2.validator.miners.orders import OrderBook
from fedgpt2.validator.plan.forecast import GainMeter
from fedgpt2.validator.plan.membership import Membership
from fedgpt2.validator.plan.round_plan import Outlook
from fedgpt2.validator.plan.schedule import lengthened, stops_early
from fedgpt2.validator.plan.workload import Workload
from fedgpt2.validator.ranking.rank import by_place
from fedgpt2.validator.ranking.table import check_ranking, doubts_in, pays_by_period, ranks
from fedgpt2.validator.round_state import RoundListener
from fedgpt2.validator.speculation import Speculator
from fedgpt2.validator.step.training import Training


class Buffers:
    """Holds the `Training`, whose memory is freed for another kind of round, and for the export."""

    def __init__(self, training: Training) -> None:
        self.training = training

    def free(self, device: torch.device) -> None:
        """Drop the training, and return its memory on `device`. Blocking. Nobody else may refer to it."""
        del self.training
        gc.collect()
        release_memory(device)


@dataclass
class Ending:
    """Why the run ends, once it does. A further round is then its closing one."""

    cause: EndCause | None = None
    has_given_up: bool = False  # whether a machine that the run cannot do without has stayed away for too long

    def begin(self, cause: EndCause) -> None:
        """Note the cause."""
        self.cause = cause

    def give_up(self) -> None:
        """Note that the run stops because it has waited in vain."""
        self.has_given_up = True


@dataclass(frozen=True)
class RunContext:
    """The parts of a running validator. Each is built once, and keeps its own state."""

    config: ValidatorConfig
    directory: RunDirectory
    buffers: Buffers
    corpus: DataSet
    orders: OrderBook
    collector: Collector
    report: Batch  # held-out windows on which val_loss is measured; none if sites measure it
    stop: Stop = field(default_factory=Stop)
    membership: Membership = field(default_factory=Membership)
    workload: Workload = field(default_factory=Workload)
    gain: GainMeter = field(default_factory=GainMeter)
    ranking: RankingState = field(default_factory=RankingState)
    outlook: Outlook = field(default_factory=Outlook)
    ending: Ending = field(default_factory=Ending)
    mirror: Mirror | None = None  # copies of the weights for the miners
    timed: bool = True  # whether the miners' times count; simulated miners share one machine
    listener: RoundListener = field(default_factory=RoundListener)
    speculator: Speculator | None = None  # None: no miner shares memory with this validator
    first_pass: int = 0  # tokens of an epoch, with direct rounds or `--run.patience`; see `evaluation_due`

    @property
    def lengthened(self) -> ValidatorConfig:
        """The settings, with the end that the last plan has given the run."""
        return lengthened(self.config, self.workload.lengthening)

    @property
    def training(self) -> Training:
        """The weights and the optimizer. Keep no reference to them from one round to the next."""
        return self.buffers.training

    @property
    def checks(self) -> OpenChecks:
        """The exact checks of streaming miners, which each checkpoint saves."""
        return self.directory.checks


# --- Check the settings of a validator, and build the parts that leaders, followers and simulations all have.

_SMALL_PAGES = 2000  # for texts of up to so many pages, simple models are fitted at the start, which takes about 1 s
_LAST_FITTED: dict[tuple[str, bytes], tuple[float, float]] = {}  # their losses, by manifest and held-out windows


def check_names(config: ValidatorConfig) -> None:
    """Raise UsageError for an unknown codec, aggregation or ranking rule, and a codec that other settings forbid."""
    codec.check("--codec.state", config.codec.state, "state")
    codec.check("--codec.gradient", config.codec.gradient, "gradient")
    if config.codec.sends_updates:
        codec.check("--codec.update", config.codec.update, "update")
        if codec.get(config.codec.state, "state").relative_error:
            raise UsageError(f"--codec.update {config.codec.update}: needs --codec.state fp32")
    for way in all_algorithms():
        way.check(config)
    rule_of(config.aggregation.rule)
    check_ranking(config.ranking)


def check_sequence(config: ValidatorConfig, manifest: Manifest) -> None:
    """Raise UsageError if the windows are longer than the model's context."""
    if manifest.widest > config.model.shape.block_size:
        flag = "--data.longest" if manifest.longest else "--data.seq_len"
        raise UsageError(
            f"{flag} {manifest.widest}: the context length of {config.model.title} is "
            f"{config.model.shape.block_size} tokens"
        )


def most_miners(config: ValidatorConfig) -> int:
    """Return the largest number of miners that can take part at the same time."""
    slots = config.data.max_slots
    return slots if config.chain.netuid else min(len(config.axons.addresses), slots)


def build_context(
    config: ValidatorConfig,
    directory: RunDirectory,
    buffers: Buffers,
    corpus: DataSet,
    signer: Signer,
    collector: Collector,
    report: Batch,
    stop: Stop,
    term: Term = NO_TERM,
    *,
    timed: bool = True,
) -> RunContext:
    """Build the `RunContext`, the parts that all rounds use. Blocking: it reads the last rounds of a resumed run."""
    orders = OrderBook(config, corpus, signer, directory.run_id, term)
    with contextlib.closing(directory.ledger.reader()) as ledger:
        known = read_rounds(config, ledger, timed=timed, direct=directory.direct)
    if isinstance(corpus, Corpus):
        known.workload.deck = corpus.usable(known.workload.deck)
    if pays_by_period(config.ranking):
        directory.restore_checks(doubts_in(known.ranking.table).open_checks, signer.hotkey)
    first_pass = corpus.training_tokens() if (config.run.patience or directory.direct) and len(report) else 0
    parts = config, directory, buffers, corpus, orders, collector, report, stop
    return RunContext(*parts, *known, timed=timed, first_pass=first_pass)


def run_start(ctx: RunContext, axons: Sequence[str], done: int) -> RunStart:
    """Return the data for observers at the start; `done`: last finished round. Blocking: it may fit simple models."""
    unigram, bigram = _simple_losses(ctx) if len(ctx.report) and _small(ctx.corpus.manifest) else (None, None)
    return RunStart(
        run_dir=str(ctx.directory.path),
        model=ctx.config.model.title,
        model_name=ctx.config.model.name,
        parameters=ctx.training.weights.flat.numel(),
        source=ctx.config.data.source,
        axons=() if ctx.directory.direct else tuple(axons),  # direct rounds expect no miner
        rounds=ctx.config.rounds,
        tokens=ctx.config.tokens,
        stops_early=stops_early(ctx.config) and bool(len(ctx.report)),
        extra_tokens=ctx.workload.lengthening.tokens,
        resumed_after=done,
        trained=ctx.workload.tokens,
        aggregation=ctx.config.aggregation.rule,
        unigram_loss=unigram,
        bigram_loss=bigram,
        text_tokens=ctx.corpus.training_tokens(),
        among_friends=is_among_friends(ctx.config),
    )


def _simple_losses(ctx: RunContext) -> tuple[float, float]:
    """Return the held-out losses of a unigram and a bigram model. They are kept, so that no takeover waits for them."""
    key = ctx.corpus.manifest.digest(), ctx.report.tobytes()
    if (losses := _LAST_FITTED.get(key)) is None:
        losses = local(ctx.corpus).simple_losses(ctx.report)
        _LAST_FITTED.clear()
        _LAST_FITTED[key] = losses
    return losses


def _small(manifest: Manifest) -> bool:
    """Whether the text is small enough to fit simple models to all of it at start-up."""
    pages = _SMALL_PAGES if manifest.page_documents else _SMALL_PAGES // 3  # those of scheme 2 are larger
    return manifest.pools[Pool.ASSIGN] <= pages and not has_row_groups(manifest.source)


def run_end(ctx: RunContext, cause: EndCause) -> RunEnd:
    """Return the data for observers, such as the console, at the end of the run. Blocking."""
    rounds = ctx.directory.ledger.last_round()
    best = ctx.training.best.state if ctx.training.best else None
    is_earlier = best is not None and not best.is_tie
    return RunEnd(
        run_dir=str(ctx.directory.path),
        rounds=rounds,
        peak_mb=peak_memory() / 1e6,
        verified_tokens={line.hotkey: line.total for line in by_place(ranks(ctx.ranking.table)) if line.total},
        cause=cause,
        kept_round=best.round if best and is_earlier else rounds,
        kept_loss=best.loss if best and is_earlier else None,
    )


def recall_names(names: Mapping[Hotkey, str], observer: Observer) -> None:
    """Report the stored names in their order, whichever miners were the first to connect after a restart."""
    for hotkey, name in names.items():
        observer.named(hotkey, "")
        observer.named(hotkey, name)
