"""Follow a leader: join at one of its checkpoints, then repeat, audit and commit each round."""

import asyncio
from collections.abc import Awaitable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import TypeVar

from fedgpt2.errors import PeerError, SetupError, printable
from fedgpt2.event_loop import off_loop, until_stopped
from fedgpt2.model.device.memory import trim_heap_if_due
from fedgpt2.protocol.following import PastRound, RunStatement, statement_digest
from fedgpt2.protocol.messages import Envelope
from fedgpt2.reporting.observe.observer import Observer
from fedgpt2.validator.context import RunContext
from fedgpt2.validator.followers.blob_folder import BlobFolder
from fedgpt2.validator.followers.catch_up import common_round, ended_checks, next_past_round, take_slots
from fedgpt2.validator.followers.checkpoints import blobs_of
from fedgpt2.validator.followers.client import Leader, OutOfStepError, Progress
from fedgpt2.validator.followers.fairness import Fairness
from fedgpt2.validator.followers.fetcher import Fetched, Fetcher, SignedCheckpoint
from fedgpt2.validator.followers.follower_round import Following
from fedgpt2.validator.followers.replay import Replay
from fedgpt2.validator.followers.reports import Reporter, Trail
from fedgpt2.validator.followers.signed_round import Finding, InvalidRoundError, SignedRound
from fedgpt2.validator.followers.witnesses import Witnesses
from fedgpt2.validator.miner_knowledge import read_rounds
from fedgpt2.validator.ranking.table import doubts_in
from fedgpt2.validator.round import judge_round, take_step, train_round

T = TypeVar("T")


