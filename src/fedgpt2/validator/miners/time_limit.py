"""How long a round waits for the miners' contributions: less than its deadline, if few miners are missing.

Once a step is possible, the round waits for no miner that is gone (`link.dial`). For one that is merely slow, a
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
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from statistics import median_low

from fedgpt2.config import ValidatorConfig
from fedgpt2.data.dataset import DataSet
from fedgpt2.errors import Culprit, EmptyShareError, MinerFault, NoMinersError, Reason, SetupError
from fedgpt2.network.link.interface import ConnectedMiner, IssuedOrder, OrderResult, Traffic
from fedgpt2.protocol.miner_status import MinerStatus
from fedgpt2.protocol.round_record import PlanRecord, RoundRecord
from fedgpt2.reporting.observe.text import many
from fedgpt2.types import Hotkey
from fedgpt2.validator.plan.membership import NEWCOMERS, still_receiving
from fedgpt2.validator.plan.quorum import Quorum
from fedgpt2.validator.plan.roster import Roster
from fedgpt2.validator.plan.workload import OVERTIME, Workload, late_after, max_outliers
from fedgpt2.validator.step.admission import AdmissionResult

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


# --- Handle rounds without a gradient or without a quorum: report why, and decide how long to go on asking the miners.

FIRST_PAUSE, _LONGEST_PAUSE = 1.0, 4.0  # seconds before the miners are asked again; the pause doubles each time
_LASTING = frozenset({Reason.WRONG_MANIFEST, Reason.UNKNOWN_CALLER})  # failures that last until a setting is changed
_ON_SUBNET = _LASTING - {Reason.UNKNOWN_CALLER}  # on a subnet, miners soon learn of a new validator
_ADVICE = {
    Reason.WRONG_MANIFEST: (
        "give each miner a copy of this data set and the same --data.source, unless it gets the data by --data.share"
    ),
    Reason.UNKNOWN_CALLER: "start the miners with --axon.validators {validator}",
    Reason.STALE_REQUEST: "set the clocks of validator and miners",
    Reason.NORM_BOUND: "check --limits.gradient_norm",
    Reason.STALE_ORDER: "the run directory is older than the miners' journals, a higher attempt follows",
    Reason.STALE_TERM: "if that validator is gone, use `fedgpt2 promote` with a higher --term",
    Reason.LATE: "check --round.deadline",
    Reason.NON_FINITE: "lower --optimizer.lr",
}


def attempt_after_refusal(attempt: int) -> int:
    """Return the next attempt number after a miner refused orders because it has stored a higher one.

    That happens after the run directory was restored from a backup, or if earlier attempts ended without a commit. Unix
    time is higher than all numbers before, and nobody can drive it up.
    """
    return max(attempt + 1, int(time.time()))


class NoGradientError(SetupError):
    """No gradient was admitted in a round, so nothing of the round is committed."""

    def __init__(self, number: int, results: Sequence[AdmissionResult]) -> None:
        """`results`: those of all orders; each has a failure."""
        failures = [each.failure for each in results if each.failure is not None]
        first = {failure.reason: failure for failure in reversed(failures)}
        advice = next((_ADVICE[reason] for reason in first if reason in _ADVICE), "see what the miners print")
        advice = advice.format(validator=results[0].result.issued.order.sender if results else "")
        whys = "; ".join(map(str, first.values()))
        super().__init__(f"round {number}: no gradient from {many(len(failures), 'miner')} ({whys}); {advice}")
        self.asked = len(failures)
        self.miners = [each.result.issued.miner.hotkey for each in results]
        self.late = [each.result.issued for each in results if each.failure and each.failure.reason is Reason.LATE]
        self.reasons = frozenset(first)
        # a miner that refuses a request for its time has not read the order
        self._culprits = {failure.culprit for failure in failures if failure.reason is not Reason.STALE_REQUEST}
        self.receiving = any(_receiving(each) for each in results)

    def next_attempt(self, attempt: int) -> int:
        """Return the attempt number (part of each order) with which the miners are asked again.

        It stays the same if the network or a wrong clock caused all failures, late answers included: the miners can
        then send the gradients that they have already computed.
        """
        if Reason.STALE_ORDER in self.reasons:
            return attempt_after_refusal(attempt)
        return attempt if self._culprits <= {Culprit.NETWORK} else attempt + 1


class NoQuorumError(SetupError):
    """A round had too few admitted gradients for an honest majority. It is committed, but has no step."""

    def __init__(self, record: RoundRecord) -> None:
        admitted = sum(miner.admitted for miner in record.miners)
        reasons = ", ".join(sorted({miner.reason for miner in record.miners if miner.reason}))
        super().__init__(
            f"outage: round {record.round} has no step, because it needs {2 * record.f + 1} gradients, and only "
            f"{admitted} of {len(record.miners)} were admitted ({reasons}); repair or stop the other miners"
        )


def _receiving(each: AdmissionResult) -> bool:
    """Whether a miner is still receiving the weights."""
    traffic, order = each.result.traffic, each.result.issued.order
    reason = each.failure.reason if each.failure else None
    mirrored = bool(order.mirror) or traffic.bytes_mirrored is not None
    return still_receiving(reason, traffic.sent, traffic.bytes_down, mirror=mirrored)


class Outage:
    """A time without a step, because text, miners or gradients are missing.

    The run gives up after `axons.wait_seconds` if it has taken no optimizer step yet, else after `run.give_up_seconds`.
    This time begins anew while a miner is still receiving the weights: over a slow link, that may take several rounds.
    """

    def __init__(
        self,
        config: ValidatorConfig,
        notice: Callable[[str], None],
        *,
        began: float,
        stepped: bool,
        first_pause: float = FIRST_PAUSE,
    ) -> None:
        """`began`: when the round began, in seconds; `stepped`: whether the run has taken an optimizer step."""
        self._limit = (config.run.give_up_seconds or math.inf) if stepped else config.axons.wait_seconds
        self._lasting = _ON_SUBNET if config.chain.netuid else _LASTING
        self._notice = notice
        self._began = began
        self._first_pause = self._pause = first_pause
        self._told: set[object] = set()

    def pause_after(self, error: SetupError, *, now: float, miners: int) -> float:
        """Report `error` (each kind once), and return the seconds to wait before the round is tried again.

        `now`: by the clock of `began`; `miners`: how many the run expects, connected or not. Raises `error` if waiting
        cannot help or the time is up.
        """
        receiving = isinstance(error, NoGradientError) and error.receiving
        # the first time, the round had miners, so the outage begins now
        if receiving or not (self._told or isinstance(error, NoMinersError)):
            self._began = now
        left = self._began + self._limit - now
        if left < self._first_pause or self._lasts(error, miners):
            raise error
        kind = error.reasons if isinstance(error, NoGradientError) else type(error)
        if kind not in self._told:
            self._notice(f"{error}; asking again")
        self._told.add(kind)
        pause, self._pause = self._pause, min(2 * self._pause, _LONGEST_PAUSE)
        return min(pause, left)

    def _lasts(self, error: SetupError, miners: int) -> bool:
        """Whether waiting cannot help. It can help if some miners were not asked yet: they may accept the order."""
        if isinstance(error, NoGradientError):
            return error.reasons <= self._lasting and error.asked == miners
        return isinstance(error, EmptyShareError)
