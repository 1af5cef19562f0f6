"""Conclude from the records of the rounds which miners are unsteady, and until when they are suspended.

A miner harms a round if its answer is missing or late, so that the round takes longer or has no optimizer step. It does
not matter whose fault this is. A miner that harmed 2 of its last 6 rounds is `unsteady` and gets no orders for 3
rounds. If it then harms another round, it gets none for 15 rounds, and each later time for 31. After each pause it gets
orders again, but as long as it is unsteady, rounds do not need its answer, nor wait long for it. A pause changes
neither the miner's reliability in the ranking nor the number of hostile miners that the aggregation tolerates.

Where the planner sizes the orders, a slow or absent miner gets less work instead. It becomes unsteady in the same way,
but does harm only from its third missed order in a row, when smaller orders have not helped. Streaming rounds wait for
such a miner only while the others have work. They suspend it after 128 misses in a row, and its pauses do not grow.

Waiting for a turn, while the miner works for other runs, is no harm and never leads to a pause. But anyone can say that
it is busy. So a miner that keeps a round waiting much longer than most, or whose turn does not come, also becomes
unsteady.

If the run sends updates of the weights, a miner on a slow connection may need many rounds to receive the complete
weights. It gets no pause for that, but for at most 63 rounds, and only if it receives at least 8 MiB in each. If there
is a mirror, it may receive them from there. With planned codecs or streaming, rounds do not wait for such a miner,
so 64 KiB are enough, and it has twice the rounds: the weights that it began with may have been replaced.
"""

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

from fedgpt2.errors import Reason
from fedgpt2.plan.workload import OVERTIME, latest
from fedgpt2.protocol.messages import MAX_UPDATES
from fedgpt2.protocol.round_record import MinerRecord, PlanRecord, RoundRecord
from fedgpt2.types import Hotkey
from fedgpt2.validator.miners.rotation import Stay

__all__ = ["History", "Suspensions"]

_MEMORY = 6  # a miner is judged by its last 6 rounds with an order
_TOO_OFTEN = 2  # a miner that harmed at least so many of these rounds is unsteady
_PAUSES = (3, 15, 31)  # length of a miner's first, second and each later pause, in rounds
_FORGIVEN = 62  # a pause that begins more than so many rounds after the last one ended counts as the first again
_SLOW = frozenset({None, Reason.LATE, Reason.TIMED_OUT, Reason.UNREACHABLE, Reason.CUT_OFF})  # or away; None: admitted
_LAST_MOMENT = 0.8  # an answer after this fraction of the time limit is late

_PROGRESS = 8 << 20  # bytes in a round; a miner that receives fewer may only pretend to (buffers on the way hold some)
_PLANNED_PROGRESS = 64 << 10  # well above an order; a round whose answers are ready gives a newcomer only a second


def still_receiving(
    reason: str | None, sent: float | None, bytes_down: int, *, mirror: bool = False, least: int = _PROGRESS
) -> bool:
    """Whether a miner failed because it needs longer than a round to receive the weights, and received `least` bytes.

    `mirror`: whether it could get them from a mirror; then only the miner knows how many it received.
    """
    return reason == Reason.TIMED_OUT and not sent and (mirror or bytes_down >= least)


@dataclass
class History:
    """How a miner behaved in its last rounds, and its pauses (rounds without an order)."""

    costs: tuple[bool, ...] = ()  # for each of its last rounds with an order: whether it harmed the round
    delays: tuple[bool, ...] = ()  # the same: whether it harmed the round, or kept it waiting for its turn
    times: int = 0  # number of its pauses
    until: int = 0  # last round of its latest pause
    receiving: int = 0  # rounds in which it was still receiving the complete weights, less those with an answer since
    missed: int = 0  # its last orders in a row without an admitted answer
    stay: Stay = field(default_factory=Stay)

    def add(
        self, number: int, *, cost: bool, delay: bool = False, receiving: bool = False, patience: int = MAX_UPDATES
    ) -> None:
        """Add a round in which the miner had an order; `cost`: it harmed the round; `delay`: it kept it waiting.

        `patience`: the most rounds for `receiving` the complete weights.
        """
        self.costs, self.delays = (*self.costs, cost)[-_MEMORY:], (*self.delays, cost or delay)[-_MEMORY:]
        self.receiving = self.receiving + 1 if receiving else max(0, self.receiving - (not cost))
        if not cost:
            self.until = min(self.until, number)  # if it got an order in a pause and did no harm, the pause ends
        elif sum(self.costs) >= _TOO_OFTEN and not (receiving and self.receiving <= patience):
            self.times = 0 if number > self.until + _FORGIVEN else self.times
            self.until = number + _PAUSES[min(self.times, len(_PAUSES) - 1)]
            self.times += 1

    @property
    def unsteady(self) -> bool:
        """Whether the miner harmed or delayed too many of its last rounds."""
        return sum(self.delays) >= _TOO_OFTEN


