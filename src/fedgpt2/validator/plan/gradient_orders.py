"""How much text does each miner get in a round of gradients?

Each order is sized from the miner's measured speed, so that all miners finish together and compute for nine tenths of
the round. These limits come first; `PlanRecord.limit` names the one that kept the miners waiting:

    growth     an order has at most twice the tokens of the miner's last one; the first has 8 windows; without a work
               log, it stops growing where its audit would be unfair (`bounds`)
    batch      all orders together have no more tokens than are useful in one round (`schedule.round_tokens`)
    share      under a robust rule, each of n miners gets at most 4 / (3 n) of the tokens: a quarter at most a third;
               the bound rises to all tokens as audits verify the miner's work (`Trust.history`)
    text       a round has at most one epoch; a miner that cannot read epochs has only the pages of its slot
    deadline   an order is planned for at most half of `--round.deadline`
    end        the last round has the tokens that are left of `--tokens`

`growth` and `share` limit what a miner gains by answering at once with junk, which looks infinitely fast.

With `--data.windows`, every miner gets that many windows; only one that would delay the round gets fewer.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from statistics import fmean, median_high, median_low

from msgspec import Struct

from fedgpt2.config import ValidatorConfig
from fedgpt2.protocol.round_record import Limit, PlanRecord
from fedgpt2.types import Hotkey, Trust
from fedgpt2.validator.plan.schedule import FIRST_WINDOWS, round_tokens
from fedgpt2.validator.plan.speed import Speed
from fedgpt2.validator.plan.workload import Workload, late_after, upper_quartile

_COMPUTING = 0.9  # share of a round in which miners should compute
DEADLINE_SHARE = 0.5  # share of the deadline for which orders are planned
_MAX_WINDOWS = 1 << 16  # an order lists its windows, and must fit into a message
_FASTEST = 1e-9  # seconds per token of a miner that answered at once
_BISECTIONS = 40
_ROUNDING = 1e-6  # windows; a number that floats miss by less counts as reached

# for --data.windows
_ENOUGH = 3.0  # seconds; a miner that needs no longer than this gets all windows
_SURE = 10.0  # seconds; a miner's first answer counts as slow only if it takes longer, because starting takes a while
_MARGIN = 0.8  # a slow miner gets as much text as it can process in this fraction of the time allowed
_RANKED = 3  # from so many miners on, they are compared and audited
_LEAST = 0.5  # least fraction of the windows if miners are ranked; with less, an honest gradient may look like a fake


class Plan(Struct, frozen=True, omit_defaults=True):
    """The orders of a round: the number of windows for each miner, 0 if it has no text or is left out."""

    windows: dict[Hotkey, int]
    record: PlanRecord
    outside: tuple[Hotkey, ...] = ()  # the miners that the planner would rather do without; see `lineup`
    token_factor: float = 1.0  # the tokens that the others are expected to need for a loss, relative to one machine
    parting: dict[Hotkey, str] = {}  # the miners that hand in their steps now and are left out then, with the reasons


@dataclass(frozen=True)
class Worker:
    """A miner's speed and limits, counted in sequences."""

    seconds: float | None  # of computing per window; None if not known
    transfer: float  # seconds
    grown: int  # most windows by the limit on growth
    room: int  # most windows of its slot
    history: float = 0.0  # see `Trust`

    @property
    def most(self) -> int:
        return min(self.grown, self.room)

    def finish(self, windows: int) -> float:
        """Return the seconds from an order of `windows` sequences until its answer has arrived."""
        return self.transfer + windows * (self.seconds or 0.0)

    def within(self, seconds: float) -> int:
        """Return the number of sequences that the miner can answer within `seconds`, from 1 to its limit `most`.

        A miner of unknown speed gets its limit.
        """
        if self.seconds is None:
            return max(1, self.most)
        return max(1, min(int((seconds - self.transfer) / self.seconds + _ROUNDING), self.most))


