"""The mode of `train`: direct rounds while the operator's machine works alone, and checked ones while others help.

Nobody else computes in a direct round, so nothing is sent, gated or audited.
The steps need the device. The commit hashes a copy of the weights, and writes a checkpoint from a copy too, so a GPU
goes on with the next round.

The batch size of a step (`step_windows`), and whether the round must end with it (`ends_round`), follow from the steps
before it. So the weights do not depend on how the steps are divided into rounds, which varies with the machine's speed.

The two kinds of round need different buffers, perhaps on different devices. So a change writes a checkpoint, frees all
buffers, and loads the checkpoint into new ones. Connections, ledger and display stay as they are.
"""

import asyncio
import dataclasses
import math
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AsyncExitStack, suppress

import torch
from msgspec import UNSET
from msgspec.structs import replace

from fedgpt2.batch import Batch, mean_over_targets
from fedgpt2.config import ValidatorConfig
from fedgpt2.data.corpus import local
from fedgpt2.data.sampler import EpochSampler
from fedgpt2.errors import CorpusError, Reason, Refused, SetupError
from fedgpt2.event_loop import Stopped, off_loop, until_stopped
from fedgpt2.model.flat_state import FlatState
from fedgpt2.model.lora.frozen_base import load_base
from fedgpt2.network.link.connected_miner import ConnectedMiner
from fedgpt2.protocol.deal import Deal, joined
from fedgpt2.protocol.miner_status import MinerStatus
from fedgpt2.protocol.round_record import PlanRecord, RoundRecord
from fedgpt2.reporting.observe.observer import Observer
from fedgpt2.run.checkpoints import Checkpoint
from fedgpt2.run.directory import RunDirectory
from fedgpt2.run.ledger.stored_end import EndCause, StoredEnd
from fedgpt2.system.mps_lock import one_at_a_time
from fedgpt2.training.algorithms.optimizer_steps import TakenStep
from fedgpt2.types import Digest
from fedgpt2.validator.checked_rounds import CheckedRounds
from fedgpt2.validator.context import RunContext
from fedgpt2.validator.leader_start import LeaderStart
from fedgpt2.validator.machine_requirements import check_direct
from fedgpt2.validator.miners.discovery import Discovery
from fedgpt2.validator.mode import Judged, OwnDevice, OwnMachine, PendingRound, Turn, direct_record
from fedgpt2.validator.mode_policy import Policy
from fedgpt2.validator.plan.gradient_orders import Plan
from fedgpt2.validator.plan.round_plan import encode_plan, stored_plan
from fedgpt2.validator.plan.schedule import Position, evaluation_due, learning_rate, step_windows
from fedgpt2.validator.round_state import RoundState
from fedgpt2.validator.step.checkpoint_copy import beside_the_steps, set_aside
from fedgpt2.validator.step.evaluation import diverged
from fedgpt2.validator.step.training_state import Training

_SECONDS = 5.0  # of steps in a round: the screen moves, a friend gets in soon, and the record costs under 1 % on a GPU
_RETURN_SECONDS = 30.0  # for a friend to restart, before the rounds are direct again; each change costs a checkpoint


class DirectStart(LeaderStart):
    """The `Start` of `fedgpt2 train`, whose first round is a direct one."""

    policy = Policy(
        trains_alone=True,
        places_own_miners=True,
        may_lengthen=True,
        evaluates_first_epoch=True,
        rations_samples=True,
        doubts_own_miners=False,
        reports_own_loss=True,
    )

    async def prepare(self, config: ValidatorConfig, directory: RunDirectory, stack: AsyncExitStack) -> None:
        """Check that direct rounds fit this machine, and mark the run as one that has them."""
        directory.direct = True
        self.observer.explain(await off_loop(check_direct, config, self.device))

    def build(self, config: ValidatorConfig, directory: RunDirectory, weights: FlatState | None) -> Training:
        """See `Start`."""
        return Training(config, self.device, weights, direct=True)

    def expected_axons(self, config: ValidatorConfig) -> list[str]:
        """Return none, since direct rounds need no miner."""
        return []


