"""Train directly while the operator's machine works alone, and in checked rounds while others take part.

The two need different buffers, perhaps on different devices. So a change writes a checkpoint, frees all buffers, and
loads the checkpoint into new ones. Connections, ledger and display stay as they are.
"""

import asyncio
import gc
import time
from collections.abc import Awaitable
from contextlib import AbstractAsyncContextManager, AsyncExitStack, suppress
from typing import Protocol

import torch

from fedgpt2.config import ValidatorConfig
from fedgpt2.errors import CorpusError, SetupError
from fedgpt2.event_loop import Stopped, off_loop, until_stopped
from fedgpt2.model.hardware import release_memory
from fedgpt2.model.lora.frozen import load_base
from fedgpt2.model.state import FlatState
from fedgpt2.network.link.base import ConnectedMiner
from fedgpt2.protocol.miner_status import MinerStatus
from fedgpt2.reporting.observe.observer import Observer
from fedgpt2.system.storage.mps import one_at_a_time
from fedgpt2.types import Hotkey
from fedgpt2.validator.context import RunContext
from fedgpt2.validator.direct.round import DirectRound, OwnDevice
from fedgpt2.validator.leading import Judged
from fedgpt2.validator.miners.discovery import Discovery
from fedgpt2.validator.miners.outage import Outage
from fedgpt2.validator.round_state import PendingRound
from fedgpt2.validator.step.training import Training

__all__ = ["OwnMachine", "Switch"]

_RETURN_SECONDS = 30.0  # for a friend to restart, before the rounds are direct again; each change costs a checkpoint


class OwnMachine(Protocol):
    """The operator's devices. They work in one of two ways, for as long as its context lasts."""

    axon: str  # the address of their miner
    name: str  # by which the screens show it

    def computing(self) -> AbstractAsyncContextManager[OwnDevice]:
        """Let them compute for this process."""

    def mining(self, config: ValidatorConfig, validator: Hotkey) -> AbstractAsyncContextManager[torch.device]:
        """Run them as a miner for `validator` only; yields its device. Raises SetupError if both do not fit."""

    async def started(self, connecting: Awaitable[None]) -> None:
        """Wait until their miner is connected. Raises SetupError if it ends before that."""


class Switch:
    """Chooses the kind of each round. `ctx.training` must be set up for direct rounds; `aclose` ends the own miner."""

    def __init__(self, ctx: RunContext, machine: OwnMachine, discovery: Discovery, observer: Observer) -> None:
        self._ctx = ctx
        self._machine = machine
        self._discovery = discovery
        self._observer = observer
        self._device = ctx.training.weights.device
        shape = ctx.config.model.shape
        self._base = load_base(shape, self._device) if shape.lora else None  # kept, so that no change reads it again
        self._working = AsyncExitStack()  # holds one of the machine's two contexts
        self._own: OwnDevice | None = None  # while that is `computing`

    async def aclose(self) -> None:
        """End the processes of the operator's devices."""
        self._own = None
        await self._working.aclose()

    async def dismiss(self) -> None:
        """Disconnect the own miner without a notice, and end its processes."""
        self._discovery.release(self._machine.axon, "not needed", quiet=True)
        await self.aclose()

    async def to_checked(self, judged: Judged | None) -> bool:
        """Prepare for a checked round, whoever is there; return False if this machine cannot run one."""
        if self._ctx.training.is_direct:
            await self._change(judged, direct=False)
        return not self._ctx.training.is_direct

    async def direct_round(
        self, number: int, attempt: int, judged: Judged | None, outage: Outage
    ) -> PendingRound | None:
        """Train round `number` if it is a direct one; otherwise prepare for a checked one, and return None.

        `judged`: the commit of the round before. Raises Stopped, and what `DirectRound.train` and `outage` raise.
        """
        ctx = self._ctx
        is_alone = number == 1 or self._is_alone()  # before round 1, there is no checkpoint to change by
        if is_alone != ctx.training.is_direct:
            await self._change(judged, direct=is_alone)
        if not ctx.training.is_direct:
            return None
        if self._own is None:
            self._own = await until_stopped(ctx.stop, self._working.enter_async_context(self._machine.computing()))
            await off_loop(ctx.directory.ledger.record_name, self._own.miner.hotkey, self._machine.name)
            self._observer.named(self._own.miner.hotkey, self._machine.name)
        while True:
            direct = DirectRound(ctx, self._own, number, attempt)
            try:
                return await direct.train(judged, self._has_no_others)
            except CorpusError as error:
                pause = outage.pause_after(error, now=time.monotonic(), miners=1)
                await until_stopped(ctx.stop, asyncio.sleep(pause))

    def _is_alone(self) -> bool:
        """Whether every other miner is left out, or has been away for a while."""
        ctx = self._ctx
        if not self._has_no_others():
            return False
        if ctx.training.is_direct and ctx.workload.asked == (ctx.membership.host,):
            return True
        # While the run streams, the own miner holds unsent steps, and a friend that has vanished can return cheaply.
        return ctx.membership.seconds_alone() > _RETURN_SECONDS and not ctx.workload.stream

    def _has_no_others(self) -> bool:
        """Whether every other miner that is connected is left out."""
        others = {each.hotkey for each in self._others()}
        return all(self._ctx.membership.member(hotkey, others).status is MinerStatus.LEFT_OUT for hotkey in others)

    def _others(self) -> list[ConnectedMiner]:
        return [each for each in self._ctx.collector.miners if each.axon != self._machine.axon]

    async def _change(self, judged: Judged | None, *, direct: bool) -> None:
        """Set the run up for the other kind of round. It stays direct if this machine cannot run checked rounds."""
        ctx = self._ctx
        if judged is not None:
            await judged
        await off_loop(ctx.directory.save_last, ctx.training, ctx.config.checkpoint.keep)
        await ctx.collector.downloads.cancel()
        await self.dismiss()
        del ctx.training
        await off_loop(gc.collect)
        await off_loop(release_memory, self._device)

        place = None if direct else await self._start_miner()
        ctx.training = await off_loop(self._load, place or self._device, direct=place is None)
        if direct:
            self._observer.notice("no other machine takes part, so this one trains directly again")
        elif place is not None:
            self._observer.explain(f"with other machines, all work is checked; the validator computes on {place}")

    async def _start_miner(self) -> torch.device | None:
        """Start the own miner, and return the validator's device; if that fails, tell everybody and return None."""
        ctx = self._ctx
        try:
            place = await self._working.enter_async_context(self._machine.mining(ctx.config, ctx.orders.signer.hotkey))
            with suppress(Stopped):  # the caller needs the buffers again, also in order to stop
                await until_stopped(ctx.stop, self._machine.started(ctx.collector.wait_for(self._machine.axon)))
        except SetupError as error:
            await self.aclose()
            self._observer.notice(f"training goes on alone, because with other machines {error}")
            why = "the host cannot check the work of other machines at present; its terminal says why"
            for miner in self._others():
                ctx.collector.tell(miner, why)
                ctx.membership.leave_out(miner.hotkey, why)
            return None
        return place

    @one_at_a_time()
    def _load(self, device: torch.device, *, direct: bool) -> Training:
        config = self._ctx.config
        training = Training(config, device, FlatState(config.model.shape.schema()), direct=direct)
        self._ctx.directory.restore(training, self._observer.notice)
        return training
