"""The honest miners of a simulation. One model computes their gradients, one after the other.

A `Behaviour` is a function that replaces what one miner computes. So one can study miners that use fewer windows, old
weights or other labels, or that do not always answer:

    def half(task: Task) -> Tensor:
        return task.gradient(task.weights, task.windows[: len(task.windows) // 2])

    simulate(config, behaviours={0: half})

Such a miner sends no work log.

Letters: h honest miners, d parameters.
"""

import math
import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

import torch
from jaxtyping import Float32
from msgspec import structs
from torch import Tensor

from fedgpt2.data.tokens import Tokens
from fedgpt2.errors import MinerFault, NetworkError, Reason
from fedgpt2.gradient.log_writer import LogWriter
from fedgpt2.gradient.strategy import Exact, Strategy
from fedgpt2.link.blobs import Blob
from fedgpt2.miner.local_state import LocalState
from fedgpt2.miner.method import Method, hand_in, method_for
from fedgpt2.miner.orders import answer_codec
from fedgpt2.miner.work import ComputeResult, HonestEncoder
from fedgpt2.model.network import Network
from fedgpt2.model.state import FlatState
from fedgpt2.optim.own_weights import OwnWeights
from fedgpt2.protocol.messages import Contribution, Order
from fedgpt2.protocol.tensors import PREFIX
from fedgpt2.protocol.work_log import without_log
from fedgpt2.simulate.batched import Batched
from fedgpt2.types import Schema, WorkId
from fedgpt2.ways import way_of_order

__all__ = ["Behaviour", "Engine", "HonestMiners", "Task", "as_asked"]

_LINE = 64  # bytes of a cache line; each miner's row of values begins at the start of one
_BLOCK = 1 << 16  # values of each row that are processed at a time, so that they stay in the cache


@dataclass(frozen=True)
class Task:
    """One honest miner's order in one round, with everything that a `Behaviour` needs to compute an answer."""

    round: int
    order: Order
    weights: Float32[Tensor, " d"]  # the broadcast weights; read-only, and valid only in this round
    windows: Tokens  # the assigned windows, [n, seq_len + 1]
    gradient: Callable[[Float32[Tensor, " d"], Tokens], Float32[Tensor, " d"]]  # weights, windows -> a new tensor
    rng: torch.Generator  # seeded by run, miner and round


Behaviour = Callable[[Task], Tensor | None]
"""Returns a miner's gradient, fp32 [d], or None if the miner is unreachable this round; may raise a PeerError."""


def as_asked(task: Task) -> Tensor:
    """Compute the gradient that was ordered: the default behaviour."""
    return task.gradient(task.weights, task.windows)


@dataclass(frozen=True)
class Engine:
    """Computes the gradient of any weights on any windows."""

    model: Network
    strategy: Strategy
    parallel: int = 1  # number of threads that may call it at once

    def __call__(
        self, weights: Float32[Tensor, " d"], windows: Tokens, stop: threading.Event, how: Method | None = None
    ) -> tuple[Tensor, float]:
        """Return the mean gradient over `windows`, as a new tensor [d], and the mean loss in nats per token.

        With `how`, return the answer of that order's way of training instead. Raises
        Refused(cancelled) soon after `stop` is set, MinerFault(compute_failed) if the loss is not finite.
        """
        schema = self.model.shape.schema()
        out = FlatState(schema)
        # the miners of a round share their weights; a plugin may have changed the parameters
        exact = isinstance(self.strategy, Exact | Batched)
        if not (exact and self.model.weights.lies_in(weights)):
            self.model.bind(FlatState(schema, weights).to(self.model.device))
        if how is None:
            loss = self.strategy(self.model, windows, out=out, stop=stop).loss
        else:
            loss = how(self.model, windows, strategy=self.strategy, out=out, stop=stop)
        if not math.isfinite(loss):
            raise MinerFault(Reason.COMPUTE_FAILED, f"the miner says: the loss is {loss}")
        return out.flat, loss


Compute = Callable[[Tensor, Tokens, threading.Event, Method | None], tuple[Tensor, float]]
"""What `Engine` does."""