class DirectRounds(CheckedRounds):
    """The mode of `fedgpt2 train`. `ctx.training` must be set up for direct rounds."""

    first_wait = ""
    machine: OwnMachine
    discovery: Discovery

    def __init__(self, ctx: RunContext, observer: Observer, machine: OwnMachine, discovery: Discovery) -> None:
        super().__init__(ctx, observer, machine, discovery)
        self._device = ctx.training.weights.device
        shape = ctx.config.model.shape
        self._base = load_base(shape, self._device) if shape.lora else None  # kept, so that no change reads it again
        self._working = AsyncExitStack()  # holds one of the machine's two contexts
        self._own: OwnDevice | None = None  # while that is `computing`

    @staticmethod
    def suits(config: ValidatorConfig, machine: OwnMachine | None) -> bool:
        """See `Mode`."""
        return machine is not None

    async def next_round(self, turn: Turn) -> PendingRound:
        """Train a direct round if the machine works alone, and otherwise a checked one."""
        ctx = self.ctx
        is_alone = turn.number == 1 or self._is_alone()  # before round 1, there is no checkpoint to change by
        if is_alone != ctx.training.is_direct and not (turn.has_failed and is_alone):
            await self._change(turn.judged, direct=is_alone)
        if not ctx.training.is_direct:
            return await super().next_round(turn)
        if self._own is None:
            self._own = await until_stopped(ctx.stop, self._working.enter_async_context(self.machine.computing()))
            await off_loop(ctx.directory.ledger.record_name, self._own.miner.hotkey, self.machine.name)
            self.observer.named(self._own.miner.hotkey, self.machine.name)
        return await DirectRound(ctx, self._own, turn.number, turn.attempt).train(turn.judged, self._has_no_others)

    async def release(self) -> None:
        """Disconnect the own miner without a notice, and end the processes of the operator's devices."""
        self.discovery.release(self.machine.axon, "not needed", quiet=True)
        self._own = None
        await self._working.aclose()

    async def _needs_closing_round(self, turn: Turn, end: StoredEnd) -> bool:
        if self.ctx.training.is_direct and end.cause is not EndCause.EARLY_STOP:  # only open checks are worth a change
            return False
        is_needed = await super()._needs_closing_round(turn, end)
        if is_needed and self.ctx.training.is_direct:
            await self._change(turn.judged, direct=False)
        return is_needed and not self.ctx.training.is_direct

    def _is_alone(self) -> bool:
        """Whether every other miner is left out, or has been away for a while."""
        ctx = self.ctx
        if not self._has_no_others():
            return False
        if ctx.training.is_direct and ctx.workload.asked == (ctx.membership.host,):
            return True
        # While the run streams, the own miner holds unsent steps, and a friend that has vanished can return cheaply.
        return ctx.membership.seconds_alone() > _RETURN_SECONDS and not ctx.workload.stream

    def _has_no_others(self) -> bool:
        """Whether every other miner that is connected is left out."""
        others = {each.hotkey for each in self._others()}
        return all(self.ctx.membership.member(hotkey, others).status is MinerStatus.LEFT_OUT for hotkey in others)

    def _others(self) -> list[ConnectedMiner]:
        return [each for each in self.ctx.collector.miners if each.axon != self.machine.axon]

    async def _change(self, judged: Judged | None, *, direct: bool) -> None:
        """Set the run up for the other kind of round. It stays direct if this machine cannot run checked rounds."""
        ctx = self.ctx
        if judged is not None:
            await judged
        await off_loop(ctx.directory.save_last, ctx.training, ctx.config.checkpoint.keep)
        await ctx.collector.downloads.cancel()
        await self.release()
        await off_loop(ctx.buffers.free, self._device)
        place = None if direct else await self._start_miner()
        ctx.buffers.refill(await off_loop(self._load, place or self._device, direct=place is None))
        if direct:
            self.observer.notice("no other machine takes part, so this one trains directly again")
        elif place is not None:
            self.observer.explain(f"with other machines, all work is checked; the validator computes on {place}")

    async def _start_miner(self) -> torch.device | None:
        """Start the own miner, and return the validator's device; if that fails, tell everybody and return None."""
        ctx = self.ctx
        try:
            place = await self._working.enter_async_context(self.machine.mining(ctx.config, ctx.orders.signer.hotkey))
            with suppress(Stopped):  # the caller needs the buffers again, also in order to stop
                await until_stopped(ctx.stop, self.machine.started(ctx.collector.wait_for(self.machine.axon)))
        except SetupError as error:
            await self._working.aclose()
            self.observer.notice(f"training goes on alone, because with other machines {error}")
            why = "the host cannot check the work of other machines at present; its terminal says why"
            for miner in self._others():
                ctx.collector.tell(miner, why)
                ctx.membership.leave_out(miner.hotkey, why)
            return None
        return place

    @one_at_a_time()
    def _load(self, device: torch.device, *, direct: bool) -> Training:
        config = self.ctx.config
        training = Training(config, device, FlatState(config.model.shape.schema()), direct=direct)
        self.ctx.directory.restore(training, self.observer.notice)
        return training


