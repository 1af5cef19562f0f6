"""The honest miners of a simulation, which run the training core of real miners, here or on a Ray cluster.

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
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, replace
from typing import NamedTuple

import torch
from jaxtyping import Float32
from msgspec import structs
from torch import Tensor

from fedgpt2.batch import Batch
from fedgpt2.config import Emulation
from fedgpt2.errors import NetworkError, Reason
from fedgpt2.miner.answer_encoding import ComputeResult, HonestEncoder
from fedgpt2.miner.order_checks import answer_codec
from fedgpt2.miner.trainer import Trainer
from fedgpt2.miner.training_core import HeadStart, TrainingCore
from fedgpt2.model.flat_state import FlatState
from fedgpt2.model.tokenizer.interface import Tokens
from fedgpt2.network.link.blobs import Blob
from fedgpt2.network.link.interface import IssuedOrder, Lease, Link, ReceivedContribution, Traffic
from fedgpt2.protocol.messages import NO_WEIGHTS_YET, Contribution, Envelope, Order
from fedgpt2.protocol.tensors import PREFIX
from fedgpt2.protocol.work_log import without_log
from fedgpt2.tools.simulate.attacks.base import with_marks
from fedgpt2.training.algorithms import algorithm_of_order
from fedgpt2.training.optim.diloco import OwnWeights
from fedgpt2.types import Digest, Schema, WorkId
from fedgpt2.validator.plan.forecast import shared_link

# --- Give simulated miners the times of stated speeds and links (`--emulate`), so that the planner can plan for them.
# Nobody waits: the times in the records of the miners are calculated, so a seed still decides the result. All remote
# miners share the validator's link equally, as if they all used it at the same time.


_BEHIND = 1e-4  # seconds by which a hostile miner is slower, so that an original comes before its copy
_LOOPBACK = 1e-9  # seconds per byte within the validator's machine
_MESSAGE_BYTES = 2000  # of a receipt or a contribution, with the headers of a round's requests


class _Answered(NamedTuple):
    order: Order
    announced: float
    ended: float  # when upload and download were complete


class Overtaking(NamedTuple):
    """An answer that leaves before the update of its round has arrived."""

    held: str  # digest of the weights that the miner has until then
    windows: int  # of its next order, which it still computes at these weights


class Timetable:
    """The times of all miners, in seconds since the orders of a round were sent."""

    def __init__(self, config: Emulation, seq_len: int, hotkeys: Sequence[str]) -> None:
        """Raises UsageError for malformed speeds."""
        self._config = config
        speeds = config.speeds_of(len(hotkeys))
        seconds = (seq_len * config.scale / speed if speed else 0.0 for speed in speeds)
        self._window = dict(zip(hotkeys, seconds, strict=True))
        self._step = config.step_tokens / config.scale / seq_len  # the windows that an optimizer step is worth
        self.host = hotkeys[0] if config.host else None
        self._last: dict[str, _Answered] = {}
        self._before: dict[str, _Answered] = {}
        self._down = self._up = 0.0  # seconds per byte
        self._held: dict[str, str] = {}  # digest of the weights that each miner has
        self._spent: dict[str, float] = {}  # seconds for which a newcomer has received weights

    def begin(self, miners: int) -> None:
        """Begin a round with so many miners."""
        self._before, self._last = self._last, {}
        down, up = shared_link(self._config, miners - (self.host is not None))
        self._down, self._up = down * self._config.scale, up * self._config.scale

    def head_start(self, order: Order) -> int:
        """Return how many windows the miner of `order` has computed ahead; without a speed, all that it can use."""
        named = self._named(order)
        if named is None:
            return 0
        most = min(named.n_windows, algorithm_of_order(order).most_ahead(order))
        if not self._window[order.receiver]:
            return most
        # only the order tells the miner how many it can use, and only the weights end its work
        ordered = self._lead(order)
        updated = ordered + self._receiving(order, self._needed(order))
        return max(self._begun(named, ordered), min(most, self._begun(named, updated)))

    def overtaking(self, order: Order) -> Overtaking | None:
        """Return how the answer to `order` overtakes the update; None if the miner has the update first."""
        answered = self._without_update(order)
        if answered is None:
            return None
        following = algorithm_of_order(order).following(order)
        seconds = self._receiving(order, self._needed(order)) - answered
        return Overtaking(self._held[order.receiver], self._begun(following, seconds) if following else 0)

    def _without_update(self, order: Order) -> float | None:
        """Return when the miner answers, if that is before the update arrives."""
        patience = algorithm_of_order(order).patience(order)
        if patience is None or self.head_start(order) != order.n_windows:
            return None
        answered = max(self._round_trip + patience, self._seconds(order, order.n_windows) - self._lead(order))
        return answered if answered < self._receiving(order, self._needed(order)) else None

    def _seconds(self, order: Order, windows: int) -> float:
        """Return the time for the first `windows` of an order, with their optimizer steps."""
        way = algorithm_of_order(order)
        steps = round(way.order_steps(order) * windows / order.n_windows) if way.takes_steps else 0
        return (windows + steps * self._step) * self._window[order.receiver]

    def _begun(self, named: Order, seconds: float) -> int:
        """Return the windows up to the end of the part that a miner is in after so many `seconds` of work ahead."""
        ends = algorithm_of_order(named).part_ends(named)
        return next((end for end in ends if self._seconds(named, end) >= seconds), named.n_windows)

    def still_receiving(self, order: Order, traffic: Traffic) -> bool:
        """Whether a newcomer needs further rounds for the weights. Streaming rounds do not wait for it."""
        hotkey = order.receiver
        if not (self._last and self._window[hotkey] and algorithm_of_order(order).continuous):
            return False
        seconds = max(each.ended for each in self._last.values())
        if (
            hotkey in self._last
            or self._receiving(order, self._needed(order)) - self._spent.get(hotkey, 0.0) <= seconds
        ):
            return False
        self._spent[hotkey] = self._spent.get(hotkey, 0.0) + seconds
        traffic.bytes_down = int(seconds / self._down * self._config.scale) if self._down else 0
        return True

    def record(self, issued: IssuedOrder, header: bytes, traffic: Traffic, *, hostile: bool) -> float:
        """Note an answer with this `header`, and return the seconds of computing it.

        With a speed, write its times to `traffic`, which has its bytes.
        """
        order, scale, window = issued.order, self._config.scale, self._window[issued.order.receiver]
        if window:
            traffic.bytes_down += round((len(issued.envelope.payload) + _MESSAGE_BYTES) / scale)
            traffic.bytes_up += round((len(header) + _MESSAGE_BYTES) / scale) - len(header)
            traffic.round_trip = self._round_trip
            receiving = self._receiving(order, traffic.bytes_down) - self._spent.pop(order.receiver, 0.0)
            traffic.sent = max(receiving, self._receiving(order, 0))
            computed = self._without_update(order) or self._computed(order, traffic.sent)
            traffic.described = computed + _BEHIND * hostile
            up = _LOOPBACK * scale if order.receiver == self.host else self._up
            traffic.received = traffic.described + self._round_trip + traffic.bytes_up * up
        self._last[order.receiver] = _Answered(order, traffic.described, max(traffic.sent, traffic.received))
        self._held[order.receiver] = order.parent
        return self._seconds(order, order.n_windows)

    def _computed(self, order: Order, arrival: float) -> float:
        """Return when a miner has computed an order whose weights arrive at this time."""
        early = self.head_start(order)
        free = max(arrival, self._seconds(order, early) - self._lead(order)) if early else arrival
        usable = early if early <= algorithm_of_order(order).most_ahead(order) else 0
        return free + self._seconds(order, order.n_windows) - self._seconds(order, usable)

    def _named(self, order: Order) -> Order | None:
        """Return what the miner's last order has named of this one."""
        earlier = self._before.get(order.receiver)
        named = earlier and algorithm_of_order(earlier.order).following(earlier.order)
        if not named or (named.round, named.assignment.slot) != (order.round, order.assignment.slot):
            return None
        return named if named.strategy == order.strategy else None

    def _lead(self, order: Order) -> float:
        """Return the seconds from the miner's last answer to this round's orders."""
        ended = max(each.ended for each in self._before.values())
        return ended - self._before[order.receiver].announced + self._config.pause

    def _needed(self, order: Order) -> int:
        return sum(ref.length for ref in order.needed_state(self._held.get(order.receiver)))

    def _receiving(self, order: Order, size: int) -> float:
        down = _LOOPBACK * self._config.scale if order.receiver == self.host else self._down
        return 3 * self._round_trip + size * down

    @property
    def _round_trip(self) -> float:
        return max(self._config.delay / 1000, _BEHIND)


