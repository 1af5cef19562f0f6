"""The arithmetic of Streaming DiLoCo: the weights that a miner trains by itself, and the validator's outer step.

See Douillard et al., "Streaming DiLoCo with overlapping communication", 2025, https://arxiv.org/abs/2501.18512,
algorithm 2. `algorithms/streaming.py` says in which order they are used.

The miner's weights are the broadcast weights plus the steps that it has not sent yet. When new broadcast weights
arrive, it moves these steps onto them. Nothing here is saved: a miner that restarts begins with the broadcast weights,
and loses at most the steps of one pass over the fragments.

If an answer comes too late, the miner's next order begins with the same sequences. The miner then counts the steps of
that answer as unsent again, and does not repeat them.

A GPU holds what the steps need, and the rest only as far as the miner's `MinerLayout` says. The arithmetic is the same
in every layout, and is done where the miner's weights are.
"""

import math
from collections.abc import Collection, Hashable, Iterator
from contextlib import contextmanager
from typing import NamedTuple

from torch import Tensor

from fedgpt2.config import Optimizer
from fedgpt2.errors import Culprit, Reason, Refused
from fedgpt2.model.flat_state import FlatState
from fedgpt2.model_spec import ModelSpec
from fedgpt2.protocol.streaming import Fragment
from fedgpt2.training.codec.distance import round_distance
from fedgpt2.training.codec.fragments import add_blocks, blocks_of, pieces, rounded
from fedgpt2.training.codec.interface import Scratch
from fedgpt2.training.on_host import spans, writing_back, zeros_on_host
from fedgpt2.training.optim.flat_optimizer import FlatOptimizer

# Rounding to few bits shortens the values, and error feedback sends the rest only a pass later. These factors, by bits,
# send nearly all of it at once. They add noise, but the mean over the miners removes that, and no mean removes a delay.
_GAIN = {1: 1.4, 2: 1.13, 4: 1.0}


class _Sent(NamedTuple):
    """A piece of a pseudo-gradient."""

    span: slice  # of the weights
    fragment: Fragment
    blocks: Tensor  # as the validator decodes them, [blocks, 64]; bf16 is far finer than their codec


class _Answer(NamedTuple):
    """The last pseudo-gradient that a miner has sent, kept in case it arrives too late."""

    round: int
    parent: str  # digest of the weights of that round
    sequences: Collection[Hashable]
    values: list[_Sent]

    def add_to(self, state: FlatState, factor: float) -> None:
        """Add `factor` times its values to their places in `state`."""
        for span, fragment, blocks in self.values:
            add_blocks(state.flat[span], fragment, blocks.to(state.device), factor)


class _Buffers(NamedTuple):
    optimizer: FlatOptimizer  # with the miner's weights
    origin: FlatState  # its weights without the steps that it has not sent
    lost: FlatState  # what encoding left out of earlier answers (error feedback)


