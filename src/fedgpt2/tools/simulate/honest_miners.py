"""The honest miners of a simulation, which run the training core of real miners.

A `Behaviour` is a function that replaces what one miner computes. So one can study miners that use fewer windows, old
weights or other labels, or that do not always answer:

    def half(task: Task) -> Tensor:
        return task.gradient(task.weights, task.windows[: len(task.windows) // 2])

    simulate(config, behaviours={0: half})

Such a miner sends no work log. In a run with masks, `task.gradient` applies those of the assigned windows.

Letters: h honest miners, d parameters.
"""

import math
import threading
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from dataclasses import dataclass

import torch
from jaxtyping import Float32
from msgspec import structs
from torch import Tensor

from fedgpt2.batch import Batch
from fedgpt2.errors import NetworkError, Reason
from fedgpt2.miner.answer_encoding import ComputeResult, HonestEncoder
from fedgpt2.miner.order_checks import answer_codec
from fedgpt2.miner.trainer import Trainer
from fedgpt2.miner.training_core import HeadStart, TrainingCore
from fedgpt2.model.flat_state import FlatState
from fedgpt2.model.tokenizer.interface import Tokens
from fedgpt2.network.link.blobs import Blob
from fedgpt2.protocol.messages import Contribution, Order
from fedgpt2.protocol.tensors import PREFIX
from fedgpt2.protocol.work_log import without_log
from fedgpt2.tools.simulate.attacks.base import with_marks
from fedgpt2.tools.simulate.emulated_links import Overtaking
from fedgpt2.training.optim.diloco import OwnWeights
from fedgpt2.types import Schema, WorkId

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


def computed(
    trainer: Trainer,
    order: Order,
    weights: Float32[Tensor, " d"],
    windows: Batch,
    stop: threading.Event,
    *,
    own: OwnWeights | None = None,
    head: HeadStart | None = None,
) -> tuple[Float32[Tensor, " d"], ComputeResult]:
    """Return, in a new tensor, what `TrainingCore.compute` makes of any `weights` and `windows`."""
    schema = order.model.schema()
    core = TrainingCore(trainer, own or OwnWeights(), FlatState(schema))
    result = core.compute(order, FlatState(schema, weights), windows, stop, head)
    return core.out.flat, result


class HonestMiners:
    """h honest miners. Each has a row of fp32 values, allocated once, with the gradient that it last sent."""

    def __init__(
        self,
        behaviours: Sequence[Behaviour],
        trainers: Sequence[Trainer],
        schema: Schema,
        read: Callable[[Order], Batch],
    ) -> None:
        """`behaviours` and `trainers`: one per miner; `read` returns the windows of an order."""
        self._behaviours = behaviours
        self._schema = schema
        self._read = read
        self._rows = _rows(len(behaviours), schema)
        self._cores = [
            TrainingCore(trainer, OwnWeights(), FlatState(schema, row))
            for trainer, row in zip(trainers, self._rows, strict=True)
        ]
        self._heads: dict[int, HeadStart | None] = {}  # what each miner's last order has named
        self.answered: set[int] = set()  # row numbers of the miners that have answered in this round

    def works_as_asked(self, place: int) -> bool:
        """Whether the miner in row `place` has no `Behaviour` of its own."""
        return self._behaviours[place] is as_asked

    def body(self, place: int) -> memoryview:
        """Return the memory of row `place`, which holds a miner's gradient."""
        return self._rows[place].view(torch.uint8).numpy().data

    def work_ahead(self, place: int, order: Order, before: FlatState, windows: int, stop: threading.Event) -> None:
        """Compute the `windows` that the miner in row `place` got done before `order`, at the weights `before`.

        A real miner does that right after its answer. How far it gets is known here only once the next order exists.
        """
        head = self._heads.pop(place, None)
        if head is not None:
            head.most = windows
            self._cores[place].work_ahead(head, before, self._read(head.order), stop)
            self._heads[place] = head if head.expect(order) else None

    def answer(
        self,
        place: int,
        order: Order,
        name: WorkId,
        weights: FlatState,
        rng: torch.Generator,
        stop: threading.Event,
        overtaking: Overtaking | None = None,
    ) -> tuple[Contribution, Blob]:
        """Compute the answer of the miner in row `place` to its order. Raises PeerError if it sends none.

        If it is `overtaking` the update, `weights` are those of the round before.
        """
        core = self._cores[place]
        head = self._heads.pop(place, None)
        encoder = HonestEncoder()
        if self.works_as_asked(place):
            held = overtaking.held if overtaking else None
            windows = self._read(order)
            contribution, body = core.answer(order, name, nullcontext(weights), windows, encoder, stop, head, held)
        else:
            result = self._behave(place, order, weights.flat, rng, stop, head)
            contribution, body = encoder.encode(order, name, result, core.out)
        following = self._heads[place] = HeadStart.after(order)
        if following and overtaking:
            following.most = overtaking.windows
            core.work_ahead(following, weights, self._read(following.order), stop, overtaking.held)
        which = answer_codec(order, self._schema)
        if which.relative_error:  # replace the miner's row by the values that the validator will decode
            layout = which.open(without_log(body.header[PREFIX:]), self._schema, body.data.nbytes)
            which.decode_into(layout, body.data, core.out.flat)
        self.answered.add(place)
        return structs.replace(contribution, seconds=0.0), body  # this machine's speed must not decide anything

    def _behave(
        self,
        place: int,
        order: Order,
        weights: Tensor,
        rng: torch.Generator,
        stop: threading.Event,
        head: HeadStart | None,
    ) -> ComputeResult:
        """Write what the miner's own `Behaviour` returns to its row."""
        core = self._cores[place]
        windows = self._read(order)
        losses = [0.0]

        def gradient(at: Tensor, on: Tokens) -> Tensor:
            as_ordered = at is weights and on is windows.tokens
            batch = with_marks(on, [windows])
            row, result = computed(core.trainer, order, at, batch, stop, head=head if as_ordered else None)
            losses.append(result.loss)
            return row

        values = self._behaviours[place](Task(order.round, order, weights, windows.tokens, gradient, rng))
        if values is None:
            raise NetworkError(Reason.UNREACHABLE, "not there this round")
        core.out.flat.copy_(values)
        return ComputeResult(losses[-1], windows.n_tokens, 0.0)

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