class HonestMiners:
    """h honest miners. Each has a row of fp32 values, allocated once, with the gradient that it last sent."""

    def __init__(
        self, behaviours: Sequence[Behaviour], engine: Compute, states: Sequence[LocalState], schema: Schema
    ) -> None:
        """`behaviours` and `states`: one per miner; `schema`: names and shapes of the model's tensors."""
        self._behaviours = behaviours
        self._states = states
        self._own = [OwnWeights() for _ in states]
        self._engine = engine
        self._schema = schema
        self._rows = _rows(len(behaviours), self._schema)
        self.answered: set[int] = set()  # row numbers of the miners that have answered in this round

    def works_as_asked(self, place: int) -> bool:
        """Whether the miner in row `place` has no `Behaviour` of its own."""
        return self._behaviours[place] is as_asked

    def body(self, place: int) -> memoryview:
        """Return the memory of row `place`, which holds a miner's gradient."""
        return self._rows[place].view(torch.uint8).numpy().data

    def answer(
        self,
        place: int,
        order: Order,
        name: WorkId,
        weights: Float32[Tensor, " d"],
        windows: Tokens,
        rng: torch.Generator,
        stop: threading.Event,
        ahead: tuple[Float32[Tensor, " d"], int] | None = None,
    ) -> tuple[Contribution, Blob]:
        """Compute the answer of the miner in row `place` to its order. Raises PeerError if it sends none.

        `ahead`: the weights of the round before, and how many of the `windows` the miner has computed with them.
        """
        losses, local = [0.0], self._states[place]
        own = self._own[place] = self._own[place] if way_of_order(order).keeps_weights else OwnWeights()
        how = method_for(order, local, LogWriter.of(order), own)

        def gradient(at: Tensor, on: Tokens) -> Tensor:
            before, early = ahead if ahead and at is weights and on is windows else (at, 0)
            earlier = replace(how, order=structs.replace(order, parent=own.parent)) if how.own else how
            head = self._engine(before, on[:early], stop, earlier) if early else None
            row, loss = self._engine(at, on[early:], stop, how)
            if head:
                first, first_loss = head
                row, loss = row.lerp_(first, early / len(on)), loss + (first_loss - loss) * early / len(on)
            losses.append(loss)
            return row

        values = self._behaviours[place](Task(order.round, order, weights, windows, gradient, rng))
        if values is None:
            raise NetworkError(Reason.UNREACHABLE, "not there this round")
        sent = FlatState(self._schema, self._rows[place])
        sent.flat.copy_(values)
        hand_in(order, how.own, sent)
        result = ComputeResult(losses[-1], windows.size - len(windows), 0.0, how.log.sketches() if how.log else None)
        answer = HonestEncoder(local).encode(order, name, result, sent)
        which, body = answer_codec(order, self._schema), answer[1]
        if which.relative_error:  # replace the miner's row by the values that the validator will decode
            layout = which.open(without_log(body.header[PREFIX:]), self._schema, body.data.nbytes)
            which.decode_into(layout, body.data, sent.flat)
        self.answered.add(place)
        return answer

    def gradients(self) -> Float32[Tensor, "h d"]:
        """Return the gradients sent this round, as the validator decodes them; not copied if all miners answered."""
        return self._rows if len(self.answered) == len(self._rows) else self._rows[sorted(self.answered)]

    def cosine(self, aggregate: Float32[Tensor, " d"]) -> float | None:
        """Compute the cosine similarity of `aggregate` and the mean gradient sent; None if one is zero or missing."""
        rows = self.gradients()
        dot = own = other = 0.0
        for start in range(0, aggregate.numel() if len(rows) else 0, _BLOCK):
            mean = rows[:, start : start + _BLOCK].mean(0).double()
            part = aggregate[start : start + _BLOCK].double()
            dot, own, other = dot + float(mean @ part), own + float(mean @ mean), other + float(part @ part)
        lengths = math.sqrt(own) * math.sqrt(other)
        return dot / lengths if math.isfinite(lengths) and lengths > 0 else None


def _rows(miners: int, schema: Schema) -> Float32[Tensor, "h d"]:
    """Allocate a row of fp32 values for each miner, without initialising them."""
    d = sum(math.prod(shape) for shape in schema.values())
    line = _LINE // torch.float32.itemsize
    return torch.empty(miners, -(-d // line) * line)[:, :d]