class OwnWeights:
    """The weights that a miner trains in one run: the validator's weights plus the miner's unsent steps.

    They are in `optimizer.weights`. Memory is held only from `follow` until `forget`.
    """

    def __init__(self, *, offloads: bool = False) -> None:
        """`offloads`: keep on the host what only the exchange needs; the weights must then be on CUDA."""
        self.parent = ""  # digest of the broadcast weights that it follows
        # Memory on a GPU for its weights, while the broadcast ones are on the host. Call `forget` when it changes.
        self.borrowed: FlatState | None = None
        self._offloads = offloads
        # The steps on an order stay in the weights whatever becomes of it, so they must not be taken again.
        self.trained: set[Hashable] = set()  # the sequences with a step, but without an answer
        self._answer: _Answer | None = None
        self._allocated: _Buffers | None = None
        self._rounded: FlatState | None = None
        self._parked: FlatState | None = None  # on the host: its weights, while others take their place in `borrowed`
        self._is_parked = False
        self._scratch = Scratch()

    @property
    def rounded(self) -> FlatState:
        """The weights that the last `round_off` has stated. Unless they are in `borrowed`, the first use allocates."""
        self._rounded = self._rounded or self.borrowed or self.optimizer.weights.empty_like()
        return self._rounded

    def round_off(self, broadcast: FlatState, reach: float) -> bytes | memoryview:
        """Return the state of the miner's weights, and write those that it stands for to `rounded`.

        `broadcast`: the weights that it follows, from `make_room`. `reach`: see `add_distance`. A view lasts until the
        next call.
        """
        return round_distance(self.optimizer.weights, broadcast, reach, self.rounded, self._scratch)

    def make_room(self, broadcast: FlatState, spare: FlatState) -> FlatState:
        """Return `broadcast` on the device, perhaps in `spare`. Until `restore`, `borrowed` may be overwritten."""
        if not self.borrowed:
            return broadcast
        self._parked = self._parked or zeros_on_host(self.borrowed)
        with writing_back(self.borrowed.device) as write:
            write(self._parked.flat, self.borrowed.flat)
            spare.copy_(broadcast)
        self._is_parked = True
        return spare

    @contextmanager
    def giving_way(self, broadcast: FlatState, spare: FlatState) -> Iterator[None]:
        """Context in which `borrowed`, if there is such memory, has the `broadcast` weights. It overwrites `spare`."""
        if self.borrowed:
            self.borrowed.copy_(self.make_room(broadcast, spare))
        try:
            yield
        finally:
            self.restore()

    def restore(self) -> None:
        """Bring the miner's weights back to the device, if others have taken their place."""
        if self._parked and self._is_parked:
            self.optimizer.weights.copy_(self._parked)
            self._is_parked = False

    @property
    def optimizer(self) -> FlatOptimizer:
        """The inner optimizer, which holds the miner's weights. Raises RuntimeError before `follow` is called."""
        return self._buffers.optimizer

    @property
    def _buffers(self) -> _Buffers:
        if self._allocated is None:
            raise RuntimeError("a miner has no weights of its own before `follow`")
        return self._allocated

    def follow(self, broadcast: FlatState, parent: str, settings: Optimizer, spec: ModelSpec) -> None:
        """Move the unsent steps onto new weights of the validator. The first call allocates the buffers.

        `broadcast`: the validator's weights; on the host only if there is `borrowed` memory.
        `parent`: their digest; nothing moves if the miner follows them already.
        `settings`: of the inner optimizer from now on; another kind of optimizer drops the unsent steps.
        `spec`: the model's architecture.
        """
        if not self.parent or settings.name != self.optimizer.config.name:
            self.forget()
            weights = self.borrowed.copy_(broadcast) if self.borrowed else broadcast.clone()
            zeros = zeros_on_host if self._offloads else FlatState.empty_like
            optimizer = FlatOptimizer(settings, weights, spec)
            self._allocated = _Buffers(optimizer, zeros(weights).copy_(broadcast), zeros(weights))
        elif parent != self.parent:
            self._move_onto(broadcast)
            if (answer := self._answer) and answer.parent == parent:
                # The answer left before these weights arrived. Only the next ones contain it, so its steps stay.
                for state in (self.optimizer.weights, self._buffers.origin):
                    answer.add_to(state, -1.0)
        self.optimizer.configure(settings)
        self.parent = parent

    def _move_onto(self, broadcast: FlatState) -> None:
        """Make `broadcast` the origin of the unsent steps."""
        weights, origin = self.optimizer.weights, self._buffers.origin
        with writing_back(weights.device) as write:
            for span in spans(weights):
                new = broadcast.flat[span].to(weights.device)
                weights.flat[span].sub_(origin.flat[span].to(weights.device)).add_(new)
                write(origin.flat[span], new)

    def hand_in(
        self, fragment: Fragment, out: FlatState, round: int = 0, sequences: Collection[Hashable] = (), parent: str = ""
    ) -> None:
        """Form the pseudo-gradient of a fragment from its unsent steps, and count these as sent.

        `fragment`: what its codec loses is added to its next pseudo-gradient (error feedback).
        `out`: gets the weights before the steps minus those after them, and zeros outside the fragment. The earlier
        rounding errors are added, and the sum is enlarged by as much as rounding to few bits will shorten it.
        `round`, `sequences`, `parent`: those of the order, by which `settle` recognises a late answer.
        """
        out.flat.zero_()
        sent = [self._send(span, part, out) for part in fragment.parts for span, _ in pieces(len(out.flat), part)]
        self.trained.difference_update(sequences)
        self._answer = _Answer(round, parent, sequences, sent)

    def _send(self, span: slice, fragment: Fragment, out: FlatState) -> _Sent:
        """Add a piece of a fragment's pseudo-gradient to `out`, and keep its rounding error for the next one."""
        weights = self.optimizer.weights.flat[span]
        origin, lost = self._buffers.origin.flat[span], self._buffers.lost.flat[span]
        device, home = weights.device, origin.device
        steps = blocks_of(origin, fragment).to(device).sub_(blocks_of(weights, fragment))
        answer = blocks_of(lost, fragment).to(device).add_(steps).mul_(_GAIN[fragment.bits])
        add_blocks(origin, fragment, steps.to(home), -1.0)
        sent = rounded(answer, fragment.bits)
        add_blocks(lost, fragment, steps.sub_(sent).to(home))
        add_blocks(out.flat[span], fragment, answer.to(out.device))
        return _Sent(span, fragment, sent.bfloat16().to(home))

    def settle(self, round: int, first: Hashable) -> None:
        """Count the miner's last pseudo-gradient as unsent again if a new order shows that it arrived too late.

        Its sequences are then added to `trained`, so that their steps are not taken twice.

        `round`: of the new order. If it is no later than the last answer's round, the validator is repeating rounds;
        the answer is then forgotten, and its sequences can be trained on again.
        `first`: the new order's first sequence. The last answer was late if it covers this sequence.
        """
        answer = self._answer
        if answer is None or answer.round >= round:
            self._answer = None
        elif first in answer.sequences:
            self._answer = None
            answer.add_to(self._buffers.origin, 1.0)
            self.trained.update(answer.sequences)

    def forget(self) -> None:
        """Drop the unsent steps and the optimizer's state, and free the buffers. The next `follow` begins anew."""
        self.parent = ""
        self.trained = set()
        self._answer = None
        self._allocated = None
        self._rounded = None
        self._parked = None
        self._is_parked = False
        self._scratch = Scratch()

    @property
    def nbytes(self) -> int:
        """The size of the buffers that it has allocated, on the device and on the host."""
        if not self.parent:
            return 0
        states = (self.optimizer.weights, self._buffers.origin, self._buffers.lost, self._rounded, self._parked)
        vectors = [each.flat for each in states if each and each is not self.borrowed]
        sent = [each.blocks for each in self._answer.values] if self._answer else []
        return sum(each.nbytes for each in (*vectors, *sent, *self.optimizer.tensors().values()))


