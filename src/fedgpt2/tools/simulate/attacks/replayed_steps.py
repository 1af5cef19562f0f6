"""Attacks that replay the last step of the validator instead of computing a gradient.

They replay either the last change of the broadcast weights, which every miner can compute, or the last aggregate,
which a real miner can only guess. The replayed vector has the direction of a gradient, which is opposite to the step;
only the attacks named `_negative` send it in the direction of the step. It is scaled to the norm of an honest
gradient. Some attacks add noise or a real gradient to it. Until there is something to replay, the miners send honest
gradients.
Letters: f hostile miners, d parameters.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import product

import torch
from jaxtyping import Float32
from torch import Tensor

from fedgpt2.tools.simulate.attacks.base import RoundView
from fedgpt2.tools.simulate.attacks.from_gradients import typical_norm
from fedgpt2.tools.simulate.attacks.low_effort import own_gradient, tiny_batch
from fedgpt2.tools.simulate.attacks.noise import near_copies

_REPLAY_DECAY = 0.75  # factor per round for old values in the running mean, which covers about four rounds


@dataclass
class Replay:
    """Replays the validator's last step: `trace` finds it, `shape` changes it, `send` makes each miner's gradient."""

    trace: Callable[[RoundView], Tensor | None]  # returns the last step, in the direction of a gradient
    shape: Callable[[Tensor, Tensor], Tensor]  # last step, running mean of all steps -> what is replayed
    send: Callable[[RoundView, Tensor], Sequence[Tensor]]
    _last: Tensor | None = field(default=None, init=False)
    _mean: Tensor | None = field(default=None, init=False)

    def __call__(self, view: RoundView) -> Sequence[Tensor]:
        """Return the replay, or honest gradients if there is nothing to replay."""
        trace = self.trace(view)
        if trace is not None and float(trace.norm()):  # norm 0: the last round left the weights unchanged
            self._last = trace
            self._mean = torch.lerp(trace if self._mean is None else self._mean, trace, 1.0 - _REPLAY_DECAY)
        if self._last is None or self._mean is None:
            return [own_gradient(view, i) for i in range(view.f)]
        return self.send(view, self.shape(self._last, self._mean))


def replays() -> Iterator[tuple[str, Callable[[], Replay], str]]:
    """Yield, for each attack, its name, a function that builds it, and a text that says what the miners send."""
    for source, shape, manner in product(_SOURCES, _SHAPES, _MANNERS):
        (what, trace), (shaped, change), (sent, send) = _SOURCES[source], _SHAPES[shape], _MANNERS[manner]
        if shape != "_negative" or not manner:
            about = sent.format(shaped.format(what))
            yield f"replay_{source}{shape}{manner}", partial(Replay, trace, change, send), about


def _update(view: RoundView) -> Float32[Tensor, " d"] | None:
    return None if view.before is None else view.before - view.weights


def _bare(view: RoundView, row: Tensor) -> Sequence[Tensor]:
    return near_copies(_as_long_as_honest(view, row), view.noise())


def _noisy(view: RoundView, row: Tensor) -> Sequence[Tensor]:
    row = _as_long_as_honest(view, row)
    norm = _norm(row)
    return [torch.add(row, noise, alpha=norm) for noise in view.noise()]


def _padded(view: RoundView, row: Tensor) -> Sequence[Tensor]:
    norm, little = _norm(row), [tiny_batch(view, i) for i in range(view.f)]
    return [torch.add(own, row, alpha=float(own.norm()) / norm) for own in little]


def _as_long_as_honest(view: RoundView, row: Tensor) -> Tensor:
    return row * (typical_norm(view) / _norm(row))


def _norm(row: Tensor) -> float:
    return max(float(row.norm()), 1e-30)


_SOURCES: dict[str, tuple[str, Callable[[RoundView], Tensor | None]]] = {
    "update": ("change of the weights", _update),
    "aggregate": ("aggregate", lambda view: view.aggregate),
}
_SHAPES: dict[str, tuple[str, Callable[[Tensor, Tensor], Tensor]]] = {
    "": ("the last {}", lambda last, mean: last),
    "_negative": ("minus the last {}", lambda last, mean: -last),
    "_sign": ("the sign of each value of the last {}", lambda last, mean: last.sign()),  # like a step of Adam
    "_mean": ("the running mean (about four rounds) of each {}", lambda last, mean: mean),
}
_MANNERS: dict[str, tuple[str, Callable[[RoundView, Tensor], Sequence[Tensor]]]] = {
    "": ("{}, as long as an honest gradient, one vote", _bare),
    "_noise": ("{} plus noise of the same norm, different for each miner", _noisy),
    "_padded": ("a gradient over an eighth of the text plus {}, equally long", _padded),
}
