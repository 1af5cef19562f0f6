"""The mode in which miners get orders, and the validator checks their work. `round` has the steps of such a round."""

import asyncio
import time
from contextlib import suppress

from fedgpt2.errors import SetupError
from fedgpt2.event_loop import Stop, Stopped, cancel_all, off_loop, until_stopped
from fedgpt2.run.ledger.stored_end import EndCause, StoredEnd
from fedgpt2.validator.gpu_sharing import reserve_memory
from fedgpt2.validator.leader_role import Leading
from fedgpt2.validator.miner_selection import await_own_miners
from fedgpt2.validator.miners.collector import Collector
from fedgpt2.validator.miners.outage import NoGradientError
from fedgpt2.validator.miners.ports import addresses_of
from fedgpt2.validator.mode import Finish, Mode, PendingRound, Turn, store_attempt
from fedgpt2.validator.plan.workload import Workload
from fedgpt2.validator.ranking.table import doubts_in
from fedgpt2.validator.round import JudgedRound, lead_round, take_step
from fedgpt2.validator.round_state import Decided, RoundState

_RETURN_SECONDS = 10.0  # after a restart, for the miners with unsent steps to connect; they try every 4 seconds
_POLL_SECONDS = 0.5

_Leading = asyncio.Task[tuple[Leading, Decided]]  # a round up to its step


class CheckedRounds(Mode):
    """Rounds with any miners. A signal leaves the round in progress running, for `close` or `abandon`."""

    first_wait = "looking for miners"
    _leading: _Leading | None = None

    @property
    def overlaps(self) -> bool:  # type: ignore[override]
        """See `Mode`."""
        return self.ctx.config.round.overlap

    async def begin(self, done: int) -> EndCause | None:
        """Wait for the operator's miners, and take up the exact checks that are open."""
        ctx = self.ctx
        if not self.machine:
            with suppress(Stopped):
                await until_stopped(ctx.stop, await_own_miners(ctx.config, ctx.collector))
        await off_loop(ctx.checks.lead_after, done, ctx.directory.ledger.records)
        if self.may_share_gpu:  # a miner on this machine could otherwise take the memory first
            await off_loop(reserve_memory, ctx.training, len(addresses_of(ctx.config)))
        ctx.uploads.pull()
        return await super().begin(done)

    async def next_round(self, turn: Turn) -> PendingRound:
        """See `Mode`. It also raises NoGradientError and NoMinersError."""
        return await self._take_step(self._lead(turn, everyone=turn.has_failed), unless=self.ctx.stop)

    async def failed(self, turn: Turn, error: SetupError) -> None:
        """Choose the next attempt's number. Planned orders that took too long become smaller."""
        if not isinstance(error, NoGradientError):
            return
        ctx = self.ctx
        ctx.workload.add_failures(error.miners)
        attempt = turn.attempt
        if ctx.config.epochs and error.asked < len(ctx.collector.miners):  # others must get the last sequences
            await off_loop(ctx.directory.ledger.drop_plans, turn.number)
            attempt += 1
        turn.attempt = error.next_attempt(attempt)
        if error.late and not ctx.config.data.windows:
            ctx.workload.shrink((issued.miner.hotkey, issued.tokens) for issued in error.late)
            await off_loop(ctx.directory.ledger.drop_plans, turn.number)
            turn.attempt = max(turn.attempt, attempt + 1)
        await store_attempt(ctx.directory, turn.attempt)

    @property
    def has_unsent(self) -> bool:
        """See `Mode`."""
        collector = self.ctx.collector
        return collector.may_order and any(miner.hotkey in self.ctx.workload.unsent for miner in collector.miners)

    async def abandon(self) -> None:
        """See `Mode`."""
        leading = self._leading
        self._leading = None
        await cancel_all([leading] if leading else [])

    async def close(self, turn: Turn, end: StoredEnd, finish: Finish) -> None:
        """Collect unsent steps and settle checks. The round that a signal has found in progress comes first."""
        if self._leading:
            await finish(await self._take_step(self._leading, unless=turn.time_up))
        if await self._needs_closing_round(turn, end):
            await finish(await self._take_step(self._lead(turn), unless=turn.time_up))

    def _lead(self, turn: Turn, *, everyone: bool = False) -> _Leading:
        if self.discovery:
            self.discovery.probe_leaving()
        now = RoundState(turn.number, turn.attempt)
        self._leading = asyncio.create_task(lead_round(self.ctx, now, turn.judged, everyone=everyone))
        return self._leading

    async def _take_step(self, leading: _Leading, unless: Stop) -> PendingRound:
        """Wait for the round in progress, and take its step. `unless` raises Stopped, and lets the round go on."""
        await until_stopped(unless, asyncio.wait([leading]))
        self._leading = None
        role, decided = leading.result()
        return JudgedRound(self.ctx, role, await take_step(self.ctx, role, decided))

    async def _needs_closing_round(self, turn: Turn, end: StoredEnd) -> bool:
        """Return whether a further round would collect unsent steps or settle checks, and prepare for it if so."""
        ctx = self.ctx
        if turn.is_over or turn.is_failing or not ctx.collector.may_order:
            return False
        if end.cause is not EndCause.EARLY_STOP:
            return self.has_unsent
        if turn.judged is None and not end.is_complete:  # an earlier start was killed during this end
            await until_stopped(turn.time_up, _await_unsent(ctx.collector, ctx.workload))
        return bool(doubts_in(ctx.ranking.table).open_checks) or (self.has_unsent and not end.is_complete)


async def _await_unsent(collector: Collector, workload: Workload) -> None:
    """Give the miners that hold unsent steps some seconds to connect."""
    returned_by = time.monotonic() + _RETURN_SECONDS
    while time.monotonic() < returned_by:
        if {miner.hotkey for miner in collector.miners}.issuperset(workload.unsent):
            return
        await asyncio.sleep(_POLL_SECONDS)
