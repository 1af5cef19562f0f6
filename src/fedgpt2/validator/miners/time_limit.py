"""How long a round waits for the miners' contributions: less than its deadline, if few miners are missing.

Once a step is possible, the round waits for no miner that is gone (`link.liveness`). For one that is merely slow, a
streaming round waits two periods, for most of which the others have data that they were given ahead. When that is used
up, it waits no longer for a miner that is silent, or that keeps missing its orders. A round with gradients waits
longer, because a late gradient is lost. No round waits for a download that can go on after it. The host gets further
time for the checks and evaluations on its device, since the step would wait for those anyway.

A few quick strangers must not cut off all others, so a round in which many are missing waits until its deadline. But
once the operator's own miner has answered, the round is known to be long enough, and waits as if few were missing.

Orders are sized as if all sequences had the usual length. While one with long sequences is missing, the limit grows in
proportion to its work. Otherwise these sequences would be late for whichever miner got them next.

An order may wait for its turn at a miner for as long as the round would wait for its answer. Then its time begins anew.
"""

import asyncio
import math
import time
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from statistics import median_low

from fedgpt2.config import ValidatorConfig
from fedgpt2.data.dataset import DataSet
from fedgpt2.errors import MinerFault
from fedgpt2.network.link.connected_miner import ConnectedMiner
from fedgpt2.network.link.interface import IssuedOrder, OrderResult, Traffic
from fedgpt2.protocol.miner_status import MinerStatus
from fedgpt2.protocol.round_record import PlanRecord
from fedgpt2.types import Hotkey
from fedgpt2.validator.plan.membership import NEWCOMERS
from fedgpt2.validator.plan.quorum import Quorum
from fedgpt2.validator.plan.roster import Roster
from fedgpt2.validator.plan.workload import OVERTIME, Workload, late_after, max_outliers

_LEAST_SECONDS = 20.0  # least time to answer for a miner that is usually in time, however fast the others are
_JOINING_SECONDS = 1.0  # least time of a round for sending the complete weights to a miner that joins
_JITTER = 1.0  # seconds by which any machine may be late, however short the streaming rounds are
_TICK = 0.25  # seconds, at most, between two checks whether the time limit has passed


@dataclass(frozen=True)
class WaitLimit:
    """When a round stops waiting. The collections name miners; `wait_limit` takes them all from the `Roster`."""

    deadline: float  # seconds
    quorum: int  # contributions after which the other orders are cancelled
    not_relied_on: Collection[Hotkey] = ()  # the round waits less for them
    needs: Quorum | None = None  # while a step needs more contributions, the round waits longer; None: one is enough
    usual: float = 0.0  # seconds that most miners should compute; after a restart, many return stored answers at once
    joining: Collection[Hotkey] = ()  # they may lack the weights
    brief: bool = False  # whether the miners stream; `usual` is then the period
    overdue: Collection[Hotkey] = ()  # they missed their last order or are often late, and get no second period
    min_miners: int = 1  # that the next round needs in order to begin
    failing: Collection[Hotkey] = ()  # they missed their last order, and are not relied on; they get no overtime
    pause: float = 0.0  # the validator's seconds between two rounds
    next_period: float = math.inf  # of the orders that streaming miners begin ahead, if it is shorter than `usual`
    last_round: float = 0.0  # its seconds, with the transfers; 0 if it had other miners
    on_trial: Collection[Hotkey] = ()  # the `failing` newcomers of a host, whose gradients may not cost it time
    lasting: bool = False  # whether the weights stay valid after the round, so that a download can outlast it
    chores: float = 0.0  # seconds for which checks and evaluations may keep the host from its order
    stretches: Mapping[Hotkey, float] = field(default_factory=dict)  # see `order_stretches`


def wait_limit(
    config: ValidatorConfig, roster: Roster, plan: PlanRecord, workload: Workload, *, lasting: bool
) -> WaitLimit:
    """Return the limit of a round in which the miners of `roster.slots` have orders by this `plan`."""
    usual = plan.seconds or 0.0
    if plan.streaming:  # the round before has sized these orders, perhaps for a longer period
        usual = max(plan.streaming.seconds, workload.stream.seconds if workload.stream else usual)
    needs = roster.quorum(config.aggregation.rule)
    failing = roster.not_relied_on & roster.missed
    return WaitLimit(
        deadline=config.round.deadline,
        quorum=needs.ample(len(roster.slots), config.round.quorum),
        not_relied_on=roster.not_relied_on,
        needs=needs,
        usual=usual,
        joining=roster.having(MinerStatus.JOINING),
        brief=bool(plan.streaming),
        overdue=roster.having(MinerStatus.UNSTEADY) | roster.missed,
        min_miners=config.round.min_miners,
        failing=failing,
        pause=workload.pause,
        next_period=plan.streaming.seconds if plan.streaming and plan.streaming.seconds < usual else math.inf,
        last_round=workload.seconds if roster.slots.keys() <= set(workload.current) else 0.0,
        on_trial=failing & roster.having(*NEWCOMERS) if roster.own else (),
        lasting=lasting,
        chores=workload.chore_seconds,
    )