class DirectRound:
    """The steps of one direct round."""

    def __init__(self, ctx: RunContext, own: OwnDevice, number: int, attempt: int) -> None:
        self.now = RoundState(number, attempt)
        self._ctx = ctx
        self._own = own
        self._taken: list[TakenStep] = []
        self._deals: list[Deal] = []  # of each step that was begun
        self._judged: Judged | None = None  # a commit that may be writing a checkpoint; the steps go on meanwhile

    async def train(self, judged: Judged | None, is_alone: Callable[[], bool] = lambda: True) -> PendingRound:
        """Take the steps. `judged`: the commit of the round before.

        `is_alone`: tells after the steps whether the next round is a direct one too.
        A stop ends the round with its last whole step. Raises Stopped or CorpusError only if there is no such step,
        and SetupError if training has diverged.
        """
        ctx = self._ctx
        now = self.now
        training = ctx.training
        initial = await now.work("evaluate", ctx.validation.initial, ctx.stop) if now.number == 1 else None
        if judged is None or judged.done():  # otherwise it is hashing these weights
            await now.work("snapshot", training.versions.digest)

        self._judged = judged if training.weights.device.type == "cuda" else None
        await self._compute()
        if judged is not None:
            await judged
        parent = await now.work("snapshot", training.end_steps, for_download=not is_alone())
        record = self._record(parent, sum(step.tokens for step in self._taken))
        return DirectCommit(ctx, now, replace(record, initial_val_loss=initial), self._own)

    async def _compute(self) -> None:
        """Take the steps in a thread. It changes the weights, so a stop waits until it has ended."""
        halt = threading.Event()
        stopping = asyncio.create_task(self._ctx.stop.wait())
        stopping.add_done_callback(lambda _task: halt.set())
        try:
            await self.now.work("wait", self._take_steps, halt)
        except CorpusError:
            if not self._taken:  # otherwise the next round meets the error, if it lasts
                raise
        except Refused as refusal:
            if refusal.reason is Reason.NON_FINITE:
                raise diverged("the gradient is not finite") from refusal
            if refusal.reason is not Reason.CANCELLED:
                raise SetupError(f"the gradient cannot be computed: {refusal.detail}") from refusal
            if not self._taken:
                raise Stopped from refusal
        finally:
            stopping.cancel()

    @one_at_a_time()
    def _take_steps(self, halt: threading.Event) -> None:
        ctx = self._ctx
        tokens_left = float(ctx.lengthened.tokens or math.inf) - ctx.workload.tokens
        for step in ctx.training.take_steps(self._batches(halt), self._own.strategy, halt, tokens_left):
            if not math.isfinite(step.loss):
                raise diverged(f"the loss is {step.loss}")
            self._taken.append(step)

    def _batches(self, halt: threading.Event) -> Iterator[tuple[Batch, float]]:
        """Yield the sequences and the learning rate of each step, until the round is long enough."""
        ctx = self._ctx
        seq_len = ctx.corpus.manifest.seq_len
        hotkey = ctx.orders.signer.hotkey
        # a round that is repeated after a crash ends where it ended before, and so has the same digest
        repeated = stored_plan(ctx.directory.ledger.plan(self.now.number), [hotkey])
        last_token = ctx.workload.tokens + repeated.windows[hotkey] * seq_len if repeated else math.inf
        end = math.inf if repeated else time.monotonic() + _SECONDS
        before = ctx.workload.tokens
        while True:
            step = ctx.training.optimizer.steps + 1
            windows = self._read(step, step_windows(ctx.lengthened, seq_len, step, before), halt)
            at = Position(self.now.number, before, len(windows) * seq_len)
            yield windows, learning_rate(ctx.lengthened, at)
            is_long = time.monotonic() >= end and (self._judged is None or self._judged.done())
            if ends_round(ctx.lengthened, at, ctx.first_pass) or at.after >= last_token or is_long:
                return
            before = at.after

    def _read(self, step: int, windows: int, halt: threading.Event) -> Batch:
        deck = self._deals[-1].rest if self._deals else self._ctx.workload.deck
        batch, deal = EpochSampler(local(self._ctx.corpus)).next_batch(deck, windows, halt)
        self._deals.append(deal)
        return batch

    def _whole_deal(self, slot: int) -> Deal | None:
        """Return the sequences of the steps that were finished, as one order."""
        deals = self._deals[: len(self._taken)]
        ranges = joined([each for deal in deals for each in deal.orders[slot]])
        return Deal({slot: ranges}, deals[-1].rest) if deals else None

    def _record(self, parent: Digest, tokens: int) -> RoundRecord:
        """Return the record of the steps; its commit puts the digest of the new weights into it."""
        loss = mean_over_targets((step.loss, step.targets) for step in self._taken)
        record = direct_record(self._ctx, self.now, parent, loss, tokens)
        if usage := self._own.tally and self._own.tally.take():
            record = replace(record, stage=usage.stage, replayed=usage.replayed)
        last = self._ctx.training.optimizer.steps
        step = self._taken[-1]
        own = self._own.miner
        detail = f"direct steps {last - len(self._taken) + 1} to {last}"
        miner = replace(record.miners[0], hotkey=own.hotkey, axon=own.axon, detail=detail, norm=step.norm)
        return replace(record, lr=step.lr, norm=step.norm, deal=self._whole_deal(miner.slot) or UNSET, miners=(miner,))