class Follower:
    """Follows one leader, as long as that keeps its settings. Only requests are ever cancelled, never a round."""

    _trail: Trail  # since the last checkpoint that was loaded

    def __init__(
        self,
        ctx: RunContext,
        leader: Leader,
        run: tuple[Envelope, RunStatement],
        folder: BlobFolder,
        reporter: Reporter,
        witnesses: Witnesses,
        observer: Observer,
    ) -> None:
        lease = ctx.directory.buffers.lease
        self.ctx = ctx
        self.replay = Replay(run[1], ctx.training, folder, lease)
        self.progress = Progress(leader)
        self._folder = folder
        self._leader = leader
        self._run = run[0]
        self._fetcher = Fetcher(leader, run[0], ctx.config, folder, lease)
        self._reporter = reporter
        self._witnesses = witnesses
        self._observer = observer
        self._fairness = Fairness()
        self._least = 0  # the earliest round after which to join

    async def follow(self) -> None:
        """Join, and follow until the run is over. Raises OutOfStepError, and Stopped after the rounds that arrived."""
        self.progress.reach(None)
        if (start := await self._join()) is None:
            return
        queue: asyncio.Queue[Fetched] = asyncio.Queue()
        previous = start.statement.statement or statement_digest(start.envelope)
        rounds = self._fetcher.rounds(start.statement.round, previous, queue)
        fetching = asyncio.create_task(self._asked(rounds))
        try:
            while fetched := await _next(queue, fetching):
                await self._round(fetched, newest=queue.empty())
        finally:
            fetching.cancel()
            await asyncio.gather(fetching, return_exceptions=True)
        await self._witnesses.finish()
        await self.progress.tell()

    async def _asked(self, request: Awaitable[T]) -> T:
        return await until_stopped(self.ctx.stop, request)

    async def _join(self) -> SignedCheckpoint | None:
        """Take the leader's state, and the ledger that leads to it; None if the run has ended."""
        directory, ledger = self.ctx.directory, self.ctx.directory.ledger
        await self._fetcher.release(1 << 62, set())
        common = await self._asked(common_round(self._leader, ledger, self._witnesses.compare))
        start = await self._asked(self._fetcher.checkpoint(max(common, self._least)))
        if start is None:
            return None
        number, last = start.statement.round, await off_loop(ledger.last_round)
        history = await self._asked(self._leader.history(common, number - common))  # before anything is discarded
        if common < last:
            self._observer.notice(f"the leader does not have {_rounds(common + 1, last)} of this ledger: discarded")
        await off_loop(self._rewind, common)
        while (reached := await off_loop(ledger.last_round)) < number:
            history = (
                history if reached == common else await self._asked(self._leader.history(reached, number - reached))
            )
            await off_loop(self._add_past, history.rounds[: number - reached])
        if number and start.statement.model != await off_loop(ledger.model_after, number):
            raise OutOfStepError("its checkpoint is not that of its history")
        await self._load(start)
        await off_loop(directory.save_last, self.ctx.training, self.ctx.config.checkpoint.keep)
        self._least = 0
        self.progress.reach((number, (await off_loop(ledger.statements.of, number)).head))
        unchecked = f"; {_rounds(common + 1, number)}: taken from the leader, unchecked" if common < number else ""
        self._observer.notice(f"following {self._leader.hotkey} from round {number + 1} on{unchecked}")
        return start

    def _rewind(self, number: int) -> None:
        ctx = self.ctx
        ctx.directory.rewind(number, ctx.config)
        known = read_rounds(ctx.config, ctx.directory.ledger)
        ctx.ranking.go_back_to(known.ranking.table)
        ctx.kept_checks.restore(doubts_in(ctx.ranking.table).open_checks, self._leader.hotkey)
        self.ctx = replace(ctx, membership=known.membership, workload=known.workload, gain=known.gain)

    def _add_past(self, rounds: Sequence[PastRound]) -> None:
        """Commit the next rounds of the leader's history. Blocking. Raises OutOfStepError if they are not the next."""
        if not rounds:
            raise OutOfStepError("its history ends before its checkpoint")
        ctx = self.ctx
        ledger = ctx.directory.ledger
        for past in rounds:
            record, unaudited, signed = next_past_round(past, ledger, ctx.config.ranking)
            ctx.checks.forget(ended_checks(record))  # the next round cancels them
            ctx.known.note(record)
            take_slots(ledger, record)
            ctx.recorder.commit(unaudited, signed, with_receipts=False)

    async def _load(self, checkpoint: SignedCheckpoint) -> None:
        try:
            await off_loop(self.replay.load, checkpoint.statement)
        except PeerError as error:
            raise OutOfStepError(f"its checkpoint is invalid: {error}") from error
        self._trail = Trail(checkpoint.envelope, checkpoint.statement)

    async def _round(self, fetched: Fetched, *, newest: bool) -> None:
        """Repeat, audit and commit a round. `newest`: no later round has arrived."""
        ctx, signed, number = self.ctx, fetched.signed, fetched.signed.record.round
        compare = partial(self._compare_checkpoint, fetched)
        role = Following(ctx, signed, self.replay, self._fairness, self._folder, newest=newest, before_saving=compare)
        self._trail.add(signed.envelope, fetched.blobs)
        try:
            decided = await train_round(ctx, role)
            stepped = await take_step(ctx, role, decided)
        except InvalidRoundError as error:
            await self._report(signed, [Finding("wrong_step", printable(str(error)))])
            self._least = number
            raise OutOfStepError(f"its round {number} cannot be repeated") from error
        except PeerError as error:
            advice = "use the same version of fedgpt2 as the leader"
            raise SetupError(f"the leader's round {number} cannot be repeated ({error}); {advice}") from error
        await self._report(signed, role.findings)
        record = await judge_round(ctx, role, stepped)
        self.progress.wants_checkpoint = not (self.replay.in_step and self._trail.messages)
        self.progress.reach((number, signed.statement.ledger_head))
        self._observer.round_done(record)
        self._witnesses.ask(signed)
        await self._fetcher.release(number, self._trail.blobs)
        await off_loop(trim_heap_if_due, number)

    async def _compare_checkpoint(self, fetched: Fetched) -> None:
        """If the round has come with a checkpoint, compare the state with it, and go on from the leader's."""
        if (checkpoint := fetched.checkpoint) is None:
            return
        stated = checkpoint.statement
        with suppress(PeerError):  # `_load` raises it again
            findings = await off_loop(list, self.replay.compare(stated))
            self._trail.add(checkpoint.envelope, list(blobs_of(stated)))
            await self._report(fetched.signed, findings)
        await self._load(checkpoint)

    async def _report(self, signed: SignedRound, findings: Sequence[Finding]) -> None:
        number, trail = signed.record.round, self._trail
        for finding in findings:
            if finding.proof and trail.messages:
                manifest = self.ctx.corpus.manifest.to_bytes()  # it shows whether all tokens are targets
                await self._reporter.report(number, finding, [self._run, *trail.messages], trail.blobs, manifest)
            else:
                await self._reporter.report(number, finding._replace(proof=False), [signed.envelope])


async def _next(queue: asyncio.Queue[Fetched], fetching: asyncio.Task[None]) -> Fetched | None:
    """Return the next round; once all that arrived are taken, None if `fetching` has ended, or raise its error."""
    if queue.empty() and not fetching.done():
        taking = asyncio.create_task(queue.get())
        try:
            await asyncio.wait({taking, fetching}, return_when=asyncio.FIRST_COMPLETED)
            if taking.done():
                return taking.result()
        finally:
            taking.cancel()
    return fetching.result() if queue.empty() else queue.get_nowait()


def _rounds(first: int, last: int) -> str:
    return f"rounds {first} to {last}" if first < last else f"round {last}"
