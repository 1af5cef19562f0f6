"""A direct round: some seconds of optimizer steps in place, and then the record that every round has.

The steps need the device. The commit hashes a copy of the weights on the host, so a GPU goes on with the next round.

The batch size of a step (`step_windows`), and whether the round must end with it (`ends_round`), follow from the steps
before it. So the weights do not depend on how the steps are divided into rounds, which varies with the machine's speed.
"""

import asyncio
import hashlib
import math
import threading
import time
from collections.abc import Callable, Iterator

from msgspec import UNSET
from msgspec.structs import replace

from fedgpt2.batch import Batch, mean_over_targets
from fedgpt2.config import ValidatorConfig
from fedgpt2.data.corpus import local
from fedgpt2.data.sampler import EpochSampler
from fedgpt2.errors import CorpusError, Reason, Refused, SetupError
from fedgpt2.event_loop import Stopped, off_loop
from fedgpt2.protocol.deal import Deal, joined
from fedgpt2.protocol.round_record import Bytes, MinerRecord, PlanRecord, RoundRecord
from fedgpt2.system.storage.mps import one_at_a_time
from fedgpt2.training.algorithms.steps import TakenStep
from fedgpt2.types import Digest, WorkId
from fedgpt2.validator.context import RunContext
from fedgpt2.validator.judging import commit_round, initial_loss
from fedgpt2.validator.mode import Judged, OwnDevice, PendingRound
from fedgpt2.validator.plan.gradient_orders import Plan
from fedgpt2.validator.plan.round_plan import encode_plan, step_windows, stored_plan
from fedgpt2.validator.plan.schedule import Position, evaluation_due, learning_rate
from fedgpt2.validator.ranking.table import no_evidence
from fedgpt2.validator.round_state import RoundState
from fedgpt2.validator.step.evaluation import diverged

_SECONDS = 5.0  # of steps in a round: the screen moves, a friend gets in soon, and the record costs under 1 % on a GPU


class DirectRound:
    """The steps of one direct round."""

    def __init__(self, ctx: RunContext, own: OwnDevice, number: int, attempt: int) -> None:
        self.now = RoundState(number, attempt)
        self._ctx = ctx
        self._own = own
        self._taken: list[TakenStep] = []
        self._deals: list[Deal] = []  # of each step that was begun

    async def train(self, judged: Judged | None, is_alone: Callable[[], bool] = lambda: True) -> PendingRound:
        """Take the steps. `judged`: the commit of the round before.

        `is_alone`: tells after the steps whether the next round is a direct one too.
        A stop ends the round with its last whole step. Raises Stopped or CorpusError only if there is no such step,
        and SetupError if training has diverged.
        """
        ctx = self._ctx
        now = self.now
        training = ctx.training
        initial = await now.work("evaluate", initial_loss, ctx, ctx.stop) if now.number == 1 else None
        if judged is None or judged.done():  # otherwise it is hashing these weights
            await now.work("snapshot", training.versions.digest)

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
        for step in self._ctx.training.take_steps(self._batches(halt), self._own.strategy, halt):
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
            windows = self._read(step, step_windows(ctx.config, seq_len, step, before), halt)
            at = Position(self.now.number, before, len(windows) * seq_len)
            yield windows, learning_rate(ctx.config, at)
            if ends_round(ctx.config, at, ctx.first_pass) or at.after >= last_token or time.monotonic() >= end:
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
        ctx = self._ctx
        now = self.now
        seconds = now.clock.seconds()
        loss = mean_over_targets((step.loss, step.targets) for step in self._taken)
        last = ctx.training.optimizer.steps
        work = f"{ctx.directory.run_id} {now.number} {now.attempt} {parent}"
        miner = MinerRecord(
            hotkey=self._own.miner.hotkey,
            axon=self._own.miner.axon,
            slot=ctx.corpus.manifest.max_slots - 1,
            work_id=WorkId(hashlib.sha256(work.encode()).hexdigest()),
            status="admitted",
            detail=f"direct steps {last - len(self._taken) + 1} to {last}",
            claimed_loss=loss,
            tokens=tokens,
            seconds=seconds.wait,
            sent=0.0,
            committed=seconds.wait,
            norm=self._taken[-1].norm,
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
            lr=self._taken[-1].lr,
            norm=miner.norm,
            rule=ctx.config.aggregation.rule,
            f=0,
            tokens=tokens,
            seconds=seconds,
            deal=self._whole_deal(miner.slot) or UNSET,
            bytes=Bytes(),
            miners=(miner,),
            evidence=no_evidence(ctx.config.ranking),
        )


class DirectCommit(PendingRound):
    """A direct round after its steps."""

    def __init__(self, ctx: RunContext, now: RoundState, record: RoundRecord, own: OwnDevice) -> None:
        super().__init__(ctx, now, record)
        self._own = own

    async def commit(self, record: RoundRecord, checkpoint: str | None) -> RoundRecord:
        """Hash the weights, commit the round, and store the receipts of the operator's miner."""
        ctx = self.ctx
        outbox = ctx.directory.outbox
        signer = ctx.orders.signer

        # the round's length is stored as a plan for the validator itself
        plan = Plan({signer.hotkey: record.tokens // ctx.corpus.manifest.seq_len}, PlanRecord(limit="time"))
        await off_loop(ctx.directory.ledger.store_plan, record.round, encode_plan(plan))
        record = replace(record, model=await off_loop(ctx.training.versions.digest))
        delivered = outbox.delivered()
        record, receipts = await off_loop(commit_round, ctx, record, None, checkpoint, delivered)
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
