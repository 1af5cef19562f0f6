"""The loss gate: test a step on secret text, and reduce or skip it if it raises the loss. Blocking."""

import math
from collections.abc import Callable

from fedgpt2.config import Aggregation
from fedgpt2.protocol.round_record import GateRecord
from fedgpt2.validator.step.update import SkipReason, Step

SHARES = (1.0, 0.5, 0.25, 0.125)  # fractions of the learning rate that the loss gate (`try_step`) tries in turn


def try_step(settings: Aggregation, trial: Callable[[float], float], *, lr: float, before: float) -> Step:
    """The loss gate: return the step with the largest share of `lr` that raises the loss by at most the tolerance.

    `trial` computes the loss after a step with a given learning rate; `before`: the loss on the same text before it.
    If none of `SHARES` passes, there is no step. If the gate is off, the full step is returned without a trial.
    """
    if not settings.gate:
        return Step(applied=True, lr=lr)
    after = math.nan
    for share in SHARES:
        after = trial(share * lr)
        if after <= before + settings.tolerance:
            gate = GateRecord(before=before, after=after, share=share)
            return Step(applied=True, reason=SkipReason.HALVED if share < 1.0 else None, lr=share * lr, gate=gate)
    gate = GateRecord(before=before, after=after if math.isfinite(after) else None, share=0.0)
    return Step(applied=False, reason=SkipReason.LOSS_GATE, gate=gate)
