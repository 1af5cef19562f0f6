"""An admitted gradient: what admission hands to the aggregation and to the audits."""

import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import cached_property
from itertools import accumulate

from torch import Tensor

from fedgpt2.network.link.interface import IssuedOrder
from fedgpt2.protocol.step_log import StepLog
from fedgpt2.protocol.work_log import Sketches
from fedgpt2.types import Digest, Hotkey, Schema
from fedgpt2.validator.aggregation.sparse import Matrix, Row, matrix, parts


class Tensors(Mapping[str, Tensor]):
    """The tensors of a gradient by name. Those of a sparse gradient are made dense at each access."""

    def __init__(self, schema: Schema, values: Row) -> None:
        self._schema = schema
        self._index = {name: i for i, name in enumerate(sorted(schema))}
        self._part = parts(values, [0, *accumulate(math.prod(schema[name]) for name in self._index)])

    def __getitem__(self, name: str) -> Tensor:
        """Return a tensor in its shape."""
        return self._part(self._index[name]).to_dense().view(self._schema[name])

    def __iter__(self) -> Iterator[str]:
        """Yield the names in ASCII order."""
        return iter(self._index)

    def __len__(self) -> int:
        """Return the number of tensors."""
        return len(self._index)

    def matrix(self, name: str) -> Matrix:
        """Return a matrix in the form that the gradient has."""
        return matrix(self._part(self._index[name]), self._schema[name][-1])


@dataclass(frozen=True)
class AdmittedGradient:
    """The gradient of an admitted contribution."""

    issued: IssuedOrder
    digest: Digest  # of the contribution's body
    values: Row  # sparse if its codec is; on the validator's device, or on the host if that has no room
    norm: float
    log: Sketches | None = None  # if the order asked for one
    steps: StepLog | None = None  # if it also asked for the states of the local steps
    targets: int = 0  # the tokens that count in its loss, as a site has stated them; 0: the validator counts them

    @property
    def hotkey(self) -> Hotkey:
        """The public key of the miner that sent the gradient."""
        return self.issued.miner.hotkey

    @cached_property
    def tensors(self) -> Tensors:
        """The parts of `values`, by the names of the model's tensors."""
        return Tensors(self.issued.order.model.schema(), self.values)
