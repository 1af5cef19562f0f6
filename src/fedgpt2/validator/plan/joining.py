"""Lengthen streaming rounds, so that a miner which joins or returns can catch up with the updates.

The validator keeps the last 63 updates, and replaces the complete weights when they are older. Rounds are planned so
that the updates nearly fill the uplink, which leaves too little of it to send the complete weights in that time.
"""

from collections.abc import Mapping
from dataclasses import replace

from fedgpt2.protocol.messages import MAX_UPDATES
from fedgpt2.protocol.round_record import StreamRecord
from fedgpt2.types import Hotkey
from fedgpt2.validator.plan.choice import Candidate, Choice
from fedgpt2.validator.plan.forecast import Exchange, Run, streaming_estimate

__all__ = ["awaiting_return", "with_time_to_join"]

_ROUNDS = MAX_UPDATES // 4  # for a download; the weights may be old when it begins, and orders need some to grow


def with_time_to_join(choice: Choice, downloads: Mapping[Hotkey, float]) -> Choice:
    """Add time to a streaming round. `downloads`: the miners that still receive the weights -> seconds for all of them.

    The time is bounded by their share of the group, because a hostile miner can make its download last.
    """
    seconds = [downloads[hotkey] for hotkey in choice.machines if hotkey in downloads]
    working = len(choice.machines) - len(seconds)
    if not (choice.estimate.exchange and seconds and working):
        return choice
    period = choice.estimate.period
    # A miner that works alone drifts from nobody, and fewer rounds leave the newcomers fewer updates to catch up on.
    rounds = _ROUNDS / 2 if working == 1 else _ROUNDS
    further = min(max(seconds) / rounds, 2 * period * len(seconds) / working)
    return replace(choice, estimate=replace(choice.estimate, period=period + further))


def awaiting_return(run: Run, candidates: Mapping[Hotkey, Candidate], before: StreamRecord) -> Choice:
    """Let the operator's miners stream on as in the round `before`, in which the last remote miner has vanished.

    By themselves they would take much shorter rounds, after a few of which it would need the complete weights again.
    """
    exchange = Exchange.of(before)
    exchange = replace(exchange, duplex=exchange.duplex and all(each.duplex for each in candidates.values()))
    machines = {hotkey: each.machine for hotkey, each in candidates.items()}
    estimate = streaming_estimate(run, [*machines.values()], exchange)
    return Choice(replace(estimate, period=max(estimate.period, before.seconds)), machines)
