"""What an audit is given, and the interface of a kind of audit.

Letters: n windows of t tokens, d parameters.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Protocol

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from fedgpt2.batch import Batch
from fedgpt2.model.gradient_factors import Factors
from fedgpt2.protocol.messages import Order
from fedgpt2.protocol.round_record import Check, Trace
from fedgpt2.protocol.work_log import Sketches
from fedgpt2.types import Hotkey
from fedgpt2.validator.aggregation.sparse import Row

Chosen = NDArray[np.bool_]  # [n, t]: the tokens of some windows that are audited
Picks = tuple[tuple[int, int], ...]  # page and window of each held-out window, as `Evidence.picks` holds them


@dataclass(frozen=True)
class Submission:
    """An admitted contribution, and what earlier audits have shown of its miner."""

    hotkey: Hotkey
    order: Order
    tokens: int  # assigned by the order
    values: Row
    tensors: Mapping[str, Tensor]  # the same values by name
    norm: float
    doubt: bool = True  # whether a larger audit could change the miner's pay
    idle: bool = False  # whether many audits have found no work
    log: Sketches | None = None
    chance: float = 1.0  # lower bound on the probability that its work log is checked
    budgeted_chance: float | None = None  # of that check, if the validator's budget has decided it
    is_drawn: bool | None = None  # whether the budget has drawn that check; None: the audit draws it


@dataclass(frozen=True)
class AuditedRound:
    """The contributions of a round, its text, and functions of the weights that the miners had."""

    submissions: Sequence[Submission]  # at least one
    seq_len: int
    assigned: Callable[[Order], Batch | None]  # an order's windows; None if they cannot be read
    held_out: Callable[[int], tuple[Picks, Batch]]  # so many secret windows; may raise CorpusError
    gradient: Callable[[Batch], Tensor]  # windows -> the gradient of their loss, fp32 [d]
    factors: Callable[[Batch, Chosen, Sequence[str]], Mapping[str, Factors]]  # see `token_factors`
    signal: float | None = None  # the usual `Trace.signal` of the last rounds; None before the first audit


@dataclass(frozen=True)
class Findings:
    """The results of audits; `Evidence` has fields of the same names."""

    picks: Picks = ()
    traces: tuple[Trace, ...] = ()
    checks: tuple[Check, ...] = ()
    effects: Mapping[Hotkey, float] = field(default_factory=dict)

    def __or__(self, other: "Findings") -> "Findings":
        """Merge two results: traces and checks are concatenated, and `other`'s picks and effects win unless empty."""
        return Findings(
            picks=other.picks or self.picks,
            traces=self.traces + other.traces,
            checks=self.checks + other.checks,
            effects=other.effects or self.effects,
        )


class AuditKind(Protocol):
    """One way to check a miner's work. An instance serves one round: `add` each of its miners, then `check` them."""

    def __init__(self, audited: AuditedRound, rng: np.random.Generator) -> None:
        """Begin the audits of the round `audited`. All their random draws come from the secret `rng`."""

    def accepts(self, submission: Submission) -> bool:
        """Whether this kind can audit the contribution."""

    def add(self, submission: Submission, tokens: int, drawn: float) -> None:
        """Offer a contribution for `check`, and draw at random whether and on which of its data it is recomputed.

        `tokens`: about how many to recompute; 0 leaves the number to the kind of audit.
        `drawn`: the probability with which the round has chosen this miner for an audit.
        """

    def check(self) -> Findings:
        """Check all added contributions; one whose check has no result is left out. Raises CorpusError."""
