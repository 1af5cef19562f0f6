"""The aggregation rule `mean`, which weighs each contribution by its assigned tokens."""

from collections.abc import Collection, Sequence
from dataclasses import dataclass

from jaxtyping import Float32
from torch import Tensor

from fedgpt2.validator.aggregation.history import History
from fedgpt2.validator.aggregation.interface import Admitted, Aggregate, Terms
from fedgpt2.validator.aggregation.rules import (
    token_weights,
    weighted_mean,
)
from fedgpt2.validator.aggregation.sparse import Row


@dataclass(frozen=True)
class TokenMean:
    """The mean weighted by assigned tokens. It is not robust: a single hostile miner controls the result."""

    robust = False
    has_weights = True
    follows_trust = False

    def terms(self, name: str, miners: int, refused: int, absent: int) -> Terms:
        """See `Rule`."""
        return Terms(name, 0)

    def aggregate(
        self, by: Terms, admitted: Admitted, history: History, out: Float32[Tensor, " d"]
    ) -> tuple[Aggregate, History]:
        """See `Rule`."""
        return self(admitted.rows, admitted.norms, by.f, out, tokens=admitted.tokens), history

    def __call__(
        self,
        rows: Sequence[Row],
        norms: Sequence[float] | None,
        f: int,
        out: Float32[Tensor, " d"],
        seed: int = 0,
        tokens: Sequence[int] | None = None,
        left_out: Collection[int] = (),
    ) -> Aggregate:
        """Write the mean of all `rows` into `out`; `tokens`: tokens assigned for each row; None: equal weights."""
        weights = token_weights([1] * len(rows) if tokens is None else tokens)
        weighted_mean(rows, weights, out)
        return Aggregate(tuple(weights), tuple((i,) for i in range(len(rows))), 0)