class EmulatedLink:
    """A `Link` that enters each answer of another one in a `Timetable`."""

    def __init__(self, link: Link, timetable: Timetable, *, hostile: bool) -> None:
        self.miner = link.miner
        self._link = link
        self._timetable = timetable
        self._hostile = hostile

    async def offer(
        self, issued: IssuedOrder, blobs: Mapping[Digest, Blob], traffic: Traffic, lease: Lease
    ) -> ReceivedContribution:
        """See `Link`."""
        if self._timetable.still_receiving(issued.order, traffic):
            raise NetworkError(Reason.TIMED_OUT, NO_WEIGHTS_YET)
        received = await self._link.offer(issued, blobs, traffic, lease)
        seconds = self._timetable.record(issued, received.header, traffic, hostile=self._hostile)
        return replace(received, contribution=structs.replace(received.contribution, seconds=seconds))

    async def cancel(self, work_id: WorkId) -> None:
        """See `Link`."""
        await self._link.cancel(work_id)

    async def deliver(self, receipt: Envelope) -> None:
        """See `Link`."""
        await self._link.deliver(receipt)

    async def read_state(self, digest: str, start: int, length: int) -> bytes:
        """See `Link`. The upload takes none of the emulated time."""
        return await self._link.read_state(digest, start, length)


# --- honest miners ---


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
