"""Divide a budget of the host's time between the loss gate and the audits.

Costs are counted in tokens of the host's own training, not in seconds. So a restarted validator checks the same rounds.
"""

from typing import NamedTuple

__all__ = ["FORWARD", "GATE_TARGETS", "Chances", "chances", "gate_tokens"]

FORWARD = 1 / 3  # the cost of a forward pass, relative to that of a gradient
GATE_TARGETS = 256  # most targets of a sequence on which the loss gate tests a step; the miners wait for this test


class Chances(NamedTuple):
    """How often miners about which there is no doubt are checked."""

    gate: float  # the probability that the loss gate tests a step
    audits: float  # the factor, at most 1, on the usual probability that a work log is checked


def gate_tokens(sequences: int, seq_len: int) -> float:
    """Return the cost of the loss gate, which measures the loss of some sequences before and after the step."""
    return 2 * FORWARD * sequences * min(seq_len, GATE_TARGETS)


def chances(budget: float, gate_cost: float, audit_cost: float) -> Chances:
    """Return the chances at which a round's checks cost at most `budget` on average.

    `gate_cost` is that of one test, and `audit_cost` the mean of a round at the usual probabilities. Gate and audits
    each get half of the budget, and what the other does not need.

    >>> chances(100, gate_cost=400, audit_cost=20)
    Chances(gate=0.2, audits=1.0)
    """
    for_audits = min(audit_cost, max(budget / 2, budget - gate_cost))
    gate = min(1.0, (budget - for_audits) / gate_cost)
    return Chances(gate, for_audits / audit_cost if audit_cost else 1.0)