class Suspensions:
    """The `History` of each miner, by the records of the rounds."""

    def __init__(
        self,
        records: Iterable[RoundRecord] = (),
        deadline: float | None = None,
        *,
        updates: bool = False,
        mirror: bool = False,
        planned: bool = False,
    ) -> None:
        """`deadline`: time limit of a round in seconds; None: answers never count as late, as in simulations.

        `updates`: whether the run sends updates, so that the complete weights can be received over several rounds;
        `mirror`: whether miners can get them from a mirror; `planned`: whether the planner chooses codecs.
        """
        self._deadline = deadline
        self._updates = updates
        self._mirror = mirror
        self._planned = planned
        self.histories: dict[Hotkey, History] = {}
        for record in records:
            self.add(record.round, record.reason, record.miners, record.plan)

    def add(
        self, number: int, reason: str | None, miners: Sequence[MinerRecord], plan: PlanRecord | None = None
    ) -> None:
        """Add the record of a round; `reason`: why its optimizer step was skipped or reduced, if it was."""
        streaming = bool(plan and plan.streaming)
        updates, planned = self._updates or streaming, self._planned or streaming
        least, patience = (_PLANNED_PROGRESS, 2 * MAX_UPDATES) if planned else (_PROGRESS, MAX_UPDATES)
        answered = [miner for miner in miners if miner.admitted]
        allowed = self._allowed([miner.seconds - miner.waited for miner in answered], len(miners))
        if plan and plan.streaming:  # miners that are ahead answer at once, which makes nobody else late
            allowed = max(allowed, OVERTIME * plan.streaming.seconds)
        adapts = plan is not None and plan.limit != "fixed" and reason != "too_few"
        longest = latest(_usual([miner.seconds for miner in answered], len(miners)))
        for miner in miners:
            late = miner.admitted and miner.seconds - miner.waited > allowed
            delay = miner.reason == Reason.BUSY or (miner.waited > 0.0 and miner.seconds > longest)
            cost = late or _missing(miner, step_lost=reason == "too_few")
            receiving = still_receiving(miner.reason, miner.sent, miner.bytes_down, mirror=self._mirror, least=least)
            history = self.histories.setdefault(miner.hotkey, History())
            if cost and adapts and (streaming or miner.reason in _SLOW) and not miner.at_fault:
                delay = not (streaming and receiving)  # the round has not waited for a newcomer
                cost = not miner.admitted and history.missed >= (patience if streaming else _TOO_OFTEN)
                history.times = 0 if streaming else history.times
            history.missed = 0 if miner.admitted else history.missed + 1
            history.add(number, cost=cost, delay=delay, receiving=receiving and updates, patience=patience)
            history.stay = history.stay.after(number, miner)

    def _allowed(self, seconds: Sequence[float], orders: int) -> float:
        """Return the seconds after which an answer counts as late; arguments as for `_usual`."""
        if self._deadline is None:
            return math.inf
        return min(_LAST_MOMENT * self._deadline, latest(_usual(seconds, orders)))


def _usual(seconds: Sequence[float], orders: int) -> float:
    """Return the time within which three quarters of the `orders` were answered; `seconds`: those of the answers."""
    most = orders - orders // 4
    return sorted(seconds)[most - 1] if 0 < most <= len(seconds) else math.inf


def _missing(miner: MinerRecord, *, step_lost: bool) -> bool:
    """Whether the miner's contribution was not admitted and this harmed the round."""
    if miner.admitted or miner.reason == Reason.BUSY:
        return False
    return step_lost or (miner.status == "failed" and miner.reason != Reason.CANCELLED)
