"""The interface of a training algorithm.

An algorithm has two halves: the miner's work, which `miner.training_core` runs, and the validator's orders and step.
It keeps no state, and imports torch only for its annotations, because the planner runs without torch. Both halves
compute with the methods of the objects that they are given. A *window* is one sequence of training data.
"""

import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, ClassVar

from fedgpt2.config.default_rows import RunConfig
from fedgpt2.errors import Reason, Refused
from fedgpt2.protocol.messages import STRATEGY, Order
from fedgpt2.protocol.round_record import PlanRecord
from fedgpt2.protocol.streaming import Fragment
from fedgpt2.types import Hotkey

if TYPE_CHECKING:
    from fedgpt2.batch import Batch
    from fedgpt2.model.flat_state import FlatState
    from fedgpt2.model.network import Network
    from fedgpt2.training.gradient.strategy import Strategy
    from fedgpt2.training.optim.diloco import OwnWeights
    from fedgpt2.training.optim.server_optimizer import ServerOptimizer


@dataclass(frozen=True)
class Instructions:
    """The algorithm's part of a round's orders: its name, its settings, and what miners may compute ahead."""

    strategy: str = STRATEGY
    ext: Mapping[str, object] = field(default_factory=dict)  # further entries of `Order.ext`
    next_tokens: Mapping[Hotkey, int] = field(default_factory=dict)  # of the next round, which an order names already
    answer_codec: str | None = None  # for all miners, in place of the run's
    optimizer: Mapping[str, object] = field(default_factory=dict)  # `Algorithm.miner_settings`

    def with_rate(self, factor: float) -> "Instructions":
        """Return a copy whose streaming steps, if it has any, have `factor` times the learning rate."""
        stream = self.ext.get("stream")
        if factor == 1 or not isinstance(stream, dict):
            return self
        return replace(self, ext={**self.ext, "stream": stream | {"lr": factor * stream["lr"]}})


@dataclass(frozen=True)
class Work:
    """The model, data and buffers with which a real or simulated miner computes one order."""

    model: "Network"  # bound to the order's weights, which must stay as they are
    windows: "Batch"  # those of the order that follow the `early` ones
    strategy: "Strategy"  # computes a gradient
    out: "FlatState"  # for the answer; it may be on another device than the model
    stop: threading.Event
    own: "OwnWeights | None" = None  # they last from round to round, if the algorithm has `unsent_steps`
    early: int = 0  # the number of the order's first windows that were computed before it arrived
    held: str | None = None  # digest of the model's weights while they are still those of the round before
    # `LogWriter.name_weights`, to be called before each call of `strategy`; None unless the order asks for states
    name_weights: Callable[[str, bytes | memoryview | None, float], None] | None = None
    # The order's weights, if they are on the host, and the model is bound to `own.borrowed`; see `MinerHalf.offloads`.
    on_host: "FlatState | None" = None


class MinerHalf(ABC):
    """The miner's side of a training algorithm: how it computes an order, and what audits may expect of that."""

    name: ClassVar[str]  # for messages
    is_gradient: ClassVar[bool]  # whether the answer is the mean gradient of the text, on which audits can rely
    takes_steps: ClassVar[bool] = False  # whether a miner steps an optimizer
    buffers: ClassVar[int] = 0  # the miner's memory besides weights and answer, in copies of the model
    offloads: ClassVar[bool] = False  # whether a miner's buffers on a GPU are those of a `MinerLayout`
    # Whether miners compute through the ends of rounds. A round then waits for no newcomer's weights, and the
    # validator's clock does not show how long an order took.
    continuous: ClassVar[bool] = False

    @abstractmethod
    def fits_order(self, order: Order) -> bool:
        """Whether `order`, which may be malformed, has instructions for this algorithm."""

    def check_order(self, order: Order) -> None:  # noqa: B027  (most algorithms add nothing to an order)
        """Raise PeerError if what `order` says about this algorithm is malformed."""

    @abstractmethod
    def compute(self, order: Order, work: Work) -> float:
        """Write the answer, with the sign of a gradient, to `work.out`; return the mean loss in nats per token.

        The answer is that for the whole order, the early windows included; the loss is that of `work.windows`.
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

        The result stays in `work.own`, and `work.out` may be overwritten. Raises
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

    def check(self, config: RunConfig) -> None:  # noqa: B027  (most algorithms forbid nothing)
        """Raise UsageError if some settings ask for this algorithm and others forbid it."""

    # The order

    def instructions(self, config: RunConfig, plan: PlanRecord, rate: float) -> Instructions:
        """Return the algorithm's part of the orders of a round, whose scheduled learning rate is `rate`."""
        return Instructions(self.strategy)

    def miner_settings(self, config: RunConfig) -> Mapping[str, object]:
        """Return the optimizer's settings that orders carry as an extension, which a minimal miner does not read.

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
        return config.codec.update if config.codec.sends_updates else None

    def server_rate(self, rate: float) -> float:
        """Return the learning rate of the validator's optimizer in a round with the scheduled `rate`."""
        return rate


class Algorithm(MinerHalf, ValidatorHalf):
    """A training algorithm: what its orders ask of miners, and what the validator does with their answers."""
