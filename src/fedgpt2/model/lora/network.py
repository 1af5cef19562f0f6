"""A network whose only trained parameters are adapters, and the embeddings of new tokens.

Letters in shapes: b windows of t tokens, c width, v vocabulary.
"""

import math
from contextlib import AbstractContextManager

import torch
from jaxtyping import Float, Int
from torch import Tensor, nn

from fedgpt2.model.device.host_limits import physical_memory
from fedgpt2.model.device.memory import held_memory, usable_memory
from fedgpt2.model.flat_state import FlatState
from fedgpt2.model.lora.adapters import NEW_TOKENS, adapters_of, factor_names
from fedgpt2.model.lora.frozen_base import FrozenBase, base_dtype, load_base
from fedgpt2.model.lora.layers import AdaptedLinear, FrozenEmbedding
from fedgpt2.model.lora.memory import LOGIT_TOKENS, base_bytes, fit_pass
from fedgpt2.model.network import BatchReader, Network, RunBlock, Visible, build_network
from fedgpt2.model.output_head import CHUNK, TrainedRows
from fedgpt2.model.varlen_attention import Offsets
from fedgpt2.types import ModelShape

# A CPU rearranges a matrix for each product, which takes as long as multiplying it with about 50 tokens.
_CPU_TOKENS = 1024  # of a pass; longer ones mostly cost memory
_CPU_LOGITS = 1 << 26  # in memory at once, if that is more than on a GPU
_SPARE_BYTES = 32  # for each trained value, that a pass leaves to the other threads: eight vectors in fp32


