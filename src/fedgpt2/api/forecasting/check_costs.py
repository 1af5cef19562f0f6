"""Estimate what audits, exact checks and the validator's other work cost a run.

A running validator measures its times. Those here are estimates for A100s, from the work that an emulator counted.
"""

import math
from collections.abc import Sequence
from statistics import fmean

from fedgpt2.config import ValidatorConfig
from fedgpt2.protocol.step_log import STATE, upload_share
from fedgpt2.validator.audit.log_request import part_windows
from fedgpt2.validator.audit.work_logs import check_tokens, usual_chance
from fedgpt2.validator.plan.forecast import Estimate, Run
from fedgpt2.validator.plan.lineup import Lineup
from fedgpt2.validator.plan.schedule import Overheads, fastest_batch, round_tokens, token_factor

# Seconds of a round with speculation, for a billion parameters: a fixed part, and one for each miner.
_PAUSE = (0.4, 0.2)
_CYCLE = (1.6, 0.6)  # without audits
_BESIDE = (0.5, 0.13)  # the validator's work on its GPU while the miners compute, without audits
_AUDIT = 2.5  # the time of an audited token, in tokens of training
_COMPUTING = 0.93  # the share of a miner's speed that its work log and the evaluations leave
_STAGES = 50  # of the run, each with one batch size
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


def local_estimate(config: ValidatorConfig, run: Run, speeds: Sequence[float], *, is_sharing: bool) -> Estimate:
    """Return the estimate of a resolved run that speculates on GPUs with these `speeds`, in tokens a second.

    The first GPU has the validator. `is_sharing`: whether it also has a miner, as each of the others does.
    """
    miners = speeds if is_sharing else speeds[1:]
    speed = _COMPUTING * sum(miners)
    pause, cycle, beside = (
        (fixed + each * len(miners)) * run.parameters / 1e9 for fixed, each in (_PAUSE, _CYCLE, _BESIDE)
    )
    seconds = 0.0
    rounds = 0.0
    tokens = 0.0
    for stage in range(_STAGES):
        scheduled = round_tokens(config, int((stage + 0.5) / _STAGES * run.tokens))
        audited = sum(audited_tokens(run, scheduled * each / sum(miners)) for each in miners)
        audits = _AUDIT * audited / speeds[0]
        shared = beside + audits if is_sharing else 0.0  # seconds for which miner and validator delay each other
        overheads = Overheads(pause, cycle + audits + shared)
        batch = fastest_batch(scheduled, speed, overheads, config.optimizer.batch_stretch)
        lost = shared * speeds[0]  # tokens
        count = run.tokens / _STAGES * token_factor(batch / scheduled) / batch
        seconds += count * max((batch + lost) / speed + pause, overheads.cycle)
        rounds += count
        tokens += count * batch
    factor = tokens / run.tokens
    return Estimate(seconds / factor, seconds / rounds, token_factor=factor)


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