def plan_round(
    config: ValidatorConfig,
    workload: Workload,
    hotkeys: Sequence[Hotkey],
    seq_len: int,
    room: Mapping[Hotkey, int],
    *,
    timed: bool = True,
    robust: bool = True,
    trust: Mapping[Hotkey, Trust] | None = None,
    bounds: Mapping[Hotkey, int] | None = None,
    whole_batch: bool = False,
) -> Plan:
    """Return the plan of a round that does not stream: each miner's number of sequences.

    `config`: the resolved settings.
    `workload`: the tokens so far, and the measured speeds and links.
    `hotkeys`: the miners of the round.
    `seq_len`: the tokens of a sequence.
    `room`: the most sequences that some miners can get; the others are taken to have enough data.
    `timed`: whether a slow miner gets fewer sequences than `--data.windows`; simulated miners share one machine.
    `robust`: whether the aggregation rule tolerates hostile miners, so that no miner may have too large a share.
    `trust`: the audit history of some miners, which lifts the cap on their share.
    `bounds`: the most tokens of an order for the miners without a work log.
    `whole_batch`: whether to fill the scheduled batch even if a smaller one would keep the miners busy. The orders of
    miners of unknown speed then come on top of the batch.
    """
    able = [hotkey for hotkey in hotkeys if room.get(hotkey) != 0]
    if not able:
        return Plan(dict.fromkeys(hotkeys, 0), PlanRecord(limit="text"))
    trust = trust or {}
    bounds = bounds or {}
    miners = [
        _worker(workload.speed(key), seq_len, room.get(key, _MAX_WINDOWS), trust.get(key, Trust()), bounds.get(key))
        for key in able
    ]
    if fixed := config.data.windows:
        wanted = _fixed(fixed, workload if timed else Workload(), able, seq_len)
        windows = [min(count, room.get(hotkey, count)) for hotkey, count in zip(able, wanted, strict=True)]
        limit: Limit = "fixed" if windows == wanted and 0 not in room.values() else "text"
    else:
        windows, limit = _sized(config, workload, miners, seq_len, robust=robust, whole_batch=whole_batch)
    given = dict.fromkeys(hotkeys, 0) | dict(zip(able, windows, strict=True))
    return Plan(given, _record(miners, windows, workload.pause, limit))


