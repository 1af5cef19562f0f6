"""Forward and backward passes that are made for a GPU: of a few fixed shapes, and without a wait of the host.

The layers of a pass are two CUDA graphs. The output head runs between them as usual, on the targets alone, whose
number may thus vary. The host launches its few kernels while the device is busy with the first graph.

Letters in shapes: n tokens of a pass, c width.
"""

from collections import defaultdict, deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import NamedTuple, cast
from weakref import WeakKeyDictionary

import numpy as np
import torch
from jaxtyping import Float, Int
from torch import Tensor

from fedgpt2.model.cuda_graphs import Graph, GraphPool
from fedgpt2.model.device.precision import arithmetic, dtype_of
from fedgpt2.model.flat_state import FlatState
from fedgpt2.model.layer_views import Series, in_series
from fedgpt2.model.network import Kernels, Network
from fedgpt2.model.output_head import Check
from fedgpt2.model.packing import Pack, PassShape
from fedgpt2.model.varlen_attention import Offsets
from fedgpt2.system.storage.pinned import host_buffer
from fedgpt2.training.gradient.pass_sizes import Peaks

_AHEAD = 2  # passes that the host may have launched; with more, a stop would have to wait for them all

_Backward = Callable[[Tensor], None]  # gets the gradient of the hidden states, and adds that of the weights


class _Replay(NamedTuple):
    """The graphs of one shape, and the tensors through which they are used."""

    forward: Graph
    backward: Graph
    inputs: Tensor  # see `Pack`
    states: Tensor  # [n, c]: the result of `forward`, and then the input of `backward`


_Replays = dict[PassShape, _Replay | None]  # None: a pass of this shape has run, so the next may be captured


