"""Hand a leader's results to those who wait for them when its run ends: the operator, the miners and the chain."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import torch
from msgspec import structs

from fedgpt2.event_loop import off_loop
from fedgpt2.model.device.memory import peak_memory
from fedgpt2.reporting.observe.observer import Observer
from fedgpt2.run.ledger.stored_end import RunEnd
from fedgpt2.validator.context import RunContext
from fedgpt2.validator.ending import Recipients
from fedgpt2.validator.mode import Mode
from fedgpt2.validator.news import Newsroom
from fedgpt2.validator.notices.best_weights import best_notice

if TYPE_CHECKING:
    from fedgpt2.validator.subnet.epoch_pay import EpochPay


@dataclass
class LeaderRecipients(Recipients):
    """The `Recipients` of `fedgpt2 validator` and `fedgpt2 train`."""

    ctx: RunContext
    observer: Observer
    newsroom: Newsroom
    mode: Mode
    write_export: Callable[[], None] | None  # from the run's directory; blocking
    disconnect: Callable[[], Awaitable[None]]  # from miners and followers
    by_epochs: "EpochPay | None"
    keeps_run: bool = field(default=True, kw_only=True)

    async def export(self, *, is_finished: bool) -> str:
        """Say where the run stands and which weights it keeps, and export these if that is asked for."""
        ctx = self.ctx
        if not is_finished:
            following = await off_loop(ctx.directory.ledger.last_round) + 1
            self.observer.notice(f"stopped before the end of round {following}; start again to go on from there")
        if ctx.training.best and ctx.training.best.state:
            self.observer.announce(best_notice(ctx.training.best.state))
        await self.newsroom.keep_model()
        if self.write_export is None:
            return ""

        # beside the buffers of the training, the export would set the peak of memory
        await self.mode.release()
        await off_loop(ctx.buffers.free, torch.device("cpu"))
        await off_loop(self.write_export)
        folder = ctx.directory.path / "export"
        return str(folder) if await off_loop(folder.exists) else ""

    async def deliver(self, *, is_finished: bool) -> None:
        """See `Recipients`."""
        await self.newsroom.close("ended" if is_finished else "stopped", self.observer.announce)

    async def pay(self, outcome: RunEnd, *, is_finished: bool) -> None:
        """See `Recipients`. After a signal, it says what is left unpaid."""
        await self.disconnect()
        if outcome.is_finished and not is_finished:
            self.observer.announce("no round was added, so the run keeps its earlier end")
        self.observer.finished(structs.replace(outcome, peak_mb=peak_memory() / 1e6))
        if self.by_epochs:
            await self.by_epochs.finish(self.ctx.stop, is_over=is_finished)
