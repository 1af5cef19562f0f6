"""A *mode* is a way of training: it supplies the next round, its evaluation, and what must be done before the end.

`training_loop` does all else: signals, retries, checkpoints, early stopping, giving up, the end and the screens. A new
mode is a subclass of `Mode` with `suits` and `next_round`, and a line in `program.MODES`.
"""

import hashlib
from abc import ABC, abstractmethod
from asyncio import Future
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, field
from typing import Protocol

import torch
from msgspec.structs import replace

from fedgpt2.batch import Batch
from fedgpt2.config import ValidatorConfig
from fedgpt2.data.corpus import local
from fedgpt2.data.sampler import EpochSampler
from fedgpt2.data.sites.sealed_set import SealedSet
from fedgpt2.data.sites.terms import RunTerms
from fedgpt2.errors import SetupError
from fedgpt2.event_loop import Stop, Stopped, off_loop
from fedgpt2.network.link.connected_miner import ConnectedMiner
from fedgpt2.protocol.messages import Envelope
from fedgpt2.protocol.round_record import Bytes, MinerRecord, RoundRecord
from fedgpt2.reporting.observe.observer import Observer
from fedgpt2.run.directory import RunDirectory
from fedgpt2.run.ledger.stored_end import EndCause, StoredEnd, read_end
from fedgpt2.training.gradient.strategy import Strategy
from fedgpt2.training.gradient.tally import Tally
from fedgpt2.types import Digest, Hotkey, WorkId
from fedgpt2.validator.context import RunContext
from fedgpt2.validator.gpu_sharing import may_share_gpu
from fedgpt2.validator.miners.discovery import Discovery
from fedgpt2.validator.plan.schedule import Position, is_over, learning_rate, step_windows, stops_early
from fedgpt2.validator.ranking.table import no_evidence
from fedgpt2.validator.round_state import RoundState
from fedgpt2.validator.step.best_weights import has_stalled
from fedgpt2.validator.step.training_state import Training

Judged = Future[RoundRecord]
"""The rest of a round while it runs; its result is the record of the round."""
Evaluate = Callable[[RoundState, RoundRecord, Position], Awaitable[RoundRecord]]


@dataclass(frozen=True)
class OwnDevice:
    """The operator's devices, as one miner that computes in the validator's process."""

    miner: ConnectedMiner  # as which the records name it
    strategy: Strategy
    keep_receipt: Callable[[Envelope, str], object]  # stores a receipt of the run with this id; blocking
    tally: Tally | None = None  # of the first device's passes; a plugin has none


class OwnMachine(Protocol):
    """The operator's devices. They work in one of two ways, for as long as its context lasts."""

    axon: str  # the address of their miner
    name: str  # by which the screens show it

    def computing(self) -> AbstractAsyncContextManager[OwnDevice]:
        """Let them compute for this process."""

    def mining(self, config: ValidatorConfig, validator: Hotkey) -> AbstractAsyncContextManager[torch.device]:
        """Run them as a miner for `validator` only; yields its device. Raises SetupError if both do not fit."""

    def review(self, run: RunTerms, *, is_new: bool) -> None:
        """Raise UsageError if their data cannot be sealed for a protected run; for a new one, show it. Blocking."""

    def sealed(self, run_id: str) -> SealedSet | None:
        """Return the set that their site keeps for a protected run, until that has ended. Blocking."""

    async def started(self, connecting: Awaitable[None]) -> None:
        """Wait until their miner is connected. Raises SetupError if it ends before that."""


