"""Write the work log of an order while its gradients are computed, in whatever algorithm.

A training algorithm calls its strategy on consecutive windows: once, or once for each local step. Each call is cut into
pieces where a part of the log ends. Sketches are linear, so a part's sketch is the sum of those of its pieces.

Letters: p pieces, k values of a sketch.
"""

import threading
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from typing import Protocol, runtime_checkable

import numpy as np
import torch
from jaxtyping import Float32
from torch import Tensor

from fedgpt2.batch import Batch, BatchLike, mean_over_targets
from fedgpt2.config import Gradient
from fedgpt2.errors import Reason, Refused, UsageError
from fedgpt2.model.flat_state import FlatState
from fedgpt2.model.network import Network
from fedgpt2.protocol.digests import blob_digest
from fedgpt2.protocol.messages import Order
from fedgpt2.protocol.public_detail import PublicDetail
from fedgpt2.protocol.step_log import NO_DISTANCE, LoggedStep, StepLog, folded, pieces_of
from fedgpt2.protocol.work_log import LogRequest, Sketches, log_request
from fedgpt2.training.gradient.sketch import Sketcher
from fedgpt2.training.gradient.strategy import Result, Strategy


@runtime_checkable
class Sketching(Protocol):
    """A `Strategy` that sketches pieces faster than by a call for each."""

    def sketched(
        self, model: Network, pieces: Sequence[Batch], sketcher: Sketcher, *, out: FlatState, stop: threading.Event
    ) -> tuple[Result, Float32[Tensor, "p k"]]:
        """See the function `sketched`."""
        ...


def writes_log(config: Gradient, *, own_strategy: bool = False) -> bool:
    """Whether a miner offers a log. A user's method may be approximate, and fail the checks. Raises UsageError."""
    if config.log not in ("auto", "on", "off"):
        raise UsageError(f"--gradient.log {config.log}: one of auto, on, off")
    exact = config.strategy == "exact" and not own_strategy
    return exact if config.log == "auto" else config.log == "on"


def sketched(
    strategy: Strategy,
    model: Network,
    pieces: Sequence[Batch],
    sketcher: Sketcher,
    *,
    out: FlatState,
    stop: threading.Event,
) -> tuple[Result, Float32[Tensor, "p k"]]:
    """Do what `strategy` does for all `pieces` together; also sketch each one's mean gradient times its `weight`."""
    if isinstance(strategy, Sketching):
        return strategy.sketched(model, pieces, sketcher, out=out, stop=stop)
    whole = Batch.join(pieces)
    gradient = out.empty_like()
    out.flat.zero_()
    losses = []
    sketches = []
    for piece in pieces:
        result = strategy(model, piece, out=gradient, stop=stop)
        losses.append((result.loss, piece.n_targets))
        out.flat.add_(gradient.flat, alpha=piece.n_targets / max(1, whole.n_targets))
        sketches.append(sketcher(gradient.flat) * piece.weight)
    return Result(mean_over_targets(losses), whole.n_tokens), torch.stack(sketches)


