"""The interface of a meter: the part of a ranking rule that needs tensors, and runs only in a validator. Blocking."""

from collections.abc import Callable, Iterable, Mapping, Sequence, Set
from dataclasses import dataclass, field

from torch import Tensor

from fedgpt2.batch import BatchLike
from fedgpt2.config import ValidatorConfig
from fedgpt2.data.dataset import DataSet
from fedgpt2.model.flat_state import FlatState
from fedgpt2.model.gradient_factors import Factors
from fedgpt2.network.link.connected_miner import ConnectedMiner
from fedgpt2.protocol.round_record import Evidence
from fedgpt2.training.optim.server_optimizer import ServerOptimizer
from fedgpt2.types import Hotkey
from fedgpt2.validator.admitted_gradient import AdmittedGradient
from fedgpt2.validator.audit.interface import Chosen
from fedgpt2.validator.audit.round_seed import RoundSeed
from fedgpt2.validator.ranking.table import Table, no_evidence


@dataclass(frozen=True)
class MeasuredRound:
    """What a meter gets of a round after its step: the contributions, the data, and functions of the old weights."""

    gradients: Sequence[AdmittedGradient]
    aggregate: Tensor | None  # fp32 [d]; None if the round has none
    weights: Mapping[Hotkey, float]  # of the contributions in the aggregate
    applied: bool  # whether the step was taken
    table: Table  # before the round
    seed: RoundSeed  # need not be the one that formed the aggregate
    corpus: DataSet
    # These use the weights that the miners had, if the meter has `needs_weights`.
    gradient: Callable[[BatchLike], Tensor]  # windows -> fp32 [d]; a call overwrites the result of the one before
    factors: Callable[[BatchLike, Chosen, Sequence[str]], Mapping[str, Factors]]  # see `token_factors`
    log_chances: Mapping[Hotkey, float] = field(default_factory=dict)  # see `Checks`
    drawn: Set[Hotkey] = frozenset()  # see `Checks`


class Meter:
    """Measures the `Evidence` of each round of one run. This class measures nothing; derive others from it."""

    needs_weights = False  # whether the weights that the miners had are kept until the round is measured
    audit_vectors = 0  # model-sized vectors for computing at these weights, which a lean run does on the CPU

    def __init__(self, config: ValidatorConfig, weights: FlatState, optimizer: ServerOptimizer) -> None:
        """Begin a run. A subclass allocates its buffers here, so that a lack of memory shows early."""
        self.config = config

    def audits(self, miners: Iterable[ConnectedMiner]) -> bool:
        """Whether this meter will audit a round of these `miners`; this base class never does.

        If so, the round's orders ask for work logs, and a miner that writes none gets only a small order.
        """
        return False

    def measure(self, measured: MeasuredRound) -> Evidence:
        """Return the measurements for a round's record; none in this base class. It must raise no CorpusError."""
        return no_evidence(self.config.ranking)