class PendingRound:
    """A round whose steps are taken. `secure` and `commit` do the rest; a subclass may add to them."""

    overlaps = False  # whether the next round may begin before this one is secured, since it leaves the weights alone
    must_save = False  # whether the round needs a checkpoint, even if none is due

    def __init__(self, ctx: RunContext, now: RoundState, record: RoundRecord) -> None:
        """`record`: what is known so far. Its round must not have been noted in `ctx.workload` yet."""
        self.ctx = ctx
        self.now = now
        self.record = record
        self.position = Position(record.round, ctx.workload.tokens, record.progress)

    async def secure(self, evaluate: Evaluate) -> tuple[RoundRecord, str | None]:
        """Do all that needs the round's weights; return the record, and the name of the checkpoint if one was due."""
        ctx = self.ctx
        now = self.now
        record = await self.conclude(await evaluate(now, await self.audit(), self.position))
        checkpoint = None
        if self.must_save or ctx.directory.checkpoint_due(now.number, ctx.config.checkpoint.every, ctx.training):
            checkpoint = await self.save()
        record = replace(record, seconds=now.clock.seconds())
        if not self.overlaps:  # otherwise the next round has needed that before
            ctx.known.note(record)
        return record, checkpoint

    async def save(self) -> str | None:
        """Write the round's checkpoint, and return its name; None if `commit` is going to write it."""
        ctx = self.ctx
        return await self.now.work("checkpoint", ctx.directory.save, self.now.number, self.now.attempt, ctx.training)

    async def audit(self) -> RoundRecord:
        """Return the record with what checks of the round's work have found."""
        return self.record

    async def conclude(self, record: RoundRecord) -> RoundRecord:
        """Do what must follow the evaluation and precede the checkpoint."""
        return record

    async def commit(self, record: RoundRecord, checkpoint: str | None) -> RoundRecord:
        """Store the results of `secure` in the ledger, and return the final record."""
        record, _ = await off_loop(self.ctx.recorder.commit, record, None, checkpoint, with_receipts=False)
        return record


@dataclass
class Turn:
    """Where the loop stands."""

    number: int  # of the next round
    attempt: int
    judged: Judged | None = None  # the rest of the last round, which may still be running
    has_failed: bool = False  # whether an earlier attempt at this round has
    is_failing: bool = False  # whether the loop waits to repeat one
    is_over: bool = False  # whether the run has reached its length
    time_up: Stop = field(default_factory=Stop)  # is set a minute after a signal


Finish = Callable[[PendingRound], Awaitable[object]]  # lets the loop do the rest of a round


class Mode(ABC):
    """The rounds of one start of a run."""

    overlaps = False  # whether a round may begin before the last one is committed
    first_wait = ""  # what the screens say until the first round
    waits_for_all = False  # whether `next_round` waits for missing machines; otherwise it raises, and is called again

    def __init__(
        self,
        ctx: RunContext,
        observer: Observer,
        machine: OwnMachine | None = None,
        discovery: Discovery | None = None,
    ) -> None:
        """`machine`: the operator's devices, with `fedgpt2 train`. `discovery`: connects the miners."""
        self.ctx = ctx
        self.observer = observer
        self.machine = machine
        self.discovery = discovery

    @staticmethod
    def suits(config: ValidatorConfig, machine: OwnMachine | None) -> bool:
        """Whether this is the mode of a run with these resolved settings."""
        return True

    @property
    def may_share_gpu(self) -> bool:
        """Whether a miner that the operator starts beside the validator could use the same GPU."""
        ctx = self.ctx
        return ctx.timed and not ctx.policy.places_own_miners and may_share_gpu(ctx.config, ctx.training.weights.device)

    async def begin(self, done: int) -> EndCause | None:
        """Prepare for the round after `done`; return the cause if the run trains no further. Raises Stopped."""
        return await off_loop(cause_at_start, self.ctx, done)

    @abstractmethod
    async def next_round(self, turn: Turn) -> PendingRound:
        """Take the steps of a round. Raises Stopped after a signal; CorpusError if it may be tried again."""

    async def local_round(self, turn: Turn, step: Callable[[Training, Batch, float], float]) -> PendingRound:
        """Return a round of one step without miners, for a mode of `fedgpt2 train`.

        `step` runs in a thread, and gets the run's next batch and its learning rate. It changes `training.weights` in
        place, and returns the batch's loss. `training.evaluation.network(training.weights)` is the model.
        """
        ctx = self.ctx
        now = RoundState(turn.number, turn.attempt)
        initial = await now.work("evaluate", ctx.validation.initial, ctx.stop) if now.number == 1 else None
        await now.work("snapshot", ctx.training.versions.digest)

        before = ctx.workload.tokens
        windows = step_windows(ctx.lengthened, ctx.corpus.manifest.seq_len, ctx.training.optimizer.steps + 1, before)
        sampler = EpochSampler(local(ctx.corpus))
        batch, deal = await now.work("wait", sampler.next_batch, ctx.workload.deck, windows)
        lr = learning_rate(ctx.lengthened, Position(now.number, before, batch.n_tokens))
        loss = await now.work("wait", step, ctx.training, batch, lr)
        await now.work("wait", ctx.training.count_step)

        parent = await now.work("snapshot", ctx.training.end_steps)
        model = await now.work("snapshot", ctx.training.versions.digest)
        record = direct_record(ctx, now, parent, loss, batch.n_tokens)
        return PendingRound(ctx, now, replace(record, model=model, lr=lr, deal=deal, initial_val_loss=initial))

    async def failed(self, turn: Turn, error: SetupError) -> None:  # noqa: B027
        """Prepare for another attempt at a round that has raised `error`."""

    async def evaluate(self, now: RoundState, record: RoundRecord, at: Position) -> RoundRecord:
        """Add the validation loss to a round's `record` if it is due, and let the weights compete for the export."""
        return await evaluate_round(self.ctx, now, record, at)

    async def review(self, cause: EndCause | None) -> EndCause | None:
        """Return the cause with which the run ends after a round, given the one that the loop has found."""
        return cause

    @property
    def has_unsent(self) -> bool:
        """Whether other machines hold steps that the model lacks, and that `close` can still collect."""
        return False

    async def abandon(self) -> None:  # noqa: B027
        """Cancel the round in progress, if `next_round` has left one."""

    async def close(self, turn: Turn, end: StoredEnd, finish: Finish) -> None:  # noqa: B027
        """Do what the `end` needs, such as a closing round. Raises as `next_round` does, at `turn.time_up`."""

    async def release(self) -> None:  # noqa: B027
        """End the mode's own processes, and let go of `ctx.training`. It may be called twice."""


