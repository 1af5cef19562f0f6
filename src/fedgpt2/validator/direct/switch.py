"""Train directly while the operator's machine works alone, and in checked rounds while others take part.

The two need different buffers, perhaps on different devices. So a change writes a checkpoint, frees all buffers, and
loads the checkpoint into new ones. Connections, ledger and display stay as they are.
"""

from contextlib import AsyncExitStack, suppress

import torch

from fedgpt2.config import ValidatorConfig
from fedgpt2.errors import SetupError
from fedgpt2.event_loop import Stopped, off_loop, until_stopped
from fedgpt2.model.lora.frozen import load_base
from fedgpt2.model.state import FlatState
from fedgpt2.network.link.base import ConnectedMiner
from fedgpt2.protocol.miner_status import MinerStatus
from fedgpt2.reporting.ledger.stored_end import StoredEnd
from fedgpt2.reporting.observe.observer import Observer
from fedgpt2.system.storage.mps import one_at_a_time
from fedgpt2.validator.checked import CheckedRounds
from fedgpt2.validator.context import RunContext
from fedgpt2.validator.direct.round import DirectRound
from fedgpt2.validator.miners.discovery import Discovery
from fedgpt2.validator.mode import Judged, OwnDevice, OwnMachine, PendingRound, Turn
from fedgpt2.validator.step.training import Training

__all__ = ["DirectRounds"]

_RETURN_SECONDS = 30.0  # for a friend to restart, before the rounds are direct again; each change costs a checkpoint


class DirectRounds(CheckedRounds):
    """The mode of `fedgpt2 train`. `ctx.training` must be set up for direct rounds."""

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
        ctx.buffers.training = await off_loop(self._load, place or self._device, direct=place is None)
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
