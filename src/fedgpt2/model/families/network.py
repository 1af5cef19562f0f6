"""Give a model of transformers the interface `Network`. The library's own modules compute everything but the head.

Letters in shapes: b windows of t tokens, c width.
"""

from collections.abc import Callable
from typing import Any

import torch
from jaxtyping import Float, Int
from torch import Tensor, nn

from fedgpt2.errors import SetupError
from fedgpt2.model.families.building import LibraryModel, config_of, fill_constants, without_weights
from fedgpt2.model.families.forward_pass import (
    caching_reader,
    narrowest_window,
    route,
    states_before_head,
    tree_before_head,
)
from fedgpt2.model.families.tensor_listing import stored_tensors
from fedgpt2.model.flat_state import FlatState
from fedgpt2.model.network import BatchReader, Network, RunBlock, Visible
from fedgpt2.model.varlen_attention import Offsets
from fedgpt2.types import ModelShape, architecture_of


class Adapter(Network):
    """A model of transformers whose stored tensors are views of one buffer, a `FlatState`."""

    def __init__(self, shape: ModelShape, weights: FlatState) -> None:
        """Raises SetupError if the installed transformers lacks the model, or gives it other tensors. Blocking."""
        super().__init__(shape)
        family: Any = architecture_of(shape)  # a `spec.Family`
        self._traits = family.traits(shape)
        self.logit_scale = self._traits.logit_scale
        self.logit_cap = self._traits.logit_cap
        self.takes_offsets = family.takes_offsets(shape)
        self.can_pad = self._traits.pads

        model = without_weights(family.config(shape), self._traits.attention)
        self.max_shared = narrowest_window(model.config, shape.block_size) if self._traits.shares else 0
        fill_constants(model)
        tensors = stored_tensors(model)
        if {name: tuple(each.shape) for name, each in tensors.items()} != shape.schema():
            raise SetupError(
                f"the installed transformers builds another {shape.architecture} than the tested one; "
                "install the version in requirements-test.txt"
            )
        self._fixed = {name for name, each in tensors.items() if not each.requires_grad}
        for name in self._fixed:  # some are buffers
            owner, _, leaf = name.rpartition(".")
            setattr(model.get_submodule(owner), leaf, nn.Parameter(tensors[name]))
        route(model)

        # This network adopts the modules, so that their paths are those of the spec; `model` still runs them.
        for name, child in model.named_children():
            self.add_module(name, child)
        self._library: Callable[[], LibraryModel] = lambda: model
        self.eval()
        self.bind(weights)

    def bind(self, weights: FlatState, grads: FlatState | None = None) -> Network:
        """See `Network`; constants such as the rotary frequencies move to the device of the weights."""
        if weights.device.type != "meta":  # where they would lose their values
            self.move_constants(weights.device)
        super().bind(weights, grads)
        for name in self._fixed:  # the library does not train them, so their gradient stays 0
            self._bound.pop(name).requires_grad = False
        return self

    def hidden_states(self, tokens: Int[Tensor, "b t"], run: RunBlock) -> Float[Tensor, "b t c"]:
        """See `Network`."""
        return states_before_head(self._library(), tokens, run)

    def packed_states(
        self, tokens: Int[Tensor, "b t"], positions: Int[Tensor, "b t"], run: RunBlock
    ) -> Float[Tensor, "b t c"]:
        """See `Network`. Without a cache, most models derive their masks from the positions, sliding ones too."""
        if not self._traits.packs:
            return super().packed_states(tokens, positions, run)
        return states_before_head(self._library(), tokens, run, position_ids=positions)

    def tree_states(
        self, tokens: Int[Tensor, "b t"], positions: Int[Tensor, "b t"], visible: Visible | Offsets, run: RunBlock
    ) -> Float[Tensor, "b t c"]:
        """See `Network`."""
        return tree_before_head(self._library(), tokens, positions, visible, run)

    def batch_reader(self, padding: Int[Tensor, " b"] | None = None) -> BatchReader:
        """See `Network`; it keeps keys and values if the model can."""
        return caching_reader(self._library(), padding) if self._traits.caches else super().batch_reader()


def initialise(shape: ModelShape, seed: int) -> FlatState:
    """Let transformers draw the weights of a new model, on the CPU. Raises as `Adapter` does."""
    from fedgpt2.model.families.building import language_model

    family: Any = architecture_of(shape)
    family.traits(shape)  # no configuration is built before it is examined
    with torch.random.fork_rng(devices=()):
        torch.default_generator.manual_seed(seed)
        drawn = language_model(config_of(family.config(shape))).state_dict()
    state = FlatState(shape.schema())
    for name, view in state.views.items():
        view.copy_(drawn[name])
    return state
