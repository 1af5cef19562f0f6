"""Hand a leader's results to those who wait for them when its run ends: the operator, the miners and the chain."""

import gc
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

import torch

from fedgpt2.event_loop import off_loop
from fedgpt2.model.hardware import release_memory
from fedgpt2.reporting.observe.observer import Observer
from fedgpt2.validator.context import RunContext
from fedgpt2.validator.direct.switch import Switch
from fedgpt2.validator.ending import Recipients
from fedgpt2.validator.miners.epoch_pay import EpochPay
from fedgpt2.validator.news import Newsroom
from fedgpt2.validator.parts import run_end
from fedgpt2.validator.run.notices import best_notice

__all__ = ["LeaderRecipients"]


@dataclass
class LeaderRecipients(Recipients):
    """The `Recipients` of `fedgpt2 validator` and `fedgpt2 train`."""

    ctx: RunContext
    observer: Observer
    newsroom: Newsroom
    switch: Switch | None
    write_export: Callable[[], None] | None  # from the run's directory; blocking
    disconnect: Callable[[], Awaitable[None]]  # from miners and followers
    by_epochs: EpochPay | None
    keeps_run: bool = field(default=True, kw_only=True)

    async def export(self, *, is_finished: bool) -> None:
        """Say where the run stands and which weights it keeps, and export these if that is asked for."""
        ctx = self.ctx
        if not is_finished:
            following = await off_loop(ctx.directory.ledger.last_round) + 1
            self.observer.notice(f"stopped before the end of round {following}; start again to go on from there")
        if ctx.training.best and ctx.training.best.state:
            self.observer.announce(best_notice(ctx.training.best.state))
        await self.newsroom.keep_model()
        if self.write_export is None:
            return

        # beside the buffers of the training, the export would set the peak of memory
        if self.switch:
            await self.switch.dismiss()
        del ctx.training
        await off_loop(gc.collect)
        await off_loop(release_memory, torch.device("cpu"))
        await off_loop(self.write_export)

    async def deliver(self, *, is_finished: bool) -> None:
        """See `Recipients`."""
        await self.newsroom.close("ended" if is_finished else "stopped", self.observer.announce)

    async def pay(self, *, is_finished: bool) -> None:
        """See `Recipients`. After a signal, it says what is left unpaid."""
        await self.disconnect()
        self.observer.finished(await off_loop(run_end, self.ctx))
        if self.by_epochs:
            await self.by_epochs.finish(self.ctx.stop, is_over=is_finished)
