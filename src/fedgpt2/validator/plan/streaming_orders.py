"""How much text does each miner get in a streaming round, and which steps does it take?

Each miner gets the text that it computes in one period, and all take the same number of steps, so that their changes
are equally long (`forecast.local_steps`). An order names the next one, which the miner begins at once;
so this round's plan decides the sizes of the next. If checks or an evaluation delay the host, the others' next orders
grow by that time, so that they need not wait for it (`slack_of`).
"""

import math
from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from statistics import median_low

from msgspec import UNSET, structs

from fedgpt2.config import ValidatorConfig
from fedgpt2.protocol.round_record import Limit, PlanRecord, StreamRecord
from fedgpt2.protocol.streaming import BITS, LEAVING_SECONDS, Fragment
from fedgpt2.training.optim.streaming_hyperparameters import equal_miners, outer_momentum
from fedgpt2.types import Hotkey
from fedgpt2.validator.plan.forecast import Machine, Run, gap, local_steps, min_period, patience
from fedgpt2.validator.plan.gradient_orders import DEADLINE_SHARE, Plan, bounded
from fedgpt2.validator.plan.lineup import Lineup
from fedgpt2.validator.plan.schedule import (
    FIRST_WINDOWS,
    Position,
    exchanges_left,
    is_over,
    round_tokens,
    streaming_rate,
)
from fedgpt2.validator.plan.speed import GROWTH, Lead, Speed
from fedgpt2.validator.plan.workload import Workload

_ROUNDING = 0.1  # windows; measured speeds differ a little, so a number that is missed by less counts as reached
_CLOSING_PERIODS = 3.0  # that the upload of all fragments should take at most
_MAX_STRETCH = LEAVING_SECONDS / 2  # of an order beside the host's chores; a signal must find time to collect it
_LAST_SECONDS = LEAVING_SECONDS / 10  # of computing in the round before a stop; the round in progress needs the rest
_IN_STEP = 0.25  # periods by which a miner may answer later than most
_CATCHING_UP = 1 / 3  # of the rest, in each round; a smaller order shows two rounds later, so more would overshoot


@dataclass(frozen=True)
class StreamTerms:
    """The settings and measurements by which all orders of a streaming round are sized."""

    config: ValidatorConfig  # resolved
    workload: Workload  # has the tokens so far, the measured speeds, and what the last orders have announced
    run: Run
    number: int  # of the round
    histories: Mapping[Hotkey, float] | None = None  # see `Trust.history`; None: shares have no bound
    hosts: Collection[Hotkey] = ()  # a miner that has answered may at once get as large an order as these
    may_close: bool = True  # whether the last streaming round exchanges all fragments
    closes: bool = False  # whether this round does so, although the run's length is not reached
    goes_on: bool = True  # whether the run streams after this round
    behind: Collection[Hotkey] = ()  # These miners lack the weights of the last round, and so may not answer.
    stops: bool = False  # whether the validator ends after this round


