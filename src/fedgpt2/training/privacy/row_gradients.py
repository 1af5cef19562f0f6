"""The gradient of each row by itself, for the adapters' second factors. On CUDA, a pass can be replayed. Blocking.

Letters in shapes: b rows of t tokens, c width, o outputs of a layer, r the rank.
"""

import logging
import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import partial
from typing import NamedTuple

import numpy as np
import torch
import torch.nn.functional as F
from jaxtyping import Float, Int
from torch import Tensor, nn

from fedgpt2.batch import Batch
from fedgpt2.model.cuda_graphs import Graph, GraphPool
from fedgpt2.model.device.failures import first_line
from fedgpt2.model.device.precision import arithmetic, dtype_of
from fedgpt2.model.device_batch import DeviceBatch
from fedgpt2.model.families.known.options import FAMILIES
from fedgpt2.model.lora.adapters import factor_names
from fedgpt2.model.network import Kernels, Network
from fedgpt2.model.output_head import Check
from fedgpt2.training.privacy.isolation import NotApart, RowsApart
from fedgpt2.types import ModelShape

TESTED_TORCH = ("2.13",)  # the releases on whose kernels `RowsApart` is tested
_HEAD_TARGETS = {"cpu": 32}  # of one product with the output head
_GPU_HEAD_TARGETS = 128
_PIECE = 1 << 20  # values of a replayed row that are handed out together; clipping copies them to fp64
_LOGGER = logging.getLogger(__name__)

_Backward = Callable[[Tensor], list[Tensor]]  # the gradient of the hidden states -> the result of `row_gradients`


def second_factors(shape: ModelShape) -> list[str]:
    """Return the names of the tensors that a protected run trains: the B of each adapter."""
    return [factor_names(matrix)[1] for matrix in shape.without_lora().spec().names("matrix")]


def may_share(shape: ModelShape) -> bool:
    """Whether rows may share a pass. Trained tokens rule that out, as their logits are a product of all its targets."""
    is_tested = _is_known(shape) and ".".join(torch.__version__.split(".")[:2]) in TESTED_TORCH
    return is_tested and not (shape.lora and shape.lora.tokens)


def _is_known(shape: ModelShape) -> bool:
    """Whether models of this type are known to compute each row by itself, with any options and weights."""
    return not shape.architecture or shape.architecture in FAMILIES


@contextmanager
def forgetting(model: Network) -> Iterator[None]:
    """Take back what the modules of an unknown type store in this context, such as a recurrent state."""
    modules = () if _is_known(model.shape) else model.modules()
    saved = [(table, dict(table)) for module in modules for table in (vars(module), module._buffers)]
    try:
        yield
    finally:
        for table, before in saved:
            table.update(before)
            for name in table.keys() - before.keys():
                del table[name]


def row_gradients(
    model: Network,
    batch: Batch,
    precision: str,
    *,
    recomputing: bool = False,
    full: int = 1,
    check: Check | None = None,
) -> list[Float[Tensor, "b o r"]]:
    """Return the gradient of each row's summed loss, for each of `second_factors`.

    `model`: with adapters, and bound without gradients.
    `batch`: from `padded`.
    `recomputing`: see `Kernels.recomputing`.
    `full`: if above 1, each row gets the bits that it has in any pass that `RowsApart` takes. Raises NotApart.
    """
    rows = DeviceBatch.of(batch, model.device, waits=False)
    kernels = Kernels.recomputing() if recomputing else None
    with model.turn(), forgetting(model), _watching(model, len(batch)) as gradients:
        hidden, backward = _forward(model, rows.tokens[:, :-1], gradients, precision, full, kernels, check)
        return backward(_hidden_gradient(model, hidden, rows, precision, full, check))


def joined(gradients: Sequence[Tensor], out: Tensor | None = None) -> Float[Tensor, "b values"]:
    """Return the values of each row end to end."""
    return torch.cat([each.flatten(1) for each in gradients], 1, out=out)


class _Replay(NamedTuple):
    """The graphs of one length, and the tensors through which they are used."""

    forward: Graph
    backward: Graph
    tokens: Int[Tensor, "b t"]
    states: Float[Tensor, "b t c"]  # the result of `forward`, and then the input of `backward`
    gradients: Float[Tensor, "b values"]