def _worker(speed: Speed, seq_len: int, room: int, trust: Trust, bound: int | None) -> Worker:
    """Return a miner's `speed` and limits in sequences of `seq_len` tokens; `plan_round` explains the others."""
    seconds = None if speed.pace is None else max(speed.pace, _FASTEST) * seq_len
    grown = FIRST_WINDOWS if speed.most is None else speed.most // seq_len
    if bound is not None:
        grown = min(grown, bound // seq_len)
    return Worker(seconds, speed.transfer, max(1, grown), min(room, _MAX_WINDOWS), trust.history)


def _sized(
    config: ValidatorConfig,
    workload: Workload,
    miners: Sequence[Worker],
    seq_len: int,
    *,
    robust: bool,
    whole_batch: bool,
) -> tuple[list[int], Limit]:
    """Return for each miner the sequences with which all finish together, and the name of the limit that applied.

    The total is bounded by the scheduled batch, and by what is left of `--tokens`, which the last round may slightly
    exceed. Every miner gets at least one sequence, even if the total then exceeds its bound.
    `plan_round` explains the arguments.
    """
    useful = max(1, round_tokens(config, workload.tokens) // seq_len)
    left = -((workload.tokens - config.tokens) // seq_len) if config.tokens else useful
    total = min(useful, left)
    fair = max(1, total // len(miners))  # the most for a miner whose speed is not known

    def orders(seconds: float) -> list[int]:
        wanted = [min(each.within(seconds), fair if each.seconds is None else total) for each in miners]
        return bounded(wanted, [each.history for each in miners]) if robust else wanted

    def in_batch(seconds: float) -> int:
        # beside a host, a newcomer's first orders come on top of the batch, because they may never be answered
        counts = zip(miners, orders(seconds), strict=True)
        return sum(count for each, count in counts if each.seconds is not None or not whole_batch)

    known = [each for each in miners if each.seconds is not None] or miners
    transfer = median_high(each.transfer for each in known)
    # the length of a round in which transfers and pause leave the share `_COMPUTING` for computing
    goal = transfer + (transfer + workload.pause) * _COMPUTING / (1 - _COMPUTING)
    goal = max(goal, upper_quartile([each.finish(1) for each in known]))
    if whole_batch:
        goal = max(goal, min(each.finish(useful) for each in known))
    # the last quarter of the miners must not be late for a round in which the others could get no more text
    longest = min(
        goal, DEADLINE_SHARE * config.round.deadline, upper_quartile([each.finish(each.most) for each in known])
    )
    if in_batch(longest) > total:  # bisect for the length of the round whose orders just fill the batch
        low = 0.0
        high = longest
        for _ in range(_BISECTIONS):
            middle = (low + high) / 2
            if in_batch(middle) <= total:
                low = middle
            else:
                high = middle
        if left < useful:
            return orders(high), "end"  # rather a few tokens more than one more round
        return orders(low), _limit(miners, orders(low), low) or "batch"
    windows = orders(longest)
    return windows, _limit(miners, windows, goal) or ("deadline" if longest < goal else "time")


def _limit(miners: Sequence[Worker], windows: Sequence[int], seconds: float) -> Limit | None:
    """Return the per-miner cap ("text", "growth" or "share") that kept an order shorter than `seconds`, or None.

    The first in this list wins if several apply. "growth" also applies while no miner's speed is known.
    `windows`: the sequences of each miner's order.
    """
    found: set[Limit] = {"growth"} if all(miner.seconds is None for miner in miners) else set()
    for miner, count in zip(miners, windows, strict=True):
        if miner.seconds is not None and count == miner.grown < miner.room and miner.finish(count + 1) <= seconds:
            found.add("growth")
        elif count == miner.room and miner.finish(count + 1) <= seconds:
            found.add("text")
        elif count < miner.within(seconds) and count >= max_share(miner.history, sum(windows), len(windows)):
            found.add("share")
    first: tuple[Limit, ...] = ("text", "growth", "share")
    return next((limit for limit in first if limit in found), None)


def _fixed(windows: int, workload: Workload, hotkeys: Sequence[Hotkey], seq_len: int) -> list[int]:
    """Return the size of each order under `--data.windows`: `windows` sequences, or fewer for a slow miner.

    A miner is slow if, by its speed in `workload`, it would need over twice as long as most miners of the last round.
    """
    tokens = windows * seq_len
    paces = [pace for hotkey in workload.asked if (pace := workload.speed(hotkey).pace) is not None]
    usual = math.inf if not paces else upper_quartile(paces) if len(paces) > _RANKED else median_low(paces)
    allowed = max(_ENOUGH, late_after(tokens * usual))
    least = _LEAST if len(workload.asked) >= _RANKED else 0.0

    def share(speed: Speed) -> float:
        needed = tokens * (speed.pace or 0.0)
        slow = needed > (allowed if len(speed.paces) > 1 else max(allowed, _SURE))
        return max(least, _MARGIN * allowed / needed) if slow else 1.0

    return [max(1, int(windows * share(workload.speed(hotkey)) + _ROUNDING)) for hotkey in hotkeys]


def _record(miners: Sequence[Worker], windows: Sequence[int], pause: float, limit: Limit) -> PlanRecord:
    """Return a plan's record, with the expected seconds of computing and their share of the round.

    `miners`, `windows`: the speeds, and the sequences of each order.
    `pause`: the validator's seconds between two rounds.
    `limit`: the name of what has kept the orders from being larger.
    """
    known = [(each, count) for each, count in zip(miners, windows, strict=True) if each.seconds is not None]
    if not known:
        return PlanRecord(limit=limit)
    waited_for = [each.finish(count) - each.transfer for each, count in known]
    computing = fmean(count * (each.seconds or 0.0) for each, count in known)
    whole = max(each.finish(count) for each, count in known) + pause
    return PlanRecord(
        limit=limit, seconds=round(upper_quartile(waited_for), 4), computing=round(min(1.0, computing / whole), 3)
    )


def bounded(wanted: Sequence[int], histories: Sequence[float]) -> list[int]:
    """Cut the `wanted` orders, in sequences, until none exceeds the bound that the function `max_share` gives it.

    A hostile quarter of the miners then has at most a third of the sequences.
    `histories`: for each miner, from 0 (new) to 1 (audits have long confirmed its work).
    """
    windows = list(wanted)
    total = 0
    while total != (total := sum(windows)):
        most = (max_share(history, total, len(windows)) for history in histories)
        windows = [min(count, bound) for count, bound in zip(windows, most, strict=True)]
    return windows


def max_share(history: float, total: int, miners: int) -> int:
    """Return the maximum order of one among n `miners` that share `total` sequences.

    A newcomer gets 4 / (3 n) of them. That rises to all as its `history` of passed audits goes from 0 to 1.
    """
    newcomer = 4 * total // (3 * miners)
    return newcomer + int(history * max(0, total - newcomer))