def plan_streaming(terms: StreamTerms, lineup: Lineup, room: Mapping[Hotkey, int]) -> Plan:
    """Return the plan of a streaming round: each miner's sequences now and next, and the inner and outer step.

    `terms`: the round's settings and measurements.
    `lineup`: the miners that work, their exchange, and the seconds that the round should take.
    `room`: the most sequences that some miners can get.
    """
    workload = terms.workload
    seq_len = terms.run.seq_len
    machines = lineup.machines
    exchange = lineup.exchange
    inside = lineup.inside.values()
    period = _whole_period(lineup.estimate.period, min_period(terms.run, inside, exchange), inside, seq_len)
    max_period = DEADLINE_SHARE * terms.config.round.deadline
    period = min(period, max_period)
    full = {hotkey: _windows(period * each.speed, seq_len) for hotkey, each in machines.items()}
    named = {key: lead.tokens // seq_len for key, lead in workload.leads.items() if key in machines}
    gaps = {key: gap(terms.run, each, *exchange.bytes(terms.run.parameters)) for key, each in machines.items()}
    wanted = _present_orders(workload, machines, gaps=gaps, full=full, named=named, period=period, seq_len=seq_len)
    if terms.stops:
        wanted = _last_orders(workload, machines, wanted, seq_len)
    windows = {hotkey: min(count, room.get(hotkey, count)) for hotkey, count in wanted.items()}
    asked = {hotkey: count for hotkey, count in windows.items() if count}
    if not asked:
        return Plan(windows, PlanRecord(limit="text"))

    # the next round, which these orders name
    of_host = max((count for hotkey, count in asked.items() if hotkey in terms.hosts), default=0)
    grown = {hotkey: max(GROWTH * count, of_host * (hotkey in workload.unsent)) for hotkey, count in asked.items()}
    sizes = {key: _next_windows(workload.speed(key), grown[key], full[key], seq_len) for key in asked}
    following = _in_step(workload, _following(terms.behind, sizes, terms.histories), period)
    slack = slack_of(workload, lineup.inside, {hotkey: count * seq_len for hotkey, count in asked.items()}, gaps)
    max_length = min(max_period, max(period, _MAX_STRETCH))
    lengths = {hotkey: min(period + seconds, max_length) for hotkey, seconds in slack.items()}
    for hotkey, seconds in lengths.items():
        fitting = max(full[hotkey], round(seconds * machines[hotkey].speed / seq_len))
        if hotkey not in workload.doubted:  # A larger order would give it more weight.
            following[hotkey] = following[hotkey] * fitting // full[hotkey]
    if lengths:
        following = _following(terms.behind, following, terms.histories)
    delay = max(lengths.values(), default=period) - period
    at = Position(terms.number, workload.tokens, seq_len * sum(asked.values()))
    following = _until_end(terms.config, at.after, following, seq_len)
    stream = _steps(terms, lineup, at, period, delay=delay, asked=asked, following=following, full=full)

    limit = "end" if is_over(terms.config, at) else _limit(asked, full, following, room)
    awaited = [hotkey for hotkey in asked if hotkey not in lineup.outside] or [*asked]
    busy = [asked[hotkey] * seq_len / machines[hotkey].speed for hotkey in awaited]
    longest_gap = max(gaps[hotkey] for hotkey in awaited)
    if named:  # the miners have begun their orders, and compute during the transfers
        transfers = period if exchange.duplex else longest_gap
        length = max(*busy, transfers)
    else:
        length = max(busy) + longest_gap
    computing = round(sum(busy) / len(busy) / length, 3)
    return Plan(windows, PlanRecord(limit=limit, seconds=round(max(busy), 4), computing=computing, streaming=stream))


def _steps(
    terms: StreamTerms,
    lineup: Lineup,
    at: Position,
    period: float,
    *,
    delay: float,
    asked: Mapping[Hotkey, int],
    following: Mapping[Hotkey, int],
    full: Mapping[Hotkey, int],
) -> StreamRecord:
    """Return the inner and the outer step of the round `at`, which takes `period` seconds.

    `delay`: the seconds by which the longest next order exceeds that.
    `asked`, `following`: the sequences of each miner's order, and of its next one.
    `full`: those that it computes in a round.
    """
    config = terms.config
    workload = terms.workload
    run = terms.run
    exchange = lineup.exchange
    batch = round_tokens(config, workload.tokens) / run.seq_len

    def steps_for(orders: Mapping[Hotkey, int]) -> int:
        return local_steps([count for hotkey, count in orders.items() if hotkey not in lineup.outside], batch)

    has_begun = workload.stream and any(hotkey in workload.leads for hotkey in lineup.machines)
    steps = workload.stream.next_steps if workload.stream and has_begun else steps_for(asked)
    working = [full[hotkey] for hotkey in asked if hotkey not in terms.behind]
    # The schedules count exchanges, so they must not take a round with slack for the usual one.
    usual = at
    usual_steps = steps
    if workload.hosts:
        orders = {hotkey: min(count, full[hotkey]) for hotkey, count in asked.items()}
        usual = replace(at, tokens=run.seq_len * sum(orders.values()))
        usual_steps = min(steps, steps_for(orders))
    left = exchanges_left(config, at) * at.tokens / usual.tokens if terms.goes_on else 0.0
    update_bytes, _ = exchange.bytes(run.parameters)
    inside = lineup.inside.values()
    # after a closing round, the miners first download all fragments
    catching_up = 0.0 if workload.stream else max(0, workload.update_bytes - update_bytes) * max(m.down for m in inside)
    stream = StreamRecord(
        fragment=terms.number % exchange.fragments,
        fragments=exchange.fragments,
        answer_bits=exchange.answer_bits,
        update_bits=exchange.update_bits,
        steps=steps,
        momentum=outer_momentum(working or [1], left),
        seconds=round(period + catching_up + delay, 3),
        next_steps=steps_for(following),
        next_tokens={hotkey: count * run.seq_len for hotkey, count in following.items()},
        update_bytes=update_bytes,
        patience=round(patience(run, inside, exchange, period), 3) if exchange.duplex else UNSET,
        lr=streaming_rate(config, usual, usual_steps, equal_miners(working or [1])),
    )
    # Only an order collects a miner's steps, and the rest of the last epoch may not have a sequence for each miner.
    runs_short = config.epochs and config.tokens - at.after < len(lineup.machines) * run.seq_len
    if terms.closes or (terms.may_close and (runs_short or not left)):
        return _closing(stream, run, inside, is_last=not left)
    return stream


def _present_orders(
    workload: Workload,
    machines: Mapping[Hotkey, Machine],
    *,
    gaps: Mapping[Hotkey, float],
    full: Mapping[Hotkey, int],
    named: Mapping[Hotkey, int],
    period: float,
    seq_len: int,
) -> dict[Hotkey, int]:
    """Return the number of sequences for each miner in this round, which is usually what it has begun already.

    `gaps`: the seconds from each miner's answer until it has the next weights.
    `full`: the sequences that each computes in the `period` seconds of a round.
    `named`: the sequences that the last orders have announced to some miners.
    """
    named = dict(named)
    longest = GROWTH * max(period, workload.stream.seconds if workload.stream else 0.0)
    # A newcomer may be as slow as the slowest miner, and the step needs its answer if another one vanishes.
    first = min([FIRST_WINDOWS, *filter(None, named.values())])
    windows = {}
    for hotkey, machine in machines.items():
        # a miner that has not begun yet has only the time that the gap leaves, or the others would wait for it
        seconds = period - gaps[hotkey] if named else period
        speed = workload.speed(hotkey)
        if speed.has_recovered and hotkey in named:  # it has long finished the small order that it was told
            further = _windows(seconds * machine.speed, seq_len)
            named[hotkey] = min(named[hotkey] + further, full[hotkey], speed.largest // seq_len)
        elif named and speed.largest:
            seconds /= GROWTH  # if it was late or away, it first has to catch up
        grown = first if speed.most is None else _windows(speed.most, seq_len)
        fresh = min(_windows(seconds * machine.speed, seq_len), full[hotkey], grown)
        max_order = max(GROWTH * full[hotkey], longest * machine.speed / seq_len)
        begun = named.get(hotkey, math.inf) <= max_order  # else it has become much slower
        windows[hotkey] = named[hotkey] if begun else fresh
    return windows


def _last_orders(
    workload: Workload, machines: Mapping[Hotkey, Machine], windows: Mapping[Hotkey, int], seq_len: int
) -> dict[Hotkey, int]:
    """Return the orders of the round before a stop: their `windows`, or fewer where that halves the wait for a miner.

    That round is only there to collect the unsent steps. A miner whose order shrinks gives up what it has begun.
    """
    orders = {}
    for hotkey, count in windows.items():
        speed = machines[hotkey].speed
        rest = count * seq_len / speed - workload.leads.get(hotkey, Lead()).seconds
        orders[hotkey] = count if rest <= 2 * _LAST_SECONDS else _windows(_LAST_SECONDS * speed, seq_len)
    return orders


def _whole_period(period: float, transfers: float, machines: Collection[Machine], seq_len: int) -> float:
    """Return the length of a round in seconds: `period`, rounded to whole sequences of the fastest machine.

    That machine then never waits. It is the nearest number, because with few sequences in a batch one more would cost
    many steps; but it is rounded up if the round would otherwise be shorter than the seconds of its `transfers`.
    """
    window = seq_len / max(each.speed for each in machines)  # seconds
    covering = math.ceil(min(period, transfers) / window - _ROUNDING)
    return window * max(1, covering, round(period / window))


def _closing(stream: StreamRecord, run: Run, machines: Collection[Machine], *, is_last: bool) -> StreamRecord:
    """Return `stream` as a closing round, which exchanges the whole model so that no local step is lost.

    The round is lengthened by that upload, and announces no next orders. If it `is_last`, no later round makes up for
    the rounding. The update then gets the largest bit width, and the answers the largest that all `machines` can upload
    within three round lengths.
    """

    def upload_seconds(bits: int) -> float:
        size = Fragment(0, 1, bits).data_bytes(run.parameters)
        return max(gap(run, each, 0, size) for each in machines)

    allowed = min(_CLOSING_PERIODS * stream.seconds, LEAVING_SECONDS / _CLOSING_PERIODS)
    affordable = [bits for bits in BITS if upload_seconds(bits) <= allowed and (is_last or bits <= stream.answer_bits)]
    answer_bits = max(affordable, default=min(BITS))
    update = Fragment(0, 1, max(BITS) if is_last else stream.update_bits)
    return structs.replace(
        stream,
        fragment=update.index,
        fragments=update.count,
        answer_bits=answer_bits,
        update_bits=update.bits,
        update_bytes=update.data_bytes(run.parameters),
        seconds=round(stream.seconds + upload_seconds(answer_bits), 3),
        next_tokens={},
        patience=UNSET,
    )


def _windows(tokens: float, seq_len: int) -> int:
    return max(1, int(tokens / seq_len + _ROUNDING))


def _next_windows(speed: Speed, grown: int, full: int, seq_len: int) -> int:
    """Return the number of sequences in a miner's next order: `full`, a round's work, but at most `grown`.

    The order may also be as large as the miner's largest earlier one. It is half of `full` while `speed` is a guess.
    """
    if speed.is_guess:  # it may be slower still
        return max(1, full // GROWTH)
    return min(full, max(grown, speed.largest // seq_len))


def _following(
    behind: Collection[Hotkey], wanted: Mapping[Hotkey, int], histories: Mapping[Hotkey, float] | None
) -> dict[Hotkey, int]:
    """Return the `wanted` sequences of each next order, cut so that no miner has too large a share (`max_share`).

    Miners that are `behind`, and so still download the weights, are neither counted nor cut.
    `histories`: how far audits have lifted each miner's cap, 0 to 1; None: there are no caps.
    """
    if histories is None:
        return dict(wanted)
    present = [hotkey for hotkey in wanted if hotkey not in behind]
    shares = bounded([wanted[hotkey] for hotkey in present], [histories[hotkey] for hotkey in present])
    return {**wanted, **{hotkey: max(1, count) for hotkey, count in zip(present, shares, strict=True)}}


def _in_step(workload: Workload, windows: Mapping[Hotkey, int], period: float) -> dict[Hotkey, int]:
    """Return the next orders, `windows` sequences each, shortened for all but hosts if they answer later than most.

    A miner that lags by over a quarter of the `period` makes up a third of the excess in each round. Otherwise it would
    stay the last for ever, and the others would get each order just as they run out of data.
    """
    shortened = {}
    for hotkey, count in windows.items():
        behind = 0.0 if hotkey in workload.hosts else min(1.0, workload.leads.get(hotkey, Lead()).behind / period)
        shortened[hotkey] = count - int(count * _CATCHING_UP * max(0.0, behind - _IN_STEP))
    return shortened


def _until_end(config: ValidatorConfig, trained: int, windows: Mapping[Hotkey, int], seq_len: int) -> dict[Hotkey, int]:
    """Scale the next round's `windows` down to the tokens that the run has left after the `trained` ones."""
    share = (config.tokens - trained) / seq_len / sum(windows.values()) if config.tokens else 1.0
    if share <= 0.0:
        return {}
    return {hotkey: math.ceil(count * min(1.0, share)) for hotkey, count in windows.items()}


def _limit(
    asked: Mapping[Hotkey, int], full: Mapping[Hotkey, int], following: Mapping[Hotkey, int], room: Mapping[Hotkey, int]
) -> Limit:
    if any(room.get(hotkey) == count < full[hotkey] for hotkey, count in asked.items()):
        return "text"
    if any(following[hotkey] == GROWTH * count <= full[hotkey] for hotkey, count in asked.items()):
        return "growth"
    return "share" if sum(following.values()) < sum(full[hotkey] for hotkey in asked) / GROWTH else "time"


def slack_of(
    workload: Workload, machines: Mapping[Hotkey, Machine], tokens: Mapping[Hotkey, int], gaps: Mapping[Hotkey, float]
) -> dict[Hotkey, float]:
    """Return the seconds by which each miner will be done before the host, or before most others if they are later.

    The host's device also runs the checks and evaluations, its *chores*, and a round cannot end without its answer. A
    miner that will be done earlier has *slack*, by which its next order grows. The same rule hands out the fractions of
    a sequence that orders lose by rounding.

    The seconds are negative for a miner that is later still, so that its order is not rounded up again.
    Only miners that have begun their orders have an entry, and none has if the host or all others have not.
    `workload`: has the miners' head starts and the host's chores.
    `machines`: the miners for which the round waits.
    `tokens`: of their orders in this round.
    `gaps`: the seconds from each miner's answer until it has the next weights.
    """
    begun = [hotkey for hotkey in machines if hotkey in tokens and hotkey in workload.leads]
    hosts = [hotkey for hotkey in begun if hotkey in workload.hosts]
    others = [hotkey for hotkey in begun if hotkey not in hosts]
    if not (hosts and others):
        return {}
    usual_gap = median_low(gaps[hotkey] for hotkey in others)
    ends = {}
    for hotkey in begun:
        speed = machines[hotkey].speed
        computing = max(0.0, tokens[hotkey] / speed - workload.leads[hotkey].seconds)
        if hotkey in hosts:  # After long chores, the others' next orders need a gap to arrive.
            chores = workload.chores[-1] / speed
            ends[hotkey] = computing + chores + min(chores, usual_gap)
        else:  # A miner with a slower link than most must be done sooner.
            ends[hotkey] = computing + max(0.0, gaps[hotkey] - usual_gap)
    last = max(median_low(ends[hotkey] for hotkey in others), *(ends[hotkey] for hotkey in hosts))
    return {hotkey: last - end for hotkey, end in ends.items()}