class ReplayedRows:
    """The passes of one model as CUDA graphs. `RowsApart` takes far longer to judge a kernel than a card to run it.

    The output head runs between the two graphs of a pass, on its targets alone. This holds no reference to the model.
    """

    def __init__(self, model: Network, precision: str) -> None:
        self._precision = precision
        self._weights = model.weights.clone()  # a graph keeps their addresses
        self._values = sum(math.prod(model.weights.schema[name]) for name in second_factors(model.shape))
        self._pool = GraphPool(model.device)
        self._results = model.weights.flat.new_empty(0)  # for all lengths
        self._replays: dict[int, _Replay] = {}

    def __contains__(self, length: int) -> bool:
        """Whether passes of rows with so many tokens are replayed."""
        return length in self._replays

    def add(self, model: Network, batch: Batch, wanted: Sequence[Tensor]) -> None:
        """Record the passes of a batch's size, for which `row_gradients` has just given `wanted` in this thread.

        Raises NotApart unless a replay gives each row the same bits in the next place.
        """
        try:
            replay = self._capture(model, len(batch), batch.seq_len)
            self._run(replay, model, batch[np.roll(np.arange(len(batch)), 1)], None)
            is_same = _is_rolled(replay.gradients, wanted)
        except RuntimeError as error:  # as for lack of memory; the same kernels then take longer to launch
            _LOGGER.warning("rows of %d tokens are not replayed as CUDA graphs: %s", batch.seq_len, first_line(error))
            is_same = None
        if is_same:
            self._replays[batch.seq_len] = replay
            return
        self._pool = GraphPool(model.device)  # torch refuses a pool whose last graph is gone
        if is_same is False:
            raise NotApart("a replayed row has other bits in another place")

    def gradients(self, model: Network, batch: Batch, check: Check | None = None) -> list[Float[Tensor, "b _piece 1"]]:
        """Return the `joined` result of `row_gradients` in a few pieces, which the next call overwrites."""
        replay = self._replays[batch.seq_len]
        self._run(replay, model, batch, check)
        return list(torch.split(replay.gradients[..., None], _PIECE, 1))

    def _capture(self, model: Network, rows: int, length: int) -> _Replay:
        if len(self._results) < rows * self._values:
            self._results = self._results.new_empty(rows * self._values, dtype=dtype_of(self._precision))
        results = self._results[: rows * self._values].view(rows, -1)
        tokens = torch.zeros(rows, length, dtype=torch.int64, device=model.device)
        states = torch.zeros(rows, length, model.head.shape[1], device=model.device)
        with model.turn(), model.reading(self._weights.views), _watching(model, rows) as gradients:
            with self._pool.capture() as forward_graph:
                hidden, backward = _forward(model, tokens, gradients, self._precision, rows)
                states.copy_(hidden)
            with self._pool.capture() as backward_graph:
                joined(backward(states), out=results)
        return _Replay(forward_graph, backward_graph, tokens, states, results)

    def _run(self, replay: _Replay, model: Network, batch: Batch, check: Check | None) -> None:
        rows = DeviceBatch.of(batch, model.device, waits=False)
        with model.turn():
            self._weights.copy_(model.weights)
            replay.tokens.copy_(rows.tokens[:, :-1])
            replay.forward.replay()
            replay.states.copy_(_hidden_gradient(model, replay.states, rows, self._precision, len(batch), check))
            replay.backward.replay()


def _is_rolled(found: Float[Tensor, "b values"], wanted: Sequence[Tensor]) -> bool:
    """Whether each row of the `wanted` tensors is `found` in the next place."""
    parts = torch.split(found, [each[0].numel() for each in wanted], 1)
    matches = [
        torch.isclose(each.flatten(1).roll(1, 0), part, rtol=0, atol=0, equal_nan=True).all()
        for each, part in zip(wanted, parts, strict=True)
    ]
    return bool(torch.stack(matches).all())


@contextmanager
def _watching(model: Network, rows: int) -> Iterator[dict[str, Tensor]]:
    """Yield a table in which a backward pass within this context leaves each row's gradients."""
    gradients: dict[str, Tensor] = {}

    def form(name: str, inputs: Tensor, d_outputs: Tensor) -> None:
        d_rows = d_outputs.reshape(rows, -1, d_outputs.shape[-1])
        product = d_rows.mT @ inputs.to(d_rows.dtype).reshape(rows, -1, inputs.shape[-1])
        gradients[name] = gradients[name] + product if name in gradients else product

    def watch(name: str, _module: nn.Module, inputs: tuple[Tensor], output: Tensor) -> Tensor:
        output = output if output.requires_grad else output.detach().requires_grad_()
        output.register_hook(partial(form, name, inputs[0].detach()))  # type: ignore[no-untyped-call]
        return output

    with ExitStack() as hooks, torch.enable_grad():
        for name in second_factors(model.shape):
            module = model.get_submodule(name.rpartition(".")[0])
            hooks.enter_context(module.register_forward_hook(partial(watch, name)))
        yield gradients


def _forward(
    model: Network,
    tokens: Int[Tensor, "b t"],
    gradients: dict[str, Tensor],
    precision: str,
    full: int,
    kernels: Kernels | None = None,
    check: Check | None = None,
) -> tuple[Float[Tensor, "b t c"], _Backward]:
    """Return the hidden states, and the rest of the pass. Both run within `_watching`, whose table is `gradients`."""
    rows, length = tokens.shape
    with arithmetic(model.device, precision), _apart(rows, length, full):
        hidden = model(tokens, check, kernels)

    def backward(d_hidden: Tensor) -> list[Tensor]:
        with _apart(rows, length, full):
            hidden.backward(d_hidden)
        shapes = {name: model.weights.schema[name] for name in second_factors(model.shape)}  # some may go unused
        return [gradients[name] if name in gradients else hidden.new_zeros(rows, *shapes[name]) for name in shapes]

    return hidden.detach(), backward


def _hidden_gradient(
    model: Network, hidden: Float[Tensor, "b t c"], rows: DeviceBatch, precision: str, full: int, check: Check | None
) -> Float[Tensor, "b t c"]:
    """Return the gradient of the rows' summed loss."""
    hidden = hidden.detach().requires_grad_()
    scores = model.scores(dtype_of(precision))
    chunk = min(len(scores), _HEAD_TARGETS.get(model.device.type, _GPU_HEAD_TARGETS))
    gap = -rows.n_targets % chunk
    targets = F.pad(rows.at_targets(rows.tokens[:, 1:]), (0, gap))
    with torch.enable_grad(), _apart(chunk, 1, chunk if full > 1 else 1):  # for the head, each target is a row
        chosen = F.pad(rows.at_targets(hidden), (0, 0, 0, gap))
        loss = model.loss(chosen, targets, divisor=1, scores=scores, chunk=chunk, check=check)
        return torch.autograd.grad(loss, hidden)[0]


def _apart(rows: int, length: int, full: int) -> AbstractContextManager[object]:
    return RowsApart(rows, length, full) if full > 1 else nullcontext()
