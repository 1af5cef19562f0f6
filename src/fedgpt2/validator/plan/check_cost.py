"""Estimate the time that exact checks add to a streaming run, for `fedgpt2 plan`."""

import math
from statistics import fmean

from fedgpt2.protocol.step_log import STATE, upload_share
from fedgpt2.validator.plan.forecast import Run
from fedgpt2.validator.plan.lineup import Lineup

__all__ = ["exact_check_seconds"]

_ROUNDING_TOKENS = 2700  # take as long as rounding and hashing the weights of a step (benchmarks/gpus/states.py)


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
