"""Compute the gradients of several simulated miners in one pass, if the model is so small that this is faster.

Letters in shapes: d parameters.
"""

import threading
from collections.abc import Iterable, Sequence
from functools import partial

from jaxtyping import Float32
from torch import Tensor

from fedgpt2.batch import Batch, BatchLike
from fedgpt2.model.loss import dtype_of, to_tokens
from fedgpt2.model.network import Network
from fedgpt2.model.state import FlatState
from fedgpt2.training.gradient.log_writer import sketched
from fedgpt2.training.gradient.sketch import Sketcher
from fedgpt2.training.gradient.strategy import Exact, Result, check_stop

__all__ = ["Batched"]

_PASS_TOKENS = 4096  # at width 64, a tenth faster than two passes of half as many


class Batched:
    """A `Strategy` that gives the gradients of `Exact`, up to rounding, for a model that `Network.can_fuse`."""

    takes_masks = True  # such batches are left to `Exact`

    def __init__(self, exact: Exact) -> None:
        self._exact = exact
        self._weights: Tensor | None = None
        # both by the bytes of the windows
        self._expected: dict[bytes, Batch] = {}
        self._ready: dict[bytes, tuple[Tensor, float]] = {}  # gradient [d] and mean loss

    def expect(self, weights: Float32[Tensor, " d"], orders: Iterable[BatchLike]) -> None:
        """Name the windows whose gradients at `weights` are asked for next, in this order; forget earlier ones."""
        self._weights = weights
        self._expected = {batch.tobytes(): batch for batch in map(Batch.of, orders) if not batch.is_masked}
        self._ready = {}

    def __call__(self, model: Network, windows: BatchLike, *, out: FlatState, stop: threading.Event) -> Result:
        """See `Strategy`."""
        at_weights = self._weights is not None and model.weights.lies_in(self._weights)
        key = windows.tobytes()
        if at_weights and key in self._expected:
            self._compute(model, self._take_group(key), stop)
        if not at_weights or key not in self._ready:
            return self._exact(model, windows, out=out, stop=stop)
        gradient, loss = self._ready.pop(key)
        out.flat.copy_(gradient)
        return Result(loss, Batch.of(windows).n_tokens)

    def sketched(
        self, model: Network, pieces: Sequence[Batch], sketcher: Sketcher, *, out: FlatState, stop: threading.Event
    ) -> tuple[Result, Float32[Tensor, "p k"]]:
        """See `log_writer.sketched`. Pieces that were not expected, such as those of a local step, share passes too."""
        if pieces[0].is_masked:
            return self._exact.sketched(model, pieces, sketcher, out=out, stop=stop)
        if self._weights is None or not model.weights.lies_in(self._weights):
            own = Batched(self._exact)
            own.expect(model.weights.flat, pieces)
            return sketched(own.__call__, model, pieces, sketcher, out=out, stop=stop)
        return sketched(self.__call__, model, pieces, sketcher, out=out, stop=stop)

    def _take_group(self, key: bytes) -> list[Batch]:
        """Remove the expected windows `key`, and as many others of their shape as fit into a pass; return them all."""
        first = self._expected.pop(key)
        room = max(0, _PASS_TOKENS // first.n_tokens - 1)
        alike = [other for other, windows in self._expected.items() if windows.tokens.shape == first.tokens.shape]
        return [first, *map(self._expected.pop, alike[:room])]

    def _compute(self, model: Network, group: list[Batch], stop: threading.Event) -> None:
        if len(group) == 1:
            return
        tokens = to_tokens(Batch.join(group).tokens, model.device).view(len(group), *group[0].tokens.shape)
        grads = model.weights.flat.new_zeros(len(group), len(model.weights.flat))
        dtype = dtype_of(self._exact.precision_for(model, group[0]))
        check = partial(check_stop, stop)
        losses = model.fused_loss(tokens, divisor=group[0].n_tokens, dtype=dtype, grads=grads, check=check)
        results = zip(grads, losses.tolist(), strict=True)
        self._ready |= {windows.tobytes(): result for windows, result in zip(group, results, strict=True)}