@dataclass
class FastPasses:
    """Computes the passes of one model in one precision. It holds no reference to the model."""

    precision: str
    kernels: Kernels
    logit_tokens: int  # whose logits are in memory at once
    count: Callable[..., None]  # is called for each pass, with the keyword `is_replayed`

    def __post_init__(self) -> None:
        self.peaks = Peaks()
        # by weights and gradient, whose addresses a graph has
        self._replays: WeakKeyDictionary[FlatState, WeakKeyDictionary[FlatState, _Replays]] = WeakKeyDictionary()
        self._pool: GraphPool | None = None
        self._launched: deque[torch.cuda.Event] = deque()
        self._series: list[tuple[Series, list[str]]] = []

    @property
    def largest_graph(self) -> int:
        """The tokens of the largest pass that is a graph; 0 if none is."""
        return max((shape.tokens for table in self._tables for shape, replay in table.items() if replay), default=0)

    @property
    def graph_bytes(self) -> int:
        """The memory that the graphs keep."""
        return self._pool.size if self._pool else 0

    @property
    def _tables(self) -> list[_Replays]:
        return [replays for by_gradient in self._replays.values() for replays in by_gradient.values()]

    def add(
        self,
        model: Network,
        pack: Pack,
        grads: FlatState,
        *,
        replayed: bool,
        divisor: int,
        check: Check,
        scale: float = 1.0,
    ) -> Float[Tensor, ""]:
        """Do as `loss.add_gradient`. `replayed`: whether passes of this shape are to be CUDA graphs."""
        if len(self._launched) == _AHEAD:
            self._launched.popleft().synchronize()
        inputs, places, targets = _upload(pack, model.device)
        replays = self._replays.setdefault(model.weights, WeakKeyDictionary()).setdefault(grads, {})
        if replay := replays.get(pack.shape):
            replay.inputs.copy_(inputs)
            replay.forward.replay()
            loss, d_states = self._head(model, replay.states, places, targets, divisor, scale, check)
            replay.states.copy_(d_states)
            replay.backward.replay()
        else:
            with self._measuring(model.device, pack.shape.tokens):
                states, backward = self._forward(model, pack.shape, inputs, grads)
                loss, d_states = self._head(model, states, places, targets, divisor, scale, check)
                backward(d_states)
            del states, backward
            is_due = replayed and pack.shape in replays
            replays[pack.shape] = self._capture(model, pack.shape, inputs, d_states, grads) if is_due else None

        self.count(is_replayed=replay is not None)
        if model.device.type == "cuda":
            self._launched.append(torch.cuda.Event(blocking=True))  # type: ignore[no-untyped-call]
            self._launched[-1].record(torch.cuda.current_stream(model.device))
        return loss

    @contextmanager
    def _measuring(self, device: torch.device, tokens: int) -> Iterator[None]:
        """Note the most memory that a pass takes on CUDA. The allocator knows that without a wait for the device."""
        if device.type != "cuda":
            yield
            return
        torch.cuda.reset_peak_memory_stats(device)
        before = torch.cuda.memory_allocated(device)
        yield
        self.peaks.measured[tokens] = torch.cuda.max_memory_allocated(device) - before

    def _capture(self, model: Network, shape: PassShape, inputs: Tensor, states: Tensor, grads: FlatState) -> _Replay:
        """Record a pass of `shape`. `inputs` and `states` become the buffers of its graphs."""
        if self._pool is None or shape.tokens > self.largest_graph:
            # A smaller pass fits into the blocks of a larger one, but a larger one would add its own to them.
            for replays in self._tables:
                replays.update(dict.fromkeys(replays))
            self._pool = GraphPool(model.device)
        with self._pool.capture() as forward_graph:
            found, backward = self._forward(model, shape, inputs, grads)
            states.copy_(found)
        with self._pool.capture() as backward_graph:
            backward(states)
        return _Replay(forward_graph, backward_graph, inputs, states)

    def _forward(
        self, model: Network, shape: PassShape, inputs: Int[Tensor, " inputs"], grads: FlatState
    ) -> tuple[Float[Tensor, "n c"], _Backward]:
        """Return the hidden states, and the rest of the pass.

        The modules read tensors of this pass in place of their parameters. So one kernel rounds a matrix of all layers,
        and two add up its gradients, where autograd would launch three for each layer.
        """
        tokens, positions, queries, keys, key_tokens = (part.detach() for part in torch.split(inputs, shape.parts))
        offsets = Offsets(queries.int(), keys.int(), key_tokens, torch.tensor(shape.longest))
        self._series = self._series or list(_trained_series(model))
        tensors = model.shape.spec().tensors
        leaves: dict[str, Tensor] = {}
        for series, names in self._series:
            values = series.view(model.weights)
            if tensors[names[0]].role == "matrix":
                values = values.to(dtype_of(self.precision))
            leaves |= {name: each.detach().requires_grad_() for name, each in zip(names, values.unbind(), strict=True)}
        with model.reading(leaves), arithmetic(model.device, self.precision):
            states = model.tree_states(tokens[None], positions[None], offsets, self.kernels.block).squeeze(0)

        def backward(d_states: Tensor) -> None:
            found = torch.autograd.grad(states, list(leaves.values()), d_states, materialize_grads=True)
            by_name = dict(zip(leaves, found, strict=True))
            for series, names in self._series:
                if len(names) == 1:  # an embedding is too large for a copy, and on a CPU its gradient is sparse
                    series.view(grads)[0].add_(by_name[names[0]])
                else:
                    series.view(grads).add_(torch.stack([by_name[name] for name in names]))

        return states.detach(), backward

    def _head(
        self,
        model: Network,
        states: Float[Tensor, "n c"],
        places: Tensor,
        targets: Tensor,
        divisor: int,
        scale: float,
        check: Check,
    ) -> tuple[Float[Tensor, ""], Float[Tensor, "n c"]]:
        """Return the loss and the gradient of the hidden states. That of a trained head is added to its `grad`."""
        dtype = dtype_of(self.precision)
        chosen = states.index_select(0, places).requires_grad_()
        loss = model.loss(
            chosen[None],
            targets[None],
            model.head_for(dtype),
            divisor=divisor,
            dtype=dtype,
            chunk=self.logit_tokens,
            check=check,
            softmax=self.kernels.softmax,
            boost=scale / divisor if dtype == torch.float16 else 1.0,
            d_loss=scale,
        )
        (loss * scale).backward()  # type: ignore[no-untyped-call]
        return loss.detach(), torch.zeros_like(states).index_add_(0, places, cast("Tensor", chosen.grad))


def _upload(pack: Pack, device: torch.device) -> tuple[Tensor, ...]:
    """Start to copy a pack's inputs, places and targets to the device, in one transfer that the host does not await."""
    arrays = pack.inputs, pack.places, pack.targets
    sizes = [len(each) for each in arrays]
    joined = host_buffer(torch.int64.itemsize * sum(sizes), device).view(torch.int64)
    np.concatenate(arrays, out=joined.numpy())
    return torch.split(joined.to(device, non_blocking=device.type == "cuda"), sizes)


def _trained_series(model: Network) -> Iterator[tuple[Series, list[str]]]:
    """Yield the trained tensors that the layers read, with their names."""
    alike = defaultdict(list)
    for name, tensor in sorted(model.shape.spec().tensors.items()):
        if tensor.role != "head":
            alike[tensor.role, tensor.shape].append(name)
    for names in alike.values():
        for series in in_series([model.weights.views[name] for name in names], model.weights):
            yield series, names[series.members]