class DirectCommit(PendingRound):
    """A direct round after its steps."""

    def __init__(self, ctx: RunContext, now: RoundState, record: RoundRecord, own: OwnDevice) -> None:
        super().__init__(ctx, now, record)
        self._own = own
        self._copy: Checkpoint | None = None  # that the commit has to write

    async def save(self) -> str | None:
        """On CUDA, only copy the state if there is room for that, so that the next round need not wait for the disk."""
        ctx = self.ctx
        now = self.now
        device = ctx.training.weights.device
        if device.type == "cuda":
            state = await off_loop(ctx.training.capture, ctx.directory.run_id, now.number, now.attempt, hashed=False)
            self._copy = await now.work("checkpoint", set_aside, state, device)
        return None if self._copy else await super().save()

    def _write(self, copy: Checkpoint, model: Digest) -> str:
        ctx = self.ctx
        copy = dataclasses.replace(copy, state={**copy.state, "model": model})
        with beside_the_steps(ctx.training.weights.device):
            return ctx.directory.save(self.now.number, self.now.attempt, ctx.training, copy)

    async def commit(self, record: RoundRecord, checkpoint: str | None) -> RoundRecord:
        """Hash the weights, commit the round, and store the receipts of the operator's miner."""
        ctx = self.ctx
        outbox = ctx.directory.outbox
        signer = ctx.orders.signer

        # the round's length is stored as a plan for the validator itself
        plan = Plan({signer.hotkey: record.tokens // ctx.corpus.manifest.seq_len}, PlanRecord(limit="time"))
        await off_loop(ctx.directory.ledger.store_plan, record.round, encode_plan(plan))
        record = replace(record, model=await off_loop(ctx.training.versions.digest))
        if self._copy:
            checkpoint = await off_loop(self._write, self._copy, record.model)
            self._copy = None
        delivered = outbox.delivered()
        record, receipts = await off_loop(ctx.recorder.commit, record, None, checkpoint, delivered)
        outbox.forget(delivered)
        outbox.add(receipts)

        for receipt in outbox.waiting(self._own.miner.hotkey):
            if receipt.sender == signer.hotkey:  # one of an earlier key cannot be signed
                await off_loop(self._own.keep_receipt, signer.seal("receipt", receipt), receipt.run_id)
                outbox.remove(receipt)
        return record


def ends_round(config: ValidatorConfig, step: Position, first_pass: int) -> bool:
    """Whether a round must end with this step, however little time it has taken.

    A setting that counts rounds was chosen for rounds of one step, so rounds stay that short while it has an effect.
    For `first_pass`, see `evaluation_due`.
    """
    counts_rounds = config.rounds or config.optimizer.horizon or config.run.eval_every or config.checkpoint.every
    is_warming_up = step.round <= config.optimizer.warmup
    return bool(counts_rounds or config.data.windows or is_warming_up or evaluation_due(config, step, first_pass))
