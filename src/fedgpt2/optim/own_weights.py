"""The weights that a miner trains by itself in streaming rounds, and how they stay close to the validator's.

The miner's weights are the broadcast weights plus the steps that it has not sent yet. When new broadcast weights
arrive, it moves these steps onto them. Nothing here is saved: a miner that restarts begins with the broadcast weights,
and loses at most the steps of one pass over the fragments.
"""

from fedgpt2.codec.fragments import add_blocks, blocks_of, rounded
from fedgpt2.config import Optimizer
from fedgpt2.model.state import FlatState
from fedgpt2.model_spec import ModelSpec
from fedgpt2.optim.flat import FlatOptimizer
from fedgpt2.protocol.streaming import Fragment

__all__ = ["OwnWeights"]


class OwnWeights:
    """A miner's weights, `optimizer.weights`, in one run. The buffers are allocated by the first call of `follow`."""

    optimizer: FlatOptimizer
    _origin: FlatState  # its weights without the steps that it has not sent
    _lost: FlatState  # what encoding left out of earlier answers (error feedback)

    def __init__(self) -> None:
        self.parent = ""  # digest of the broadcast weights that it follows
        # The steps on an order stay in the weights whatever becomes of it, so they must not be taken again.
        self.trained: dict[tuple[object, ...], int] = {}  # first windows of open orders, by round and data

    def follow(self, broadcast: FlatState, parent: str, settings: Optimizer, spec: ModelSpec) -> None:
        """Move the unsent steps onto the `broadcast` weights, whose digest is `parent`; take on the `settings`."""
        if not self.parent or settings.name != self.optimizer.config.name:
            self.forget()
            self.optimizer = FlatOptimizer(settings, broadcast.clone(), spec)
            self._origin = broadcast.clone()
            self._lost = broadcast.empty_like()
        elif parent != self.parent:
            self.optimizer.weights.flat.sub_(self._origin.flat).add_(broadcast.flat)
            self._origin.copy_(broadcast)
        self.optimizer.configure(settings)
        self.parent = parent

    def hand_in(self, fragment: Fragment, out: FlatState) -> None:
        """Write to `out` the unsent steps of a fragment, with the sign of a gradient, and count them as sent.

        What the fragment's codec loses of them is added to its next answer.
        """
        steps = blocks_of(self._origin.flat, fragment).sub_(blocks_of(self.optimizer.weights.flat, fragment))
        answer = blocks_of(self._lost.flat, fragment).add_(steps)
        add_blocks(self._origin.flat, fragment, steps, -1.0)
        add_blocks(self._lost.flat, fragment, steps.sub_(rounded(answer, fragment.bits)))
        add_blocks(out.flat.zero_(), fragment, answer.to(out.device))

    def forget(self) -> None:
        """Free the buffers, and begin again with the next broadcast weights."""
        self.parent = ""
        self.trained = {}
        for name in ("optimizer", "_origin", "_lost"):
            self.__dict__.pop(name, None)

    @property
    def nbytes(self) -> int:
        """The size of the buffers that are allocated."""
        if not self.parent:
            return 0
        vectors = (self.optimizer.weights.flat, self._origin.flat, self._lost.flat)
        return sum(each.nbytes for each in (*vectors, *self.optimizer.tensors().values()))