def order_stretches(corpus: DataSet, orders: Sequence[IssuedOrder]) -> dict[Hotkey, float]:
    """Return the factor by which long sequences raise the work of each order. Blocking. Raises CorpusError."""
    batches = ((each.miner.hotkey, corpus.batch(each.order.assignment)) for each in orders)
    return {hotkey: int(batch.lengths.sum()) / batch.n_tokens for hotkey, batch in batches if batch.usual}


@dataclass
class Awaited:
    """An order that is under way."""

    miner: ConnectedMiner
    task: asyncio.Task[OrderResult]
    traffic: Traffic


class QuorumWait:
    """Waits until enough orders have a contribution, and then cancels the others at once.

    A callback of each task does this, because more contributions could arrive before the event loop resumes `end`.
    """

    def __init__(self, orders: Sequence[Awaited], limit: WaitLimit) -> None:
        self.reached = False
        self._orders = orders
        self._limit = limit
        # the miners that are usually in time; they get more time than the others
        self._steady = {each.miner.hotkey for each in orders}.difference(limit.not_relied_on)
        self._given: list[Awaited] = []  # the orders with a contribution
        self._refused = 0
        self._waited = 0.0
        self._answered = 0.0  # seconds waited until the latest contribution
        self._changed = asyncio.Event()
        for order in orders:
            order.task.add_done_callback(partial(self._count, order))

    async def end(self, *, timed: bool = True) -> None:
        """Wait until all tasks have ended, or until the time is up; without `timed`, there is no time limit."""
        if self._orders and not timed:
            await asyncio.wait([each.task for each in self._orders])
        while timed and (left := self._left()) > 0.0:
            began = time.monotonic()
            self._changed.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout(min(left, _TICK)):
                    await self._changed.wait()
            self._waited += min(time.monotonic() - began, 2 * _TICK)  # time in suspension does not count

    def outlasts(self, order: Awaited) -> bool:
        """Whether an order is a download that should go on if the round ends now."""
        traffic = order.traffic
        is_under_way = not (order.task.done() or order.task.cancelling() or traffic.away or traffic.queued)
        return self._limit.lasting and is_under_way and self._is_receiving(order)

    def _left(self) -> float:
        """Return the seconds that are left to wait; cancel the orders whose turn has not come in time."""
        if self.reached:
            return 0.0
        pending = [each for each in self._orders if not each.task.done()]
        stretch = max((self._limit.stretches.get(each.miner.hotkey, 1.0) for each in pending), default=1.0)
        seconds = min(self._limit.deadline, stretch * self._seconds(pending))
        for order in pending:
            if order.traffic.queued and self._waited >= seconds:
                order.task.cancel()
        queued_for = max((each.traffic.waited for each in pending if not each.traffic.queued), default=0.0)
        return seconds + min(seconds, queued_for) - self._waited

    def _seconds(self, pending: Sequence[Awaited]) -> float:
        """Return the seconds to wait in all for the `pending` orders, if there were no deadline."""
        is_urgent = self._others_run_out()
        alive = [each for each in pending if not self._is_gone(each, is_urgent=is_urgent)]
        if len(self._orders) - len(pending) + len(alive) < self._limit.min_miners:
            # the next round would wait for them anyway, so they count until their links give up
            alive = [each for each in pending if not each.traffic.away]
        if not self._given:  # nobody is kept waiting, so the links may go on trying
            return 0.0 if all(each.traffic.away for each in pending) else math.inf
        usual = late_after(max(self._answered, self._limit.usual))
        enough = self._enough(gone=len(pending) - len(alive))
        if not alive:  # if the step needs them, one more round for a restart costs as much as giving up this one
            return usual if pending and not enough else 0.0
        has_own = any(each.miner.own for each in self._given) and not any(each.miner.own for each in alive)
        if self._limit.brief and enough and (has_own or self._most_have_ended(alive)):
            return self._streaming_seconds(alive)
        if enough and self._steady and (seconds := self._newcomers_seconds(alive)) is not None:
            return seconds
        relied_on = any(map(self._is_relied_on, alive))
        if relied_on and enough and has_own and self._limit.last_round:
            return late_after(self._limit.usual + self._limit.last_round)
        if relied_on and len(alive) > len(self._orders) // 4:
            return math.inf
        if not enough:  # a step needs them, but they may also never answer
            return max(_LEAST_SECONDS, 16.0 * usual)
        return max(_LEAST_SECONDS, 4.0 * usual) if relied_on else usual

    def _newcomers_seconds(self, alive: Sequence[Awaited]) -> float | None:
        """Return the seconds that a round of gradients waits if only newcomers are missing; else None."""
        are_on_trial = all(each.miner.hotkey in self._limit.on_trial for each in alive)
        if all(map(self._is_receiving, alive)):
            if self._limit.lasting or are_on_trial:
                return 0.0
            # If they are many, a few quick miners could keep the run to themselves.
            if len(alive) <= max_outliers(len(self._orders)) or any(each.miner.is_host for each in self._given):
                return _JOINING_SECONDS
        if are_on_trial and not any(each.traffic.described for each in alive):
            return OVERTIME * self._answered
        return None

    def _streaming_seconds(self, alive: Sequence[Awaited]) -> float:
        """Return the seconds that a streaming round, whose step is possible, waits for these orders."""
        computing = [each for each in alive if not self._is_receiving(each)]
        if not computing:
            # A miner that has just returned may be nearly ready. One that missed the last round has a long download.
            is_new = any(each.miner.hotkey not in self._limit.overdue for each in alive)
            return self._free_seconds() if is_new or self._limit.lasting else _JOINING_SECONDS
        period = self._period()
        seconds = period + max(period, _JITTER)
        if any(each.miner.is_host and each.miner.hotkey not in self._limit.overdue for each in computing):
            return seconds + self._limit.chores
        if any(each.miner.hotkey not in self._limit.overdue for each in computing):
            return seconds
        overtime = 1.0 if all(each.miner.hotkey in self._limit.failing for each in computing) else OVERTIME
        return min(seconds, self._lag() + max(overtime * min(period, self._limit.next_period), _JITTER))

    def _period(self) -> float:
        ends = [max(each.traffic.sent, each.traffic.received) for each in self._given]  # in duplex rounds, either
        return max(self._limit.usual, median_low(ends))

    def _lag(self) -> float:
        """Return for how long most miners computed in this round. They have data for one period from then on."""
        return median_low(max(0.0, each.traffic.described - each.traffic.sent) for each in self._given)

    def _free_seconds(self) -> float:
        """Return how long the round can last, so that most miners still get their next orders before they are idle."""
        return self._lag() + self._period() - self._limit.pause - _TICK

    def _others_run_out(self) -> bool:
        """Whether most miners have answered a streaming round, and would be idle unless it ended now."""
        if not (self._limit.brief and 2 * len(self._given) > len(self._orders)):
            return False
        return self._waited >= max(OVERTIME * self._period(), self._free_seconds())

    def _is_gone(self, order: Awaited, *, is_urgent: bool) -> bool:
        # A process on this machine does not fall asleep by itself, so its gradient is worth waiting for.
        may_sleep = self._limit.brief or not order.miner.loopback
        usual = max(self._answered, self._limit.usual) if self._given and may_sleep else math.inf
        silent_rounds = 1 if is_urgent else 2
        return bool(order.traffic.away or order.traffic.gone(usual, silent_rounds))

    def _is_receiving(self, order: Awaited) -> bool:
        return order.miner.hotkey in self._limit.joining and not order.traffic.sent

    def _most_have_ended(self, alive: Sequence[Awaited]) -> bool:
        """Whether at least half of the steady miners have; a few quick answers must not cut off all others."""
        return bool(self._steady) and 2 * sum(each.miner.hotkey in self._steady for each in alive) <= len(self._steady)

    def _is_relied_on(self, order: Awaited) -> bool:
        """Whether a miner is steady or, in a round of newcomers such as the first, is computing."""
        hotkey = order.miner.hotkey
        computing = order.traffic.sent > 0.0 and not order.traffic.described
        return hotkey in self._steady or (not self._steady and hotkey in self._limit.joining and computing)

    def _enough(self, gone: int) -> bool:
        """Whether the contributions so far allow an optimizer step, as `step.update.choose_rule` will decide."""
        if self._limit.needs is None:
            return True
        given = len(self._given)
        strangers = sum(not each.miner.own for each in self._given)
        terms = self._limit.needs.terms(admitted=given, strangers=strangers, refused=self._refused, gone=gone)
        return given >= terms.least

    def _count(self, order: Awaited, task: asyncio.Task[OrderResult]) -> None:
        failed = not task.cancelled() and task.exception() is not None  # an error in this process: ends the round
        if not task.cancelled() and not failed:
            self._refused += isinstance(task.result().failure, MinerFault)
            if task.result().received is not None:
                self._given.append(order)
                self._answered = self._waited + _TICK
                self.reached = len(self._given) >= self._limit.quorum
        if self.reached or failed:
            for other in self._orders:
                if failed or not self.outlasts(other):
                    other.task.cancel()
        self._changed.set()
