"""For how long would each streaming miner have to wait for the others, in a run with a host?

The host's device also runs the checks and evaluations, its *chores*, and a round cannot end without its answer. A miner
that will be done earlier has *slack*, by which its next order grows. The same rule hands out the fractions of a
sequence that orders lose by rounding.
"""

from collections.abc import Mapping
from statistics import median_low

from fedgpt2.types import Hotkey
from fedgpt2.validator.plan.forecast import Machine
from fedgpt2.validator.plan.workload import Workload

__all__ = ["slack_of"]


def slack_of(
    workload: Workload, machines: Mapping[Hotkey, Machine], tokens: Mapping[Hotkey, int], gaps: Mapping[Hotkey, float]
) -> dict[Hotkey, float]:
    """Return the seconds by which each miner will be done before the host, or before most others if they are later.

    They are negative for a miner that is later still, so that its order is not rounded up again.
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