class LogWriter:
    """Collects the sketches of one order."""

    def __init__(self, request: LogRequest, round: int) -> None:
        self._request = request
        self._sketcher = Sketcher(request.seed, round)
        self._bounds = [0]  # of the pieces so far, in windows
        self._weights: list[float] = []  # `Batch.weight` of each piece
        self._sketches: list[Tensor] = []  # [p, k] for each call
        self._steps: list[LoggedStep] = []  # one for each call, if the request asks for states
        self._next: tuple[str, bytes | memoryview | None, float] | None = None  # what `name_weights` was given
        self.states: dict[str, bytes | memoryview] = {}  # of those steps, by digest

    @classmethod
    def of(cls, order: Order) -> "LogWriter | None":
        """Return a writer for `order`; None if it asks for no log. Raises ProtocolError."""
        request = log_request(order)
        return None if request is None else cls(request, order.round)

    def logging(self, strategy: Strategy) -> Strategy:
        """Return a strategy that computes with `strategy`, and takes each call's windows for the order's next ones."""
        return partial(self._compute, strategy)

    @property
    def needs_states(self) -> bool:
        """Whether `name_weights` must precede each call of the strategy."""
        return bool(self._request.states)

    def name_weights(self, base: str, state: bytes | memoryview | None, reach: float) -> None:
        """State at which weights the next gradient is computed.

        `base`: the digest of some broadcast weights.
        `state`, `reach`: the distance from them, as `round_distance` gives and takes them; None: there is none. A view
        must stay as it is until that gradient is done.
        """
        self._next = (base, state, reach)

    def continue_for(self, request: LogRequest) -> bool:
        """Adopt the `request` of the order whose first windows were logged ahead; False if their pieces do not fit."""
        done = self._bounds[-1]
        starts = {part.start for part in request.parts(done)}
        fits = request.seed == self._request.seed and done <= request.early and starts <= set(self._bounds)
        fits = fits and (self.needs_states or not request.states)
        if fits:
            self._request = request
        return fits

    def sketches(self) -> Sketches:
        """Return the sketch of each part's mean gradient. Raises Refused(compute_failed) if one is not finite."""
        return self._means(self._request.parts(self._bounds[-1]))

    def step_log(self) -> StepLog | None:
        """Return the log of the steps, if the request asks for it.

        Raises Refused: compute_failed like `sketches`; unsupported_strategy if the algorithm has named no weights.
        """
        if not self.needs_states:
            return None
        if not self._steps:
            raise Refused(Reason.UNSUPPORTED_STRATEGY, "ext.log.states is only for streaming")
        return StepLog(self._steps, folded(self._means(pieces_of(self._request, self._steps))))

    def _means(self, parts: Sequence[slice]) -> Sketches:
        """Return the sketch of the mean gradient of each of the consecutive `parts`, which end where pieces do."""
        pieces = torch.cat(self._sketches).cpu().double().numpy()
        if not np.isfinite(pieces).all():
            raise Refused(Reason.COMPUTE_FAILED, "the gradient holds NaN or Inf", public=PublicDetail.NOT_FINITE)
        firsts = [self._bounds.index(part.start) for part in parts]
        sums = np.add.reduceat(pieces, firsts)
        weights = np.add.reduceat(self._weights, firsts)[:, None]
        means: Sketches = np.divide(sums, weights, out=np.zeros_like(sums), where=weights > 0)
        return means

    def _compute(
        self,
        strategy: Strategy,
        model: Network,
        windows: BatchLike,
        *,
        out: FlatState,
        stop: threading.Event,
    ) -> Result:
        done = self._bounds[-1]
        ends = [part.stop for part in self._request.parts(done + len(windows)) if part.stop > done]
        pieces = Batch.of(windows).split([end - done for end in ends[:-1]])
        with self._logging_step(ends[-1]):
            result, sketches = sketched(strategy, model, pieces, self._sketcher, out=out, stop=stop)
        self._bounds += ends
        self._weights += [piece.weight for piece in pieces]
        self._sketches.append(sketches)
        return result

    @contextmanager
    def _logging_step(self, end: int) -> Iterator[None]:
        """Log the step whose gradient the block computes, if its weights were named. `end`: as in `LoggedStep`."""
        if self._next is None:
            yield
            return
        base, state, reach = self._next
        if isinstance(state, memoryview):  # from a GPU, which would otherwise wait about as long as for a small step
            with ThreadPoolExecutor(1, "keep state") as beside:
                keeping = beside.submit(self._keep, state)
                yield
            digest = keeping.result()
        else:
            yield
            digest = NO_DISTANCE if state is None else self._keep(state)
        self._steps.append(LoggedStep(end, reach, base, digest))

    def _keep(self, state: bytes | memoryview) -> str:
        """Add a state to `states`, and return its digest. A view is copied by numpy, which lets other threads run."""
        own = state if isinstance(state, bytes) else np.array(state).data
        digest = blob_digest(own, threads=torch.get_num_threads())
        self.states[digest] = own
        return digest
