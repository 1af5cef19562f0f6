"""The module with which a model of any architecture computes.

Letters in shapes: b windows of t tokens, n tokens, c width, v vocabulary, w the vocabulary with the padding of
`output_head.logits_width`.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
import torch.nn.functional as F
from jaxtyping import Bool, Float, Int
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint

from fedgpt2.errors import UsageError
from fedgpt2.model.flat_state import FlatState
from fedgpt2.model.output_head import (
    CHUNK,
    FROZEN_ROWS,
    Check,
    Softmax,
    TrainedRows,
    head_loss,
    logits_width,
)
from fedgpt2.model.varlen_attention import Offsets
from fedgpt2.types import ModelShape, architecture_of

_CPU_ACTIVATIONS = 1 << 27  # bytes of a pass, beyond which a CPU is hardly faster
_CPU_TOKENS = 512  # but each pass converts the weights, and adds up their gradients

RunBlock = Callable[..., Tensor]  # (block, x, **its other arguments): applies it to hidden states x, [b, t, c]
Visible = Bool[Tensor, "b 1 t t"]  # whether a query (row) may attend to a key (column); never to a later one
Reader = Callable[[Tensor], Tensor]  # the next tokens of a text, [t] -> the hidden state of the last one, [1, c]


@dataclass(frozen=True)
class Kernels:
    """How the transformer blocks and the softmax of a gradient are computed; `compiling` has faster ones."""

    block: RunBlock
    softmax: Softmax | None  # None: the plain one

    @classmethod
    def recomputing(cls) -> "Kernels":
        """Return plain kernels that keep only each block's input, and compute the block again in the backward pass.

        See Chen et al., "Training Deep Nets with Sublinear Memory Cost", 2016, https://arxiv.org/abs/1604.06174.
        """
        return cls(_run_block_twice, None)


def run_block(block: nn.Module, x: Tensor, **context: object) -> Tensor:
    """Apply a block; the plain `RunBlock`."""
    result: Tensor = block(x, **context)
    return result


def _run_block_twice(block: nn.Module, x: Tensor, **context: object) -> Tensor:
    result: Tensor = checkpoint(partial(block, **context), x, use_reentrant=False, preserve_rng_state=False)
    torch.clear_autocast_cache()  # it would keep the block's weights in 16 bits
    return result


class BatchReader(ABC):
    """Reads several texts together: first any number of tokens of each, then one per call."""

    @abstractmethod
    def read(self, tokens: Int[Tensor, "b t"]) -> Float[Tensor, "b c"]:
        """Read the next tokens of each text, and return the hidden state of its last one."""

    @abstractmethod
    def keep(self, rows: Int[Tensor, " n"]) -> None:
        """Forget all texts but those in these rows."""

    def fork(self, padding: Int[Tensor, " b"]) -> None:
        """Make b copies of the only text, each of which ignores so many of its next tokens. See `max_shared`."""
        raise NotImplementedError


def without_padding(length: int, padding: Int[Tensor, " b"], shared: int) -> tuple[Tensor, Tensor]:
    """Return the positions, [b, length], of texts whose `padding` follows `shared` tokens, and which are real."""
    columns = torch.arange(length, device=padding.device)
    later = columns - padding[:, None]
    is_shared = columns < shared
    return torch.where(is_shared, columns, later.clamp(min=shared)), is_shared | (later >= shared)


class _Rereading(BatchReader):
    """Computes the whole texts again in each call."""

    def __init__(self, states_of: Callable[[Tensor], Tensor]) -> None:
        self._states_of = states_of
        self._parts: list[Tensor] = []

    def read(self, tokens: Int[Tensor, "b t"]) -> Float[Tensor, "b c"]:
        self._parts.append(tokens)
        return self._states_of(torch.cat(self._parts, 1))[:, -1]

    def keep(self, rows: Int[Tensor, " n"]) -> None:
        self._parts = [part[rows] for part in self._parts]


class Network(nn.Module, ABC):
    """A causal language model whose parameters are views of one buffer, a `FlatState`.

    A subclass makes its submodules, best on the meta device, and then calls `bind`. Its parameters have the names of
    `shape.spec()`, and each matrix of a block belongs to a submodule that applies it, so that audits can hook into it.
    It must draw no random numbers: anyone can then recompute a gradient.
    """

    weights: FlatState
    logit_scale = 1.0  # multiplies the logits, before the cap
    logit_cap: float | None = None  # see `output_head.head_loss`
    logit_tokens: Mapping[torch.dtype, int] = CHUNK  # whose logits are in memory at once
    takes_offsets = False  # whether `tree_states` takes `Offsets`, and never makes the host wait for the device
    can_pad = False  # whether `batch_reader` takes texts of different lengths
    max_shared = 0  # the most tokens of `tree_states`, and of a text after `BatchReader.fork`; 0: it has neither

    def __init__(self, shape: ModelShape) -> None:
        super().__init__()
        self.shape = shape
        self._scores: Tensor | None = None
        # By name. Walking the modules takes as long as a block of a small model.
        self._owners: dict[str, nn.Module] = {}
        self._bound: dict[str, nn.Parameter] = {}

    @abstractmethod
    def hidden_states(self, tokens: Int[Tensor, "b t"], run: RunBlock) -> Float[Tensor, "b t c"]:
        """Compute what the output head reads. Each block must be applied as `run(block, x)`."""

    def packed_states(
        self, tokens: Int[Tensor, "b t"], positions: Int[Tensor, "b t"], run: RunBlock
    ) -> Float[Tensor, "b t c"]:
        """Like `hidden_states`, but a document begins at each position 0, and attends only to itself.

        This one computes the documents one by one; an attention mask is faster.
        """
        starts = (positions.flatten() == 0).nonzero().flatten().tolist()
        documents = tokens.reshape(1, -1).tensor_split(starts[1:], 1)
        return torch.cat([self.hidden_states(each, run) for each in documents], 1).view(*tokens.shape, -1)

    def tree_states(
        self, tokens: Int[Tensor, "b t"], positions: Int[Tensor, "b t"], visible: Visible | Offsets, run: RunBlock
    ) -> Float[Tensor, "b t c"]:
        """Like `hidden_states`, but each token has its own position, and attends to those that are `visible` to it."""
        raise NotImplementedError

    def turn(self) -> AbstractContextManager[object]:
        """Return the context of a pass. Networks that share the memory for their activations take turns in it."""
        return nullcontext()

    def fit(self, length: int, most: int) -> tuple[int, bool]:
        """Return how many of `most` windows a gradient should try at once, and whether with `Kernels.recomputing`."""
        if self.device.type == "cpu":
            tokens = max(_CPU_TOKENS, _CPU_ACTIVATIONS // self.shape.spec().activation_bytes)
            return min(most, max(1, tokens // length)), False
        return most, False

    def batch_reader(self, padding: Int[Tensor, " b"] | None = None) -> BatchReader:
        """Return a reader for new texts. `padding`: the tokens to ignore at the start of each, only if `can_pad`."""
        return _Rereading(self.forward)

    def reader(self) -> Reader:
        """Return a function that reads one text, as `batch_reader` does."""
        texts = self.batch_reader()
        return lambda tokens: texts.read(tokens[None])

    @property
    def head(self) -> Float[Tensor, "v c"]:
        """The matrix of the output head."""
        return self.get_parameter(self.shape.spec().head)

    def head_for(self, dtype: torch.dtype) -> Float[Tensor, "v c"]:
        """Return the `head` for products in `dtype`: a copy in that type if the network holds one."""
        return self.head

    @property
    def head_bias(self) -> Float[Tensor, " v"] | None:
        """What is added to the logits, if anything."""
        name = self.shape.spec().head_bias
        return None if name is None else self.get_parameter(name)

    @property
    def trained_rows(self) -> TrainedRows | None:
        """What is added to a few rows of a frozen `head`."""
        return None

    @property
    def head_size(self) -> int:
        """The width of each head of attention, in a network that `takes_offsets`."""
        return self.shape.spec().attention_width // (self.shape.n_layer * self.shape.n_head)

    @property
    def device(self) -> torch.device:
        """The device of the weights."""
        return self.weights.device

    def bind(self, weights: FlatState, grads: FlatState | None = None) -> "Network":
        """Make the parameters views of `weights`, and their `.grad` views of `grads`; backward() then adds to `grads`.

        Without `grads`, no parameter requires a gradient. Raises ValueError if tensor names or shapes are not the
        model's, or if `weights` and `grads` are on different devices.
        """
        schema = self.shape.schema()
        if weights.schema != schema or (grads is not None and grads.schema != schema):
            raise ValueError("the state is of another model")
        if grads is not None and grads.device != weights.device:
            raise ValueError(f"weights on {weights.device}, gradient on {grads.device}")
        for name, view in weights.views.items():
            parameter = self._bound[name] = nn.Parameter(view, requires_grad=grads is not None)
            parameter.grad = None if grads is None else grads.views[name]
            owner, _, leaf = name.rpartition(".")
            if owner not in self._owners:
                self._owners[owner] = self.get_submodule(owner)
            self._owners[owner].register_parameter(leaf, parameter)
        self.weights = weights
        return self

    def move_constants(self, device: torch.device) -> None:
        """Move the buffers of all modules to `device`."""
        for module in self.modules():
            for name, constant in module.named_buffers(recurse=False):
                setattr(module, name, constant.to(device))

    def bind_grads(self, grads: FlatState | None) -> None:
        """Like `bind` with the present weights, but without making new parameters; `grads` must be like `weights`."""
        for name, parameter in self._bound.items():
            parameter.requires_grad = grads is not None
            parameter.grad = None if grads is None else grads.views[name]
        for owner in self._owners.values():
            if isinstance(owner, nn.Embedding):  # a dense gradient is a second table; a GPU would add rows in any order
                owner.sparse = grads is not None and grads.device.type == "cpu"

    @contextmanager
    def draining(self, grads: FlatState) -> Iterator[None]:
        """Context for one pass, which adds each tensor's gradient to `grads`, on any device, and frees it at once."""

        def drain(name: str, parameter: Tensor) -> None:
            if parameter.grad is not None:
                grads.views[name].add_(parameter.grad.to(grads.device))
            parameter.grad = None

        with ExitStack() as stack:
            self.bind_grads(None)
            stack.callback(self.bind_grads, None)
            for name, parameter in self._bound.items():
                parameter.requires_grad = True
                hook = parameter.register_post_accumulate_grad_hook(partial(drain, name))  # type: ignore[no-untyped-call]
                stack.callback(hook.remove)
            self.head.grad = torch.zeros_like(self.head)  # `head_loss` adds to it, without a copy and without a hook
            yield
            drain(self.shape.spec().head, self.head)

    @contextmanager
    def reading(self, tensors: Mapping[str, Tensor]) -> Iterator[None]:
        """Within this context, the modules read `tensors` in place of the parameters of these names."""

        def put(values: Mapping[str, Any]) -> None:
            for name in tensors:
                owner, _, leaf = name.rpartition(".")
                self._owners[owner]._parameters[leaf] = values[name]

        put(tensors)
        try:
            yield
        finally:
            put(self._bound)

    def forward(
        self,
        tokens: Int[Tensor, "b t"],
        check: Check | None = None,
        kernels: Kernels | None = None,
        positions: Int[Tensor, "b t"] | None = None,
        visible: Visible | None = None,
    ) -> Float[Tensor, "b t c"]:
        """Compute the hidden states that the output head reads.

        `check` is called after each block, in the forward and in the backward pass. Raises UsageError if t is more than
        `block_size`. `positions`: see `packed_states`; None for plain text. `visible`: see `tree_states`.
        """
        if tokens.shape[1] > self.shape.block_size:
            raise UsageError(
                f"sequences of {tokens.shape[1]} tokens, but this model reads at most {self.shape.block_size}; lower "
                "--data.seq_len"
            )
        apply = run_block if kernels is None else kernels.block

        def run(block: nn.Module, x: Tensor, **context: object) -> Tensor:
            result = apply(block, x, **context)
            if check is not None:
                _attach(check, result if isinstance(result, Tensor) else result[0])  # older blocks return more
            return result

        if positions is None:
            return self.hidden_states(tokens, run)
        if visible is None:
            return self.packed_states(tokens, positions, run)
        return self.tree_states(tokens, positions, visible, run)

    def logits(self, hidden: Float[Tensor, "*n c"]) -> Float[Tensor, "*n v"]:
        """Compute the logits of every token of the vocabulary."""
        kind = hidden.device.type
        dtype = torch.get_autocast_dtype(kind) if torch.is_autocast_enabled(kind) else torch.float32
        head = self.head_for(dtype)
        if head.dtype in (dtype, torch.float32):
            logits = F.linear(hidden, head)
        else:
            logits = torch.cat([F.linear(hidden, rows.float()) for rows in torch.split(head, FROZEN_ROWS)], -1)
        if trained := self.trained_rows:
            logits = logits.index_add(-1, trained.tokens, F.linear(hidden, trained.values))
        if (bias := self.head_bias) is not None:
            logits = logits + bias
        logits = logits if self.logit_scale == 1.0 else self.logit_scale * logits
        cap = self.logit_cap
        return logits if cap is None else cap * torch.tanh(logits / cap)

    def loss(
        self,
        hidden: Float[Tensor, "b t c"],
        targets: Int[Tensor, "b t"],
        head: Float[Tensor, "v c"] | None = None,
        **options: Any,  # noqa: ANN401
    ) -> Float[Tensor, ""]:
        """Return `head_loss` for the `logits` of these hidden states.

        `head`: a copy of the network's in another type. `options`: the further arguments of `head_loss`.
        """
        bias = self.head_bias
        if self.logit_scale != 1.0:  # the factors are far smaller than their product
            hidden = self.logit_scale * hidden
            bias = None if bias is None else self.logit_scale * bias
        if head is None:
            head = self.head_for(options["scores"].dtype) if "scores" in options else self.head
        return head_loss(hidden, head, targets, bias=bias, cap=self.logit_cap, trained=self.trained_rows, **options)

    def scores(self, dtype: torch.dtype) -> Float[Tensor, "n w"]:
        """Return memory for the logits that `window_loss` computes at once.

        It is kept between calls. If it were freed, other data could take a part of it, and the next logits would need
        new memory.
        """
        size = logits_width(self.shape.vocab_size, self.device)
        rows = self.logit_tokens[dtype]
        if self._scores is None or self._scores.device != self.device:
            most = max(count * each.itemsize for each, count in self.logit_tokens.items())
            self._scores = torch.empty(most * size, dtype=torch.uint8, device=self.device)
        return self._scores.view(dtype)[: rows * size].view(rows, size)


def _attach(check: Check, x: Tensor) -> None:
    """Call `check` now, and when the backward pass reaches `x`."""
    check()
    if x.requires_grad:
        x.register_hook(lambda _gradient: check())  # type: ignore[no-untyped-call]


def build_network(shape: ModelShape, weights: FlatState | None = None) -> Network:
    """Return the network of the architecture that `shape` names. It uses `weights`, by default zeros on the CPU."""
    network: Network = architecture_of(shape).network(shape, FlatState(shape.schema()) if weights is None else weights)
    return network


def random_weights(shape: ModelShape, seed: int) -> FlatState:
    """Draw the weights with which training begins. They are on the CPU, so that every device gets the same."""
    weights: FlatState = architecture_of(shape).initialise(shape, seed)
    return weights
