"""Attack a run with a real miner process, which uses the attacks of `simulate.attacks`.

Attacks expect a `RoundView`, which includes all honest gradients. But a real miner sees only its own orders, the
weights it receives and its assigned text, so it estimates the rest. In place of the honest gradients it uses its own,
on up to four parts of its text; in place of the last aggregate, the last change of the weights. It assumes the default
aggregation rule, and that its last gradient had the same weight in the aggregate as an honest one.
"""

import threading
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import islice

import torch
from jaxtyping import Float32
from torch import Tensor

from fedgpt2.batch import Batch, BatchLike
from fedgpt2.errors import PeerError, Reason, Refused, UsageError
from fedgpt2.miner.answer_encoding import ComputeResult
from fedgpt2.model.flat_state import FlatState
from fedgpt2.model.network import Network
from fedgpt2.network.link.blobs import Blob
from fedgpt2.protocol.messages import Contribution, Order
from fedgpt2.tools.simulate.attacks.base import RoundView, answer, encode, submissions, with_marks
from fedgpt2.tools.simulate.attacks.noise import NoisePool
from fedgpt2.tools.simulate.attacks.registry import ALONE, FLAG, build_attack
from fedgpt2.training.gradient.strategy import Result, Strategy, for_batches, obeys_masks
from fedgpt2.types import WorkId
from fedgpt2.validator.aggregation.registry import pipeline

_PARTS = 4  # parts of the miner's text whose gradients stand in for those of honest miners
_DRIP = 1 << 12  # `_Drip` sends at most this many bytes of a body over one connection
_CLAIMED_LOSS = 1.0


class Hostile:
    """Makes a miner hostile by replacing its `Strategy` and its `AnswerEncoder`.

    When the miner calls this object to compute a gradient, the object only records the order. When the miner calls
    `encode`, the object runs an attack and encodes the result.
    """

    def __init__(self, attacks: Sequence[str], strategy: Strategy) -> None:
        """`attacks`: names of attacks that a miner can use alone, or import paths; used in turn, one per round.

        `strategy`: computes the gradients that attacks need. Raises UsageError for an attack that is unknown or needs
        several miners.
        """
        for name in attacks:
            if name not in ALONE and ":" not in name:
                raise UsageError(f"{FLAG} {name}: no attack of a miner alone; one of {', '.join(ALONE)}")
        self.takes_masks = obeys_masks(strategy)
        self._strategy = for_batches(strategy)
        self._attacks = {name: build_attack(name) for name in attacks}
        self._turns = tuple(attacks)
        self._noise = NoisePool()
        self._before: Tensor | None = None
        self._task: _Task | None = None

    def __call__(self, model: Network, windows: BatchLike, *, out: FlatState, stop: threading.Event) -> Result:
        """Record weights and windows of the order; returns an invented loss, and leaves `out` as it is."""
        weights = model.weights.to("cpu")
        if self._task is not None and not torch.equal(self._task.weights, weights.flat):
            self._before = self._task.weights
        self._task = _Task(model, self._strategy, weights.flat.clone(), Batch.of(windows), stop)
        return Result(_CLAIMED_LOSS, self._task.windows.n_tokens)

    def encode(
        self, order: Order, work_id: WorkId, result: ComputeResult, gradient: FlatState
    ) -> tuple[Contribution, Blob]:
        """Encode what the attack sends; if it sends nothing, wait until the order is cancelled. See `AnswerEncoder`."""
        if self._task is None:
            raise Refused(Reason.COMPUTE_FAILED, "there is no order")
        name, task = self._turns[(order.round - 1) % len(self._turns)], self._task
        view = task.view(order, work_id, self._before, self._noise)
        if name == "slow_drip":
            whole = encode(order, task.gradient(view.weights, task.windows))
            contribution, blob = answer(order, work_id, result, whole)
            return contribution, _Drip(blob.ref, blob.header, blob.data)
        (sent,) = submissions(self._attacks[name], view)
        if isinstance(sent, PeerError):
            task.stop.wait()
            raise sent
        return answer(order, work_id, result, sent)


@dataclass(frozen=True)
class _Task:
    """One order, and the computations that its attack needs."""

    model: Network
    strategy: Strategy
    weights: Float32[Tensor, " d"]
    windows: Batch
    stop: threading.Event

    def gradient(self, weights: Float32[Tensor, " d"], windows: BatchLike) -> Float32[Tensor, " d"]:
        """Compute the gradient of any weights on any windows. Raises Refused(cancelled) soon after `stop` is set."""
        out = FlatState(self.model.shape.schema())
        self.model.bind(FlatState(out.schema, weights).to(self.model.device))
        self.strategy(self.model, with_marks(windows, [self.windows]), out=out, stop=self.stop)
        return out.flat

    def honest(self) -> Float32[Tensor, "h d"]:
        """Compute gradients on parts of the miner's own text, in place of those of honest miners."""
        parts = self.windows.split(min(_PARTS, len(self.windows)))
        return torch.stack([self.gradient(self.weights, part) for part in parts])

    def view(self, order: Order, name: WorkId, before: Tensor | None, pool: NoisePool) -> RoundView:
        """Return the round as this miner estimates it."""
        return RoundView(
            round=order.round,
            orders=(order,),
            weights=self.weights,
            before=before,
            aggregate=None if before is None else before - self.weights,
            shares=(1.0 / (1 + min(_PARTS, len(self.windows))),),
            honest=self.honest,
            gradient=self.gradient,
            windows=lambda i: self.windows.tokens,
            pipeline=pipeline("default"),
            pool=pool,
            rng=torch.Generator().manual_seed(int(name[:15], 16)),
        )


class _Drip(Blob):
    """A blob that is never complete: each connection carries at most half of the missing bytes, and then stays open."""

    def slices(self, start: int = 0) -> Iterator[memoryview]:
        """Yield one short part from `start` on, and then end."""
        for part in islice(super().slices(start), 1):
            yield part[: min(_DRIP, (self.ref.length - start) // 2)]
