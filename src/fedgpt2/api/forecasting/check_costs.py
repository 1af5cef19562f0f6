"""Estimate what audits and exact checks cost a run. A running validator measures these times instead."""

import math
from statistics import fmean

from fedgpt2.protocol.step_log import STATE, upload_share
from fedgpt2.validator.audit.log_request import part_windows
from fedgpt2.validator.audit.work_logs import check_tokens, usual_chance
from fedgpt2.validator.plan.forecast import Estimate, Run
from fedgpt2.validator.plan.lineup import Lineup

_ROUNDING_TOKENS = 2700  # take as long as rounding and hashing the weights of a step (benchmarks/attacks/states.py)


def audited_tokens(run: Run, tokens: float, estimate: Estimate | None = None) -> float:
    """Return how many `tokens` of a stranger's order the validator recomputes on average.

    `estimate`: has the algorithm; None means gradients.
    """
    windows = math.ceil(tokens / run.seq_len)
    step = windows
    answer_bytes = run.gradient_bytes
    if estimate and estimate.exchange:
        step = math.ceil(windows / estimate.steps)
        _, answer_bytes = estimate.exchange.bytes(run.parameters)
    parts = math.ceil(windows / part_windows(windows, run.seq_len, step=step, answer_bytes=answer_bytes))
    return min(1.0, usual_chance(parts)) * check_tokens(round(tokens), parts)


def exact_check_seconds(run: Run, choice: Lineup, period_rounds: int, *, has_base: bool) -> float:
    """Return the seconds in which miners round their weights, or wait for an upload that their links cannot hide.

    `run`: its sizes.
    `choice`: its machines and algorithm; with gradients, the result is 0.
    `period_rounds`: the length of a pay period.
    `has_base`: whether it trains adapters, which are rounded in next to no time.
    """
    estimate = choice.estimate
    if estimate.exchange is None:
        return 0.0
    machines = choice.machines.values()
    rounds = estimate.seconds / estimate.period
    rounding = 0.0 if has_base else rounds * estimate.steps * _ROUNDING_TOKENS / fmean(each.speed for each in machines)

    _, answer_bytes = estimate.exchange.bytes(run.parameters)
    byte_seconds = max(each.up for each in machines)
    idle = max(0.0, estimate.period - answer_bytes * byte_seconds)
    # An upload takes the link's idle time. Only if that is too short for its least share, the round gets longer.
    busy = max(idle, upload_share(answer_bytes) * byte_seconds)
    wait = busy - idle
    # A miner's n-th order is drawn with the chance 1 / n, and n falls back to half a period after each payout.
    upload_rounds = max(1.0, STATE.data_bytes(run.parameters) * byte_seconds / busy)
    first = min(rounds, 1.5 * period_rounds)
    uploads = 1 + math.log(max(1.0, first / upload_rounds)) + math.log(3) * (rounds - first) / period_rounds
    return rounding + wait * min(rounds, len(machines) * uploads * upload_rounds)
