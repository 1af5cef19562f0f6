"""How long a round waits for the miners' contributions: less than its deadline, if few miners are missing.

An order may wait for its turn at a miner for as long as the round would wait for its answer. Then its time begins anew.
"""

import asyncio
import time
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from functools import partial

from fedgpt2.aggregation.registry import fewest, quorum
from fedgpt2.config import ValidatorConfig
from fedgpt2.errors import MinerFault
from fedgpt2.link.base import OrderResult, Traffic
from fedgpt2.plan.workload import exceptions, latest
from fedgpt2.protocol.miner_status import MinerStatus
from fedgpt2.types import Hotkey
from fedgpt2.validator.miners.roster import Roster

__all__ = ["QuorumWait", "WaitLimit", "wait_limit"]

_LEAST_SECONDS = 20.0  # least time to answer for a miner that is usually in time, however fast the others are
_JOINING_SECONDS = 1.0  # least time of a round for sending the complete weights to a miner that joins
_TICK = 0.25  # seconds, at most, between two checks whether the time limit has passed
Fewest = Callable[[int, int], int]
"""Fewest contributions for an optimizer step, given the numbers of refused and of absent miners; see `Terms.least`."""


@dataclass(frozen=True)
class WaitLimit:
    """When a round stops waiting: after `deadline` seconds, at `quorum` contributions, or earlier if few are missing.

    `not_relied_on`: see `Roster`; these miners may lack an order, and the round waits less
    for them. `fewest`: while a step needs more contributions, the round waits longer. `usual`: seconds that most miners
    are expected to compute. Without it, a round after a restart would end too early, because most miners
    then return stored answers at once. `joining`: those of them that may lack the weights; if they are few, the
    round does not wait until they have them. `brief`: the miners have text for only one more round, so once a step is
    possible, the round waits for nobody who is late.
    """

    deadline: float
    quorum: int
    not_relied_on: Collection[Hotkey] = ()
    fewest: Fewest = lambda _refused, _absent: 1
    usual: float = 0.0
    joining: Collection[Hotkey] = ()
    brief: bool = False


def wait_limit(config: ValidatorConfig, roster: Roster, *, usual: float, brief: bool = False) -> WaitLimit:
    """Return the limit of a round in which the miners of `roster.slots` have orders; for the rest see `WaitLimit`."""
    rule, asked, not_relied_on = config.aggregation.rule, len(roster.slots), roster.not_relied_on
    absent = len(not_relied_on.difference(roster.slots))
    return WaitLimit(
        deadline=config.round.deadline,
        quorum=quorum(rule, asked, config.round.quorum, absent),
        not_relied_on=not_relied_on,
        fewest=partial(fewest, rule, asked + absent),
        usual=usual,
        joining=roster.having(MinerStatus.JOINING),
        brief=brief,
    )


class QuorumWait:
    """Waits until enough tasks have returned a contribution, and then cancels the others at once.

    A callback of each task does this, because more contributions could arrive before the event loop resumes `end`.
    """

    def __init__(
        self,
        tasks: Mapping[asyncio.Task[OrderResult], Traffic],
        steady: Collection[asyncio.Task[OrderResult]],
        limit: WaitLimit,
        joining: Collection[asyncio.Task[OrderResult]] = (),
    ) -> None:
        """`steady`: the tasks of miners that are usually in time; they get more time than the others."""
        self.reached = False
        self._tasks = tasks
        self._steady = steady
        self._joining = joining
        self._limit = limit
        self._missing = limit.quorum  # contributions
        self._ended: list[asyncio.Task[OrderResult]] = []
        self._waited = 0.0
        self._answered = 0.0  # seconds waited until the latest contribution
        for task in tasks:
            task.add_done_callback(self._count)

    async def end(self, *, timed: bool = True) -> None:
        """Wait until all tasks have ended, or until the time is up; without `timed`, there is no time limit."""
        if self._tasks and not timed:
            await asyncio.wait(self._tasks)
        while timed and (left := self._left()) > 0.0:
            began = time.monotonic()
            await asyncio.wait(self._tasks, timeout=min(left, _TICK))
            self._waited += min(time.monotonic() - began, 2 * _TICK)  # time in suspension does not count

    def _left(self) -> float:
        """Return the seconds that are left to wait; cancel the orders whose turn has not come in time."""
        seconds, waits = self._seconds(), [0.0]
        for task, traffic in self._tasks.items():
            if traffic.queued and self._waited >= seconds:
                task.cancel()
            elif not (traffic.queued or task.done()):
                waits.append(traffic.waited)
        return seconds + min(seconds, max(waits)) - self._waited

    def _seconds(self) -> float:
        """Return the seconds to wait in all: less than the deadline if few miners are missing and the rest are fast."""
        deadline = self._limit.deadline
        left = [task for task in self._tasks if not task.done()]
        away = all(self._tasks[task].away for task in left)
        if not left or (away and (not self._answered or self._enough())):
            return 0.0
        if not self._answered:
            return deadline
        receiving = all(task in self._joining and not self._tasks[task].sent for task in left)
        if self._limit.brief and self._enough() and self._most_have_answered():
            return min(deadline, _JOINING_SECONDS if receiving else latest(self._limit.usual))
        if receiving and self._steady and len(left) <= exceptions(len(self._tasks)) and self._enough():
            return min(deadline, _JOINING_SECONDS)
        usual, steady = latest(max(self._answered, self._limit.usual)), any(map(self._is_relied_on, left))
        if steady and len(left) > len(self._tasks) // 4:
            return deadline
        if not self._enough():  # a step needs them, but they may also never answer
            return min(deadline, max(_LEAST_SECONDS, 16.0 * usual))
        return min(deadline, max(_LEAST_SECONDS, 4.0 * usual) if steady else usual)

    def _most_have_answered(self) -> bool:
        """Whether at least half of the steady miners have; a few quick answers must not cut off all others."""
        return 2 * sum(task in self._steady for task in self._ended) >= max(1, len(self._steady))

    def _is_relied_on(self, task: asyncio.Task[OrderResult]) -> bool:
        """Whether a miner is steady or, in a round of newcomers such as the first, is computing."""
        traffic = self._tasks[task]
        computing = traffic.sent > 0.0 and not traffic.described
        return task in self._steady or (not self._steady and task in self._joining and computing)

    def _enough(self) -> bool:
        """Whether the contributions so far allow an optimizer step."""
        refused = sum(isinstance(task.result().failure, MinerFault) for task in self._ended)
        given = [task for task in self._ended if task.result().received is not None]
        absent = len(self._limit.not_relied_on) - sum(task not in self._steady for task in given)
        return len(given) >= self._limit.fewest(refused, absent)

    def _count(self, task: asyncio.Task[OrderResult]) -> None:
        failed = not task.cancelled() and task.exception() is not None  # an error in this process: ends the round
        if not task.cancelled() and not failed:
            self._ended.append(task)
            if task.result().received is not None:
                self._missing -= 1
                self._answered = self._waited + _TICK
                self.reached = self._missing <= 0
        if self.reached or failed:
            for other in self._tasks:
                other.cancel()
