"""The interface of a training algorithm.

An algorithm has two halves: the miner's work, which `miner.core` runs, and the validator's orders and step. It keeps no
state, and imports torch only for its annotations, because the planner runs without torch. Both halves compute with the
methods of the objects that they are given. A *window* is one sequence of training data.
"""

import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, ClassVar

from msgspec import UNSET, UnsetType

from fedgpt2.config import Optimizer, ValidatorConfig
from fedgpt2.config.table import RunConfig
from fedgpt2.config.training import PLANNED
from fedgpt2.errors import Reason, Refused
from fedgpt2.protocol.messages import STRATEGY, LocalSteps, Order
from fedgpt2.protocol.round_record import PlanRecord
from fedgpt2.protocol.streaming import Fragment
from fedgpt2.types import Hotkey

if TYPE_CHECKING:
    from fedgpt2.batch import Batch
    from fedgpt2.model.network import Network
    from fedgpt2.model.state import FlatState
    from fedgpt2.training.gradient.strategy import Strategy
    from fedgpt2.training.optim.diloco import OwnWeights
    from fedgpt2.training.optim.flat import FlatOptimizer
    from fedgpt2.training.optim.server import ServerOptimizer

__all__ = ["Algorithm", "Early", "Instructions", "MinerHalf", "Overlap", "ValidatorHalf", "Work"]


@dataclass(frozen=True)
class Overlap:
    """The share of an order, 0 to 1, that a miner may compute during the transfers before it."""

    least: float = 0.0  # the planner allows this much in any case
    most: float = 0.0  # and this much if miners would wait otherwise


@dataclass(frozen=True)
class Instructions:
    """The algorithm's part of a round's orders: its name, any local steps, and what miners may compute ahead."""

    strategy: str = STRATEGY
    local: LocalSteps | UnsetType = UNSET
    ext: Mapping[str, object] = field(default_factory=dict)  # further entries of `Order.ext`
    next_tokens: Mapping[Hotkey, int] = field(default_factory=dict)  # of the next round, which an order names already
    answer_codec: str | None = None  # for all miners, in place of the run's
    optimizer: Mapping[str, object] = field(
        default_factory=dict
    )  # `Algorithm.miner_settings`, for miners that read them

    def with_rate(self, factor: float) -> "Instructions":
        """Return a copy whose streaming steps, if it has any, have `factor` times the learning rate."""
        stream = self.ext.get("stream")
        if factor == 1 or not isinstance(stream, dict):
            return self
        return replace(self, ext={**self.ext, "stream": stream | {"lr": factor * stream["lr"]}})


@dataclass
class Early:
    """The first windows of an order, which a miner has computed before the order arrived."""

    windows: int = 0
    total: "FlatState | None" = None  # their mean gradient times `weight`, if the algorithm needs it
    weight: float = 0.0  # see `Batch.weight`


@dataclass(frozen=True)
class Work:
    """The model, data and buffers with which a real or simulated miner computes one order."""

    model: "Network"  # bound to the order's weights, which must stay as they are
    windows: "Batch"  # those of the order that follow the `early` ones
    strategy: "Strategy"  # computes a gradient
    out: "FlatState"  # for the answer; it may be on another device than the model
    stop: threading.Event
    optimizer: "FlatOptimizer | None" = None  # in its state before the round, if the algorithm has `keeps_optimizer`
    own: "OwnWeights | None" = None  # they last from round to round, if the algorithm has `unsent_steps`
    early: Early = field(default_factory=Early)
    held: str | None = None  # digest of the model's weights while they are still those of the round before
    # `LogWriter.name_weights`, to be called before each call of `strategy`; None unless the order asks for states
    name_weights: Callable[[str, bytes | memoryview | None, float], None] | None = None


