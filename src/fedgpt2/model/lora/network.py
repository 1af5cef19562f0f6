"""A network whose only trained parameters are peft's adapters, and the embeddings of new tokens.

Letters in shapes: b windows of t tokens, c width, v vocabulary.
"""

import math
from contextlib import AbstractContextManager
from functools import cache
from typing import Any, cast

import torch
import torch.nn.functional as F
from jaxtyping import Float, Int
from torch import Tensor, nn

from fedgpt2.errors import SetupError
from fedgpt2.model.hardware import held_memory, physical_memory, usable_memory
from fedgpt2.model.head import CHUNK, TrainedRows
from fedgpt2.model.lora.adapters import NEW_TOKENS, adapters_of, factor_names, target_modules
from fedgpt2.model.lora.frozen import FrozenBase, FrozenEmbedding, FrozenLinear, Matrix, base_dtype, load_base
from fedgpt2.model.lora.memory import LOGIT_TOKENS, base_bytes, fit_pass
from fedgpt2.model.network import BatchReader, Network, RunBlock, Visible, build_network
from fedgpt2.model.state import FlatState
from fedgpt2.types import ModelShape

# A CPU rearranges a matrix for each product, which takes as long as multiplying it with about 50 tokens.
_CPU_TOKENS = 1024  # of a pass; longer ones mostly cost memory
_CPU_LOGITS = 1 << 26  # in memory at once, if that is more than on a GPU
_SPARE_BYTES = 32  # for each trained value, that a pass leaves to the other threads: eight vectors in fp32


class LoraNetwork(Network):
    """The modules of any other architecture, with frozen layers and adapters in place of its linear layers."""

    can_compile = False  # the trial of the compiler has a process of its own, which would need a second base

    def __init__(self, shape: ModelShape, weights: FlatState) -> None:
        """Load the base on the device of `weights`, unless it is there. Raises as `load_base` does. Blocking."""
        super().__init__(shape)
        spec = shape.without_lora().spec()
        plain = build_network(shape.without_lora(), FlatState(spec.schema, torch.empty(spec.parameters, device="meta")))
        self.logit_scale = plain.logit_scale
        self.logit_cap = plain.logit_cap
        self.can_pad = plain.can_pad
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
            plain.set_submodule(name.removesuffix(".weight"), FrozenLinear(inputs, outputs, bias=False, device="meta"))
        # noted before peft wraps the layers, which changes their paths
        self._frozen_owners = {name: plain.get_submodule(name.rpartition(".")[0]) for name in spec.tensors}
        _inject_adapters(plain, shape)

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
            if isinstance(owner, FrozenLinear) and name in base.matrices:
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
        self, tokens: Int[Tensor, "b t"], positions: Int[Tensor, "b t"], visible: Visible, run: RunBlock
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


def peft_config(shape: ModelShape, **more: object) -> Any:  # noqa: ANN401  (a class of peft)
    """Return the `LoraConfig` of the adapters, with `more` of its fields. No dropout, so anyone can recompute."""
    from peft import LoraConfig

    adapters = adapters_of(shape)
    return LoraConfig(r=adapters.rank, lora_alpha=adapters.alpha, target_modules=target_modules(shape), **more)


def _inject_adapters(plain: Network, shape: ModelShape) -> None:
    """Wrap the linear layers in those of peft. Raises SetupError if their tensors are not those of the spec."""
    from peft import inject_adapter_in_model
    from peft.tuners.lora import LoraLayer

    # Not peft's `low_cpu_mem_usage`, which patches `nn.Module` for all threads.
    inject_adapter_in_model(peft_config(shape), plain)
    built = {name: tuple(parameter.shape) for name, parameter in plain.named_parameters()}
    if any(built.get(name) != shape.schema()[name] for name in shape.spec().names("matrix")):
        raise SetupError("the installed peft builds other adapters than the tested one; see requirements-test.txt")
    for module in plain.modules():
        if isinstance(module, LoraLayer):
            module.cast_input_dtype_enabled = False  # autocast would only convert the fp32 copy back
            module.__class__ = _adding_in_place(cast("type", type(module)))


@cache
def _adding_in_place(layer: type) -> type:
    """Derive a layer of peft that adds its adapter within the product, and so saves four passes over its output."""

    class InPlace(layer):  # type: ignore[misc]
        def forward(self, x: Float[Tensor, "*n i"]) -> Float[Tensor, "*n o"]:
            first = self.lora_A["default"]
            second = self.lora_B["default"]
            if any(each._forward_hooks or each._forward_pre_hooks for each in (first, second)):
                return cast("Tensor", super().forward(x))  # audits and protected sites watch the two factors
            rows = x.flatten(0, -2)
            if torch.is_autocast_enabled(x.device.type):
                rows = rows.to(torch.get_autocast_dtype(x.device.type))
            base = self.base_layer
            factors = first.weight, second.weight, self.scaling["default"]
            y: Tensor = _Adapted.apply(rows, base.matrix, base.bias, *factors)  # type: ignore[no-untyped-call]
            return y.view(*x.shape[:-1], -1)

    return InPlace


class _Adapted(torch.autograd.Function):
    """Computes x (W + scale B A)^T + bias in the type of x, with the factors in the layouts that multiply fastest."""

    @staticmethod
    def forward(
        ctx: Any,  # noqa: ANN401
        x: Float[Tensor, "n i"],
        matrix: Matrix,
        bias: Tensor | None,
        first: Float[Tensor, "r i"],
        second: Float[Tensor, "o r"],
        scale: float,
    ) -> Float[Tensor, "n o"]:
        first = (first * scale).to(x.dtype)
        second = second.to(x.dtype)
        inner = x @ first.T.contiguous()
        ctx.save_for_backward(x, inner, first, second)
        ctx.matrix = matrix
        ctx.scale = scale
        y = F.linear(x, matrix.to(x.dtype), None if bias is None else bias.to(x.dtype))
        return y.addmm_(inner, second.T.contiguous())

    @staticmethod
    def backward(ctx: Any, d_y: Float[Tensor, "n o"]) -> tuple[Tensor | None, ...]:  # noqa: ANN401
        x, inner, first, second = ctx.saved_tensors
        needs_x, _, _, needs_first, needs_second, _ = ctx.needs_input_grad
        d_inner = d_y @ second
        d_x = (d_y @ ctx.matrix.to(d_y.dtype)).addmm_(d_inner, first) if needs_x else None
        d_first = (d_inner.T @ x).float().mul_(ctx.scale) if needs_first else None
        d_second = (inner.T @ d_y).T if needs_second else None
        return d_x, None, None, d_first, d_second, None


def initialise(shape: ModelShape, seed: int) -> FlatState:
    """Draw adapters that change nothing yet, as peft does: A is uniform within 1 / sqrt(inputs), all else is 0."""
    state = FlatState(shape.schema())
    generator = torch.Generator().manual_seed(seed)
    for matrix in shape.without_lora().spec().names("matrix"):
        a = state.views[factor_names(matrix)[0]]
        bound = 1 / math.sqrt(a.shape[1])
        a.uniform_(-bound, bound, generator=generator)
    return state
