"""Train directly while the operator's machine works alone, and in checked rounds while others take part.

The two need different buffers, perhaps on different devices. So a change writes a checkpoint, frees all buffers, and
loads the checkpoint into new ones. Connections, ledger and display stay as they are.
"""

import asyncio
import gc
import math
import time
from contextlib import AbstractAsyncContextManager, AsyncExitStack
from typing import Protocol

import torch

from fedgpt2.config import ValidatorConfig
from fedgpt2.errors import CorpusError, SetupError
from fedgpt2.event_loop import off_loop, until_stopped
from fedgpt2.link.base import ConnectedMiner
from fedgpt2.model.hardware import release_memory
from fedgpt2.model.lora.frozen import load_base
from fedgpt2.model.state import FlatState
from fedgpt2.observe.observer import Observer
from fedgpt2.plan.workload import UNNEEDED_SECONDS
from fedgpt2.types import Hotkey
from fedgpt2.validator.context import RunContext
from fedgpt2.validator.direct.round import DirectRound, OwnDevice
from fedgpt2.validator.leading import Judged
from fedgpt2.validator.miners.discovery import Discovery
from fedgpt2.validator.miners.outage import Outage
from fedgpt2.validator.step.training import Training

__all__ = ["OwnMachine", "Switch"]

_RETURN_SECONDS = 30.0  # for a friend to restart, before the rounds are direct again; each change costs a checkpoint
_SAMPLE_SECONDS = 60.0  # between two texts that the model writes; the device trains on nothing meanwhile


class OwnMachine(Protocol):
    """The operator's devices. They work in one of two ways, for as long as its context lasts."""

    axon: str  # the address of their miner
    name: str  # by which the screens show it

    def computing(self) -> AbstractAsyncContextManager[OwnDevice]:
        """Let them compute for this process."""

    def mining(self, config: ValidatorConfig) -> AbstractAsyncContextManager[torch.device]:
        """Run them as a miner; yields the validator's device. Raises SetupError if there is no room for both."""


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
        # Times by the monotonic clock. A resumed group gets the time to connect again.
        self._checked_until = time.monotonic() + _RETURN_SECONDS if len(ctx.workload.asked) > 1 else -math.inf
        self._ignored_until: dict[Hotkey, float] = {}
        self._next_sample = -math.inf
        self._first_pass = 0  # tokens; counted before the first direct round

    async def aclose(self) -> None:
        """End the processes of the operator's devices."""
        self._own = None
        await self._working.aclose()

    async def direct_round(
        self, number: int, attempt: int, judged: Judged | None, outage: Outage
    ) -> DirectRound | None:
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
        self._first_pass = self._first_pass or await off_loop(ctx.corpus.training_tokens)
        while True:
            direct = DirectRound(ctx, self._own, number, attempt, self._first_pass)
            try:
                await direct.train(judged, with_sample=time.monotonic() >= self._next_sample)
            except CorpusError as error:
                pause = outage.pause_after(error, now=time.monotonic(), miners=1)
                await until_stopped(ctx.stop, asyncio.sleep(pause))
                continue
            if direct.now.record.sample is not None:
                self._next_sample = time.monotonic() + _SAMPLE_SECONDS
            return direct

    def _is_alone(self) -> bool:
        """Whether no other miner that the planner might use has been connected lately."""
        now = time.monotonic()
        workload = self._ctx.workload
        self._ignored_until |= dict.fromkeys(workload.unneeded, now + UNNEEDED_SECONDS)
        for hotkey, until in list(self._ignored_until.items()):
            if now >= until:
                workload.speeds.pop(hotkey, None)  # so that the planner measures it anew
            if now >= until or hotkey in workload.asked:
                del self._ignored_until[hotkey]
        if any(each.hotkey not in self._ignored_until for each in self._others()):
            self._checked_until = now + _RETURN_SECONDS
        # a friend that has vanished from a streaming run can still return without the complete weights
        return now > self._checked_until and (self._ctx.training.is_direct or not workload.vanished_in)

    def _others(self) -> list[ConnectedMiner]:
        return [each for each in self._ctx.collector.miners if each.axon != self._machine.axon]

    async def _change(self, judged: Judged | None, *, direct: bool) -> None:
        """Set the run up for the other kind of round. It stays direct if checked rounds do not fit this machine."""
        ctx = self._ctx
        if judged is not None:
            await judged
        await off_loop(ctx.directory.save_last, ctx.training, ctx.config.checkpoint.keep)
        self._discovery.release(self._machine.axon, "not needed", quiet=True)
        await self.aclose()
        del ctx.training
        await off_loop(gc.collect)
        await off_loop(release_memory, self._device)

        place = None if direct else await self._start_miner()
        ctx.training = await off_loop(self._load, place or self._device, direct=place is None)
        if direct:
            self._observer.notice("no other machine takes part, so this one trains directly again")
        elif place is not None:
            self._observer.notice(f"with other machines, all work is checked; the validator computes on {place}")
            await until_stopped(ctx.stop, ctx.collector.wait_for(self._machine.axon))

    async def _start_miner(self) -> torch.device | None:
        """Return the validator's device beside the own miner; if there is no room, tell everybody and return None."""
        try:
            return await self._working.enter_async_context(self._machine.mining(self._ctx.config))
        except SetupError as error:
            self._observer.notice(f"training goes on alone, because with other machines {error}")
            for miner in self._others():
                self._ctx.collector.tell(miner, "the validator's machine has no room to check the work of others")
                self._ignored_until[miner.hotkey] = time.monotonic() + UNNEEDED_SECONDS
            self._checked_until = -math.inf
            return None

    def _load(self, device: torch.device, *, direct: bool) -> Training:
        config = self._ctx.config
        training = Training(config, device, FlatState(config.model.shape.schema()), direct=direct)
        self._ctx.directory.restore(training, self._observer.notice)
        return training