class MinerHalf(ABC):
    """The miner's side of a training algorithm: how it computes an order, and what audits may expect of that."""

    name: ClassVar[str]  # for messages
    is_gradient: ClassVar[bool]  # whether the answer is the mean gradient of the text, on which audits can rely
    stateless: ClassVar[bool] = False  # whether computing changes no state, so that a speculation can be dropped
    takes_steps: ClassVar[bool] = False  # whether a miner steps an optimizer
    keeps_optimizer: ClassVar[bool] = False  # whether it saves that after each round, to be able to repeat the round
    keeps_residual: ClassVar[bool] = True  # whether the miner's encoder adds what it lost to the next answer
    # Whether miners compute through the ends of rounds. A round then waits for no newcomer's weights, and the
    # validator's clock does not show how long an order took.
    continuous: ClassVar[bool] = False

    @abstractmethod
    def fits_order(self, order: Order) -> bool:
        """Whether `order`, which may be malformed, has instructions for this algorithm."""

    def miner_optimizer(self, order: Order) -> Optimizer | None:
        """Return the settings of the miner's optimizer; None if `order` leaves them to the miner."""
        return None

    def check_order(self, order: Order) -> None:  # noqa: B027  (most algorithms add nothing to an order)
        """Raise PeerError if what `order` says about this algorithm is malformed."""

    def buffers(self, *, sparse: bool) -> int:
        """Return the miner's memory besides weights and answer, in copies of the model.

        `sparse`: whether the answer's codec sends only some values, so that the rest must be kept.
        """
        return int(sparse)  # for the residual

    @abstractmethod
    def compute(self, order: Order, work: Work) -> float:
        """Write the answer, with the sign of a gradient, to `work.out`; return the mean loss in nats per token.

        The answer is that for the whole order, `work.early` included; the loss is that of `work.windows`.
        `work.strategy` must get each window once, in their order: it also writes the work log.
        Blocking. Raises Refused, as `work.strategy` does.
        """

    def order_steps(self, order: Order) -> int:
        """Return the number of optimizer steps that the miner takes on `order`, on equal parts of its sequences."""
        return 1

    def step_windows(self, order: Order) -> int:
        """Return the number of sequences in the miner's first optimizer step; no later step has more."""
        return -(-order.n_windows // self.order_steps(order))

    def unsent_steps(self, order: Order) -> int:
        """Return how many earlier local steps the miner's weights may hold that the order's weights lack."""
        return 0

    def reach(self, order: Order) -> float:
        """Return how far those steps can move a tensor from the broadcast weights, as a root mean square."""
        return 0.0

    def following(self, order: Order) -> Order | None:
        """Return an order for the next round's sequences that `order` announces; None if it announces none.

        The miner works on it between its answer and the arrival of the real next order.
        """
        return None

    def most_ahead(self, order: Order) -> int:
        """Return how many windows of `order` may be computed before it arrives."""
        return 0

    def patience(self, order: Order) -> float | None:
        """Return how many seconds after the arrival of `order` a miner waits for the new weights; None: without limit.

        A miner that has computed all of `order` ahead then answers at the old weights.
        """
        return None

    def part_ends(self, order: Order) -> Sequence[int]:
        """Split `order` into parts, and return for each the number of sequences that are done at its end.

        A miner that computes ahead can stop, or change to new weights, only between two parts.
        """
        return [order.n_windows]

    def compute_ahead(self, order: Order, work: Work) -> float:
        """Work on `work.windows` of an announced `order` that has not arrived yet, and return their mean loss.

        The result stays in `work.early` or `work.own`, and `work.out` may be overwritten. Raises
        Refused(unsupported_strategy) unless the algorithm overrides this method.
        """
        raise Refused(Reason.UNSUPPORTED_STRATEGY, f"{self.name} cannot be computed ahead")

    def fragment(self, order: Order) -> Fragment | None:
        """Return the part of the weights that the answer covers; None if it covers all."""
        return None


class ValidatorHalf(ABC):
    """The validator's side of a training algorithm: when it is used, what its orders say, and its optimizer step.

    The methods get resolved settings, except `fits` and `check`.
    """

    flag: ClassVar[str] = ""  # the setting that asks for it
    strategy: ClassVar[str]  # `Order.strategy`; a miner lists those that it knows in its info

    # Choosing the algorithm

    @abstractmethod
    def fits(self, config: RunConfig, plan: PlanRecord | None) -> bool:
        """Whether a round with `plan` trains by this algorithm; without a plan, whether the run is set up for it."""

    def check(self, config: RunConfig, *, raw_answers: bool) -> None:  # noqa: B027  (most algorithms forbid nothing)
        """Raise UsageError if some settings ask for this algorithm and others forbid it.

        `raw_answers`: whether miners send their gradients unencoded, from the buffer in which they compute.
        """

    # The planner

    def steps(self, config: RunConfig) -> int:
        """Return the number of local steps in a round if the settings fix it; 1 for a gradient or if plans decide."""
        return 1

    def round_steps(self, plan: PlanRecord) -> int:
        """Return the number of local steps that `plan` gives each miner; 1 unless plans decide that."""
        return 1

    def overlap(self, config: RunConfig) -> Overlap:
        """Return the shares of an order that a miner may compute before the order arrives; by default none."""
        return Overlap()

    # The order

    def instructions(self, config: RunConfig, plan: PlanRecord, rate: float) -> Instructions:
        """Return the algorithm's part of the orders of a round, whose scheduled learning rate is `rate`."""
        return Instructions(self.strategy)

    def order_settings(self, config: ValidatorConfig) -> list[object]:
        """Return, as JSON values, the settings that shape this algorithm's orders.

        If a restart changes one, the validator repeats its round under a new attempt number.
        """
        return []

    def miner_settings(self, config: RunConfig) -> Mapping[str, object]:
        """Return the optimizer's settings that orders carry as an extension, which older miners cannot read.

        There are none if the run does not use this algorithm, or has only the protocol's defaults.
        """
        return {}

    def notice(self, config: RunConfig, plan: PlanRecord) -> str | None:
        """Return a line for the operator if the round of `plan` does not follow a setting as it was typed."""
        return None

    # The validator's step

    def prepare_step(self, optimizer: "ServerOptimizer", aggregate: "FlatState", plan: PlanRecord | None) -> float:
        """Let `optimizer` compute its next step from the `aggregate` of the answers, without changing the weights.

        Returns the aggregate's norm before it is clipped in place. `optimizer.preview` then tries the step, and
        `optimizer.step` takes it. Raises Refused(non_finite).
        """
        norm = optimizer.clip(aggregate)
        optimizer.prepare(aggregate)
        return norm

    def update_codec(self, config: RunConfig, plan: PlanRecord | None) -> str | None:
        """Return the codec in which miners get the result of the step; None if they get the complete weights."""
        if plan and plan.transfers and config.codec.update == PLANNED:
            return plan.transfers.update
        return config.codec.finest.update if config.codec.sends_updates else None

    def server_optimizer(self, config: RunConfig) -> Optimizer:
        """Return the settings of the optimizer that gets the aggregate of the answers."""
        return config.optimizer

    def server_rate(self, rate: float) -> float:
        """Return the learning rate of the validator's optimizer in a round with the scheduled `rate`."""
        return rate

    def optimizer_name(self, config: RunConfig) -> str:
        """Return a name for the state of the validator's optimizer. A run resumes only under the same name."""
        return self.server_optimizer(config).name


class Algorithm(MinerHalf, ValidatorHalf):
    """A training algorithm: what its orders ask of miners, and what the validator does with their answers."""