class OuterStep:
    """One step of Nesterov's momentum on a fragment, which can be tried with several rates before it is taken.

    With v the velocity, g the aggregated pseudo-gradient and mu the momentum: v <- mu v + g, w <- w - r (g + mu v).
    The rate r is the planned `rate`, times the share `lr` that the loss gate allows.
    """

    def __init__(
        self, change: FlatState, velocity: FlatState | None, fragment: Fragment, momentum: float, rate: float
    ) -> None:
        """Compute the direction of the step. Raises Refused(non_finite).

        `change`: the aggregated pseudo-gradient, g.
        `velocity`: v; None before the first step.
        `fragment`: the part of the weights that changes.
        `momentum`, `rate`: mu, and the planned outer learning rate.
        """
        self.norm = change.norm()
        if not math.isfinite(self.norm):
            raise Refused(Reason.NON_FINITE, "the change is not finite", Culprit.VALIDATOR)
        self._fragment = fragment
        self._velocity = velocity or change.empty_like()
        mean = blocks_of(change.flat, fragment)
        before = blocks_of(self._velocity.flat, fragment)
        self._acceleration = mean.add(before, alpha=momentum - 1.0)
        self._direction = mean.add_(before.add_(self._acceleration), alpha=momentum).mul_(rate)

    def apply(self, lr: float, weights: FlatState) -> None:
        """Subtract the share `lr` of the step from `weights`, and leave the velocity as it is."""
        add_blocks(weights.flat, self._fragment, self._direction, -lr)

    def take(self, lr: float, weights: FlatState) -> FlatState:
        """Subtract the share `lr` of the step from `weights`; update the velocity in place, and return it."""
        self.apply(lr, weights)
        add_blocks(self._velocity.flat, self._fragment, self._acceleration)
        return self._velocity
