"""What the other parts may know of a model: the shape and role of each tensor, and what it costs. No torch."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import cached_property
from math import prod
from typing import Literal

TensorRole = Literal["embedding", "head", "positions", "table", "matrix", "vector"]
"""`embedding` and `head`: [vocabulary, width], to read and to predict tokens; a model without `head` uses `embedding`
for both. `positions`: [context, width], of a GPT-2. `table`: any other matrix whose rows are looked up. `matrix`: a
linear layer of a block. `vector`: all else, such as a bias, a gain, a short convolution, or the few rows of an
embedding that are trained beside adapters."""


@dataclass(frozen=True)
class TensorSpec:
    """One parameter tensor."""

    shape: tuple[int, ...]
    role: TensorRole
    layer: int | None = None  # its block, from 0; None outside the blocks
    output_axis: int = 1  # of a matrix: 1 if it is [in, out], 0 if it is [out, in] as in `torch.nn.Linear`
    parts: int = 1  # equal matrices that lie side by side along that axis, such as queries, keys and values
    residual: bool = False  # whether it belongs to a linear layer whose output is added to the residual stream

    @property
    def size(self) -> int:
        """The number of its values."""
        return prod(self.shape)


@dataclass(frozen=True)
class ModelSpec:
    """The tensors of a model of one size, as `ModelShape.spec()` gives them.

    `tensors` are trained: rounds, checkpoints and audits know only these. Under LoRA they are just the adapters.
    `frozen`, their base, is only loaded. An estimate of memory needs both, which `loaded` has.
    """

    tensors: Mapping[str, TensorSpec]  # by name; those of a block in the order in which it uses them
    attention_width: int  # values of a token's queries, summed over the blocks
    activation_bytes: int  # that a token leaves for the backward pass in fp32, without the logits; an estimate
    frozen: Mapping[str, TensorSpec] = field(default_factory=dict)  # the base below adapters
    head_bias: str | None = None  # the name of the tensor that is added to the logits
    published: Mapping[str, str] = field(default_factory=dict)  # the names in checkpoints, where they differ

    @cached_property
    def schema(self) -> Mapping[str, tuple[int, ...]]:
        """Name and shape of each tensor, in ASCII name order."""
        return {name: self.tensors[name].shape for name in sorted(self.tensors)}

    def names(self, *roles: TensorRole, layer: int | None = None) -> tuple[str, ...]:
        """Return the names of the tensors that have one of the `roles`; with `layer`, only those of this block."""
        found = (name for name, tensor in self.tensors.items() if tensor.role in roles)
        return tuple(name for name in found if layer in (None, self.tensors[name].layer))

    def count(self, *roles: TensorRole, layer: int | None = None) -> int:
        """Return the number of values in the tensors that `names` gives."""
        return sum(self.tensors[name].size for name in self.names(*roles, layer=layer))

    @cached_property
    def parameters(self) -> int:
        """The number of values in all trained tensors."""
        return sum(tensor.size for tensor in self.tensors.values())

    @cached_property
    def frozen_parameters(self) -> int:
        """The number of values in all frozen tensors."""
        return sum(tensor.size for tensor in self.frozen.values())

    @cached_property
    def loaded(self) -> Mapping[str, TensorSpec]:
        """All tensors with which the model computes, trained or frozen."""
        return {**self.frozen, **self.tensors}

    @cached_property
    def head(self) -> str:
        """The name of the matrix [vocabulary, width] that turns hidden states into logits; it may be frozen."""
        by_role = {tensor.role: name for name, tensor in self.loaded.items()}
        return by_role.get("head") or by_role["embedding"]

    def flops(self, length: int) -> int:
        """Count the floating point operations of a gradient, per token in windows of `length` tokens.

        Only matrix products count, and attention as if it had no mask.
        """
        total = 12 * length * self.attention_width
        for name, tensor in self.loaded.items():
            if tensor.role == "matrix" or name == self.head:
                total += (4 if name in self.frozen else 6) * tensor.size  # a frozen one needs no gradient of its own
        return total
