"""Let miners on the validator's machine compute their next gradient while their last one is checked.

Hashing gradients and weights takes the host much longer than the optimizer step takes a GPU. So a round has a shortcut:

1. While the miners compute, they get drafts of their next orders.
2. When their gradients are in shared memory, the validator predicts the next weights (`candidate_weights`).
3. The miners begin the drafts at these weights (`miner.speculation`).

The round itself uses nothing of the candidate. It copies and hashes the signed gradients, admits and aggregates them,
and asks the loss gate, as always. If the next order then names other weights or other text, a miner starts again. So
no gradient is stale, and nothing unchecked is committed.
"""

import asyncio
import time
from collections import deque
from collections.abc import AsyncIterator, Callable, Collection, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass

from fedgpt2.event_loop import Threads, off_loop
from fedgpt2.network.link.interface import IssuedOrder
from fedgpt2.network.link.shared_memory.bodies import SharedBody, SharedScratch
from fedgpt2.network.link.shared_memory.client import SharedMemory
from fedgpt2.protocol.round_record import RoundRecord
from fedgpt2.protocol.shared_memory import Candidate, Draft
from fedgpt2.types import Hotkey
from fedgpt2.validator.plan.gradient_orders import Plan
from fedgpt2.validator.plan.schedule import Overheads, Position

_REMEMBERED = 9  # rounds whose times are kept; so many that an evaluation or a checkpoint does not count
_THREADS = Threads("speculating")

ComputeCandidate = Callable[[Sequence[SharedBody], SharedScratch], SharedBody | None]


@dataclass(frozen=True)
class NextRound:
    """The round that follows if all gradients of the present one are admitted."""

    position: Position
    plan: Plan
    orders: Sequence[IssuedOrder]


class Speculator:
    """Takes the shortcut in the rounds of one run, and measures the validator's times for the planner."""

    def __init__(self, memory: SharedMemory) -> None:
        self._memory = memory
        self._next: NextRound | None = None
        self._measured: deque[Overheads] = deque(maxlen=_REMEMBERED)
        self._last: tuple[float, float] | None = None  # when the last candidate was begun, and its seconds

    def reaches(self, miners: Collection[Hotkey]) -> bool:
        """Whether all these miners share memory with the validator."""
        clients = self._memory.clients
        return self._memory.candidate.available and all(key in clients and clients[key].is_open for key in miners)

    @property
    def overheads(self) -> Overheads | None:
        """The usual times of the last rounds; None before one is measured."""
        measured = self._measured.copy()
        return Overheads.usual(measured) if measured else None

    def take_plan(self, position: Position, miners: Collection[Hotkey]) -> Plan | None:
        """Return the plan of the drafts, if the run has come to their `position` with the same miners."""
        drafted = self._next
        self._next = None
        if drafted is None or drafted.position != position or set(drafted.plan.windows) != set(miners):
            return None
        return drafted.plan

    @asynccontextmanager
    async def during(
        self,
        orders: Sequence[IssuedOrder],
        judged: asyncio.Future[RoundRecord] | None,
        draft: Callable[[], NextRound | None],
        candidate: ComputeCandidate,
    ) -> AsyncIterator[None]:
        """Speculate while the caller collects the answers to `orders`; `draft` and `candidate` run in threads.

        `candidate` needs the buffers and the ranking of the round before, so it waits until that is `judged`. The
        context in turn waits for `candidate`, because admission uses the same buffers.
        """
        collected = asyncio.Event()

        async def speculate() -> None:
            self._next = drafted = await off_loop(draft)
            for issued in drafted.orders if drafted else ():
                self._memory.clients[issued.miner.hotkey].send(Draft(issued.order))
            if judged is not None:
                await asyncio.wait({judged})
            self._end_cycle()
            if drafted and (gradients := await self._gradients(orders, collected)):
                await self._publish(candidate, gradients, drafted)

        task = asyncio.create_task(speculate())
        try:
            yield
            collected.set()
            self._memory.arrived.set()
            await task
        finally:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)

    async def _gradients(self, orders: Sequence[IssuedOrder], collected: asyncio.Event) -> list[SharedBody] | None:
        """Wait until all answers are in shared memory; None if the round goes on without that."""
        while True:
            self._memory.arrived.clear()
            announced = (self._memory.clients[each.miner.hotkey].gradient(each.work_id) for each in orders)
            gradients = [each for each in announced if each is not None]
            if len(gradients) == len(orders):
                return gradients
            if collected.is_set():
                return None
            await self._memory.arrived.wait()

    async def _publish(self, candidate: ComputeCandidate, gradients: Sequence[SharedBody], drafted: NextRound) -> None:
        began = time.monotonic()
        self._memory.may_copy.clear()
        try:
            weights = await _THREADS.run(candidate, gradients, self._memory.candidate)
        finally:
            self._memory.may_copy.set()
        if weights is not None:
            for issued in drafted.orders:
                self._memory.clients[issued.miner.hotkey].send(Candidate(weights.body), weights)
            self._last = (began, time.monotonic() - began)

    def _end_cycle(self) -> None:
        if self._last is not None:
            began, pause = self._last
            self._measured.append(Overheads(pause, time.monotonic() - began))
            self._last = None