async def evaluate_round(ctx: RunContext, now: RoundState, record: RoundRecord, at: Position) -> RoundRecord:
    """If it is due, add the validation loss and a text by the model to `record`, and keep the best weights.

    It is not due after a signal, nor after an early stop (see `ValidationLoss.at_end`). If the mode rations the texts,
    the model still writes after the last round.
    """
    if ctx.stop.is_set() or ctx.ending.cause is EndCause.EARLY_STOP or not ctx.is_evaluated(at):
        return record
    validation = ctx.validation
    try:
        record = await validation.add_to(record, now, at, ctx.stop)
    except Stopped:
        return record
    if ctx.policy.rations_samples and validation.has_recent_sample:
        best = ctx.training.best.state if ctx.training.best and stops_early(ctx.config) else None
        if not (is_over(ctx.lengthened, at) or has_stalled(best, ctx.config.run.patience)):
            return record
    return await validation.add_sample(record, now)


def direct_record(ctx: RunContext, now: RoundState, parent: Digest, loss: float, tokens: int) -> RoundRecord:
    """Return the record of a round that the validator has computed as its only miner; `model` is still the `parent`."""
    seconds = now.clock.seconds()
    work = f"{ctx.directory.run_id} {now.number} {now.attempt} {parent}"
    miner = MinerRecord(
        hotkey=ctx.orders.signer.hotkey,
        axon="",
        slot=ctx.corpus.manifest.max_slots - 1,
        work_id=WorkId(hashlib.sha256(work.encode()).hexdigest()),
        status="admitted",
        claimed_loss=loss,
        tokens=tokens,
        seconds=seconds.wait,
        sent=0.0,
        committed=seconds.wait,
        weight=1.0,
    )
    return RoundRecord(
        round=now.number,
        attempt=now.attempt,
        kind="direct",
        parent=parent,
        model=parent,
        applied=True,
        train_loss=loss,
        lr=0.0,
        rule=ctx.config.aggregation.rule,
        f=0,
        tokens=tokens,
        seconds=seconds,
        bytes=Bytes(),
        miners=(miner,),
        evidence=no_evidence(ctx.config.ranking),
    )


def cause_at_start(ctx: RunContext, done: int) -> EndCause | None:
    """Return why a run trains no further than round `done` with its present settings; None if it does. Blocking."""
    config = ctx.config
    if is_over(ctx.lengthened, Position(done, ctx.workload.tokens)):
        return EndCause.LENGTH
    if not stops_early(config):
        return None
    end = read_end(ctx.directory.ledger)
    if end and end.cause is EndCause.EARLY_STOP and config.run.patience <= end.patience:
        return EndCause.EARLY_STOP  # whatever the evaluation after its closing round has found
    if end and end.cause is EndCause.SIGNAL:
        return None  # likewise
    best = ctx.training.best.state if ctx.training.best else None
    return EndCause.EARLY_STOP if has_stalled(best, config.run.patience) else None


async def store_attempt(directory: RunDirectory, attempt: int) -> None:
    """Store the attempt number of the next orders: after a restart, miners would refuse a lower one."""
    await off_loop(directory.ledger.set_meta, {"attempt": str(attempt)})
