"""The two factors of a block matrix's gradient, token by token.

The gradient of a matrix [i, o] is the sum over all tokens of a d^T: a [i] is what the matrix reads at the token, and
d [o] is the gradient of the loss with respect to what it writes there. For a matrix that is stored as
[outputs, inputs] the two change places, so that their product always has the shape of the stored matrix.

Letters: n windows of l = t + 1 tokens, m chosen tokens, i rows and o columns of a matrix.
"""

from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial
from itertools import islice

import numpy as np
import torch
from jaxtyping import Bool, Float32
from torch import Tensor, nn

from fedgpt2.batch import Batch, BatchLike
from fedgpt2.model.device_batch import DeviceBatch
from fedgpt2.model.network import Kernels, Network

Factors = tuple[Float32[Tensor, "m i"], Float32[Tensor, "m o"]]

_VALUES = 1024 * 768  # tokens of a forward and backward pass, times the width; more would raise the peak memory
_ON_A_GPU = 3, 20  # least and most multiples of that, for fewer kernel launches; 3 fit into `working_bytes`


def token_factors(
    model: Network,
    windows: BatchLike,
    chosen: Bool[np.ndarray, "n t"],
    names: Sequence[str],
    spare: int = 0,
) -> dict[str, Factors]:
    """Return the factors of the matrices `names` at the `chosen` tokens, in the order of the text.

    The loss is that of the chosen tokens alone, so the output head is computed only for them. No gradient of a weight
    is computed, and the backward pass ends at the lowest of the matrices. `model` must be bound without gradients.
    `spare`: bytes of a GPU that may be used for fewer, larger passes.
    """
    rows = np.flatnonzero(chosen.any(1))
    windows = Batch.of(windows)[rows]
    chosen = chosen[rows]
    least, most = (1, 1) if model.device.type == "cpu" else _ON_A_GPU
    width, fitting = model.shape.n_embd, spare // model.shape.spec().activation_bytes
    tokens = min(max(least * _VALUES // width, fitting), most * _VALUES // width)
    size, recomputing = model.fit(chosen.shape[1], max(1, tokens // chosen.shape[1]))
    kernels = Kernels.recomputing() if recomputing else None
    batches = [slice(first, first + size) for first in range(0, len(windows), size)]
    parts = [_factors(model, windows[batch], chosen[batch], names, kernels) for batch in batches]
    return {
        name: (torch.cat([part[name][0] for part in parts]), torch.cat([part[name][1] for part in parts]))
        for name in names
    }


def _factors(
    model: Network, windows: Batch, chosen: Bool[np.ndarray, "n t"], names: Sequence[str], kernels: Kernels | None
) -> dict[str, Factors]:
    length = int(np.flatnonzero(chosen.any(0))[-1]) + 1  # later tokens have no effect
    batch = DeviceBatch.of(windows.prefix(length), model.device)
    places = torch.from_numpy(np.flatnonzero(chosen[:, :length])).to(model.device)
    # for each call of a matrix: a network may compute packed documents one by one
    read: dict[str, list[Tensor]] = {name: [] for name in names}
    written: dict[str, list[Tensor]] = {name: [] for name in names}

    def at_chosen(*calls: Tensor) -> Tensor:
        rows = [each.flatten(0, -2) for each in calls]
        return (rows[0] if len(rows) == 1 else torch.cat(rows)).index_select(0, places)

    def keep(name: str, _module: nn.Module, inputs: tuple[Tensor], output: Tensor) -> Tensor:
        output = output if output.requires_grad else output.detach().requires_grad_()
        if name in read:  # and not when the backward pass computes the block again
            read[name].append(inputs[0].detach())
            written[name].append(output)
        return output.clone() if model.shape.architecture else output  # some of transformers' change it in place

    with model.turn(), ExitStack() as hooks, torch.enable_grad():
        for name in names:
            module = model.get_submodule(name.rpartition(".")[0])
            hooks.enter_context(module.register_forward_hook(partial(keep, name)))
        hidden = at_chosen(model(batch.tokens[:, :-1], kernels=kernels, positions=batch.positions))[None]
        targets = at_chosen(batch.tokens[:, 1:, None]).T
        inputs = {name: at_chosen(*read.pop(name)) for name in names}
        scores = model.scores(torch.float32)
        loss = model.loss(hidden, targets, divisor=1, scores=scores)
        errors = iter(torch.autograd.grad(loss, [output for name in names for output in written[name]]))
    factors = {}
    for name in names:
        error = at_chosen(*islice(errors, len(written[name])))
        factors[name] = (inputs[name], error) if model.shape.spec().tensors[name].output_axis else (error, inputs[name])
    return factors
