"""The interface of aggregation rules: what a rule is told of a round, and what it returns.

Letters: n contributions, of which f may be hostile; d parameters.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Protocol, runtime_checkable

from jaxtyping import Float32
from torch import Tensor

from fedgpt2.batch import BatchLike
from fedgpt2.model_spec import ModelSpec
from fedgpt2.protocol.streaming import Fragment
from fedgpt2.types import Hotkey, Trust
from fedgpt2.validator.aggregation.history import History
from fedgpt2.validator.aggregation.sparse import Matrix, Row

SMALLEST = 4  # fewest miners for a robust rule: 3 f + 1, where f = 1 may be hostile


@dataclass(frozen=True)
class Admitted:
    """The n admitted contributions of a round, and what is known of their miners."""

    hotkeys: Sequence[Hotkey]
    rows: Sequence[Row]
    norms: Sequence[float]  # Euclidean
    tokens: Sequence[int]  # the assigned ones that are targets
    seed: int = field(default=0, repr=False)  # for random draws; no miner knows it before all contributions are in
    key: bytes = field(default=bytes(32), repr=False)  # a secret that stays the same in all rounds
    trust: Sequence[Trust] = ()  # empty in a run without audits
    # index of a contribution -> its part for the output head, and its assigned text; read only if a rule asks
    heads: Callable[[], Mapping[int, tuple[Matrix, BatchLike]]] = dict
    fragment: Fragment | None = None  # the part of the weights that all rows cover; None: the whole model
    masked: bool = False  # whether the data has a loss mask
    spec: ModelSpec | None = None  # the tensors that a row consists of; without it, fragments are not screened
    muon: bool = False  # whether the steps in a fragment's matrices are Muon's


class Dropped(StrEnum):
    """Why a contribution has no weight, in the words of its record and receipt."""

    DISTRUSTED = "its earlier work has failed the audits"
    OTHER_TEXT = "it or a recent contribution seems to come from other text than the assigned one"
    BIASED = "its recent contributions all deviate from the others in the same direction"
    OPPOSING = "it points against most other contributions"
    DISAGREEING = "it disagrees with the host's contribution, and a recent one has failed its audit"
    OUTLIER = "it lies farthest from the others among the miners on probation; no fault"
    BY_RULE = "the aggregation rule has preferred other contributions; no fault"


@dataclass(frozen=True)
class Aggregate:
    """How an aggregate was formed. A `Pipeline` leaves out contributions with a huge, infinite or NaN norm.

    `weights`: the weight of each contribution in the aggregate, 0 if left out. A coordinatewise rule has no weights;
    for such a rule, these are the weights in the mean of its input vectors. `groups`: indices of near-identical
    contributions, which count as one. `f`: how many of the contributions used may be hostile.
    `dropped`: by index, why a contribution was left out, if the rule says so.
    """

    weights: tuple[float, ...]
    groups: tuple[tuple[int, ...], ...]
    f: int
    dropped: Mapping[int, Dropped] = field(default_factory=dict, compare=False)


@dataclass(frozen=True)
class Terms:
    """The rule of a round and f, the number of admitted contributions that may be hostile.

    `absent`: number of miners that the round does not rely on, and that have no admitted contribution in it.
    They still count as miners when f is computed.
    """

    rule: str
    f: int
    absent: int = 0

    @property
    def least(self) -> int:
        """The fewest contributions among which most are honest; with fewer, the model stays as it is."""
        return 2 * self.f + 1

    @property
    def ample(self) -> int:
        """The fewest contributions after which a round may cancel orders that are still in time.

        The error of a robust rule grows as f nears half of them, so this is 3 f + 1, less the `absent` miners.
        """
        return max(3 * self.f + 1 - self.absent, self.least)


@runtime_checkable
class Rule(Protocol):
    """An aggregation rule, as a round uses it."""

    @property
    def robust(self) -> bool:
        """Whether it tolerates hostile miners; if not, each contribution weighs as much as its target tokens."""

    @property
    def has_weights(self) -> bool:
        """Whether the aggregate is the sum of the contributions, each times its `Aggregate.weights`."""

    @property
    def follows_trust(self) -> bool:
        """Whether it weighs contributions by what audits have shown of their miners."""

    def terms(self, name: str, miners: int, refused: int, absent: int) -> Terms:
        """Return the terms of a round. `name`: of this rule; `miners` includes the `absent` ones; see `byzantine`."""

    def aggregate(
        self, by: Terms, admitted: Admitted, history: History, out: Float32[Tensor, " d"]
    ) -> tuple[Aggregate, History]:
        """Write the aggregate to `out`; return how it was formed, and the `history` after this round."""


def byzantine(miners: int, refused: int) -> int:
    """Return f, the number of contributions that may be hostile: a quarter of the miners, minus `refused`.

    `refused`: number of miners whose signed messages prove a fault. Missing answers do not lower f. Otherwise an
    attacker who cuts off honest miners would make the rule tolerate fewer hostile ones.
    """
    return max(0, miners // 4 - refused)