class LoraNetwork(Network):
    """The modules of any other architecture, with frozen layers and adapters in place of its linear layers."""

    def __init__(self, shape: ModelShape, weights: FlatState) -> None:
        """Load the base on the device of `weights`, unless it is there. Raises as `load_base` does. Blocking."""
        super().__init__(shape)
        spec = shape.without_lora().spec()
        plain = build_network(shape.without_lora(), FlatState(spec.schema, torch.empty(spec.parameters, device="meta")))
        self.logit_scale = plain.logit_scale
        self.logit_cap = plain.logit_cap
        self.can_pad = plain.can_pad
        self.takes_offsets = plain.takes_offsets
        self.max_shared = plain.max_shared

        self.new_tokens: nn.Module | None = None
        if tokens := adapters_of(shape).tokens:
            self.new_tokens = nn.Module()
            self.new_tokens.register_buffer("ids", torch.tensor(tokens))

        for name in spec.names("embedding"):
            path = name.removesuffix(".weight")
            scale = float(getattr(plain.get_submodule(path), "embed_scale", 1.0))
            plain.set_submodule(path, FrozenEmbedding(scale, self.new_tokens))
        for name in spec.names("table"):  # it may be held in 16 bits
            plain.get_submodule(name.removesuffix(".weight")).register_forward_hook(lambda _, _read, rows: rows.float())
        for name in spec.names("matrix"):
            matrix = spec.tensors[name]
            inputs = matrix.shape[1 - matrix.output_axis]
            outputs = matrix.shape[matrix.output_axis]
            plain.set_submodule(name.removesuffix(".weight"), AdaptedLinear(inputs, outputs, adapters_of(shape)))
        self._frozen_owners = {name: plain.get_submodule(name.rpartition(".")[0]) for name in spec.tensors}

        # This network adopts the modules, so that their paths are those of the spec; `plain` still runs them.
        for name, child in plain.named_children():
            self.add_module(name, child)
        self._hidden_states = plain.hidden_states
        self._packed_states = plain.packed_states
        self._tree_states = plain.tree_states
        self._batch_reader = plain.batch_reader
        self._use(load_base(shape, weights.device))
        self.bind(weights)

    def bind(self, weights: FlatState, grads: FlatState | None = None) -> Network:
        """See `Network`; the base is loaded on the device of the weights."""
        if self._base.device != weights.device:
            self._use(load_base(self.shape, weights.device))
        return super().bind(weights, grads)

    def _use(self, base: FrozenBase) -> None:
        self._base: FrozenBase = base
        self.logit_tokens = dict.fromkeys(CHUNK, logit_tokens(self.shape, base.device))
        for name, owner in self._frozen_owners.items():
            if isinstance(owner, AdaptedLinear) and name in base.matrices:
                owner.matrix = base.matrices[name]
            else:
                owner.register_parameter(name.rpartition(".")[2], nn.Parameter(base.others[name], requires_grad=False))
        self.move_constants(base.device)

    def head_for(self, dtype: torch.dtype) -> Float[Tensor, "v c"]:
        """See `Network`."""
        return self._base.rounded_head if dtype == torch.bfloat16 else self.head

    def turn(self) -> AbstractContextManager[object]:
        """See `Network`; so a validator and its own miner need room for only one pass."""
        return self._base.turn

    def fit(self, length: int, most: int) -> tuple[int, bool]:
        """See `Network`. It estimates, since a pass that tries and fills the GPU could make another thread fail."""
        if self.device.type == "cpu":
            return fit_on_cpu(self.shape, length, most)
        with self.turn():
            free = usable_memory(self.device) - held_memory(self.device)
        return fit_pass(self.shape, length, most, free - _SPARE_BYTES * self.shape.spec().parameters)

    @property
    def trained_rows(self) -> TrainedRows | None:
        """See `Network`; a tied head shares them with the embedding."""
        if self.new_tokens is None:
            return None
        spec = self.shape.spec()
        values = self.get_parameter(NEW_TOKENS[spec.frozen[spec.head].role])
        return TrainedRows(self.new_tokens.get_buffer("ids"), values)

    def hidden_states(self, tokens: Int[Tensor, "b t"], run: RunBlock) -> Float[Tensor, "b t c"]:
        """See `Network`."""
        return self._hidden_states(tokens, run)

    def packed_states(
        self, tokens: Int[Tensor, "b t"], positions: Int[Tensor, "b t"], run: RunBlock
    ) -> Float[Tensor, "b t c"]:
        """See `Network`."""
        return self._packed_states(tokens, positions, run)

    def tree_states(
        self, tokens: Int[Tensor, "b t"], positions: Int[Tensor, "b t"], visible: Visible | Offsets, run: RunBlock
    ) -> Float[Tensor, "b t c"]:
        """See `Network`."""
        return self._tree_states(tokens, positions, visible, run)

    def batch_reader(self, padding: Int[Tensor, " b"] | None = None) -> BatchReader:
        """See `Network`."""
        return self._batch_reader(padding)


def fit_on_cpu(shape: ModelShape, length: int, most: int) -> tuple[int, bool]:
    """Return `Network.fit` for half of the memory that the base leaves: a full host raises no error, but kills."""
    base = base_bytes(shape, base_dtype(torch.device("cpu")).itemsize)
    free = physical_memory() - base - _SPARE_BYTES * shape.spec().parameters
    return fit_pass(shape, length, min(most, max(1, _CPU_TOKENS // length)), free / 2)


def logit_tokens(shape: ModelShape, device: torch.device) -> int:
    """Return the number of tokens whose logits are in the memory of `device` at once."""
    tokens = _CPU_TOKENS if device.type == "cpu" else LOGIT_TOKENS
    while tokens > LOGIT_TOKENS and tokens * shape.vocab_size > _CPU_LOGITS:
        tokens //= 2
    return tokens


def initialise(shape: ModelShape, seed: int) -> FlatState:
    """Draw adapters that change nothing yet, as peft does: A is uniform within 1 / sqrt(inputs), all else is 0."""
    state = FlatState(shape.schema())
    generator = torch.Generator().manual_seed(seed)
    for matrix in shape.without_lora().spec().names("matrix"):
        a = state.views[factor_names(matrix)[0]]
        bound = 1 / math.sqrt(a.shape[1])
        a.uniform_(-bound, bound, generator=generator)
    return state
