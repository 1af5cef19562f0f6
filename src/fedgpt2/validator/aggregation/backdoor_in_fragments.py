"""Find fragments to which the gradient of foreign text was added, as a backdoor does in streaming rounds.

A fragment cannot be compared with the counts of its tokens. It follows from the text of many rounds, through momentum
and error feedback, and Adam gives a rare token a longer step than a frequent one. But the optimizer leaves a mark of
its own: it spreads each step evenly over the weights, whatever the text. The gradient of a phrase lies in the few
rows of the tokens and neurons that the phrase uses. So the screen looks at the lengths of a fragment's blocks of 64
values, which its codec keeps even with one bit a value:

    peak     The longest block, relative to the mean one. Adam's step for a rare token is a peak too, so the limit is
             wide. It finds phrases in large models, where they touch a tiny share of the blocks.
    bulge    The share of the matrices' squared norm in blocks that are twice as long as in the other answers. Muon
             leaves almost none, so under Muon this also finds phrases in small models, and of frequent tokens.

Neither depends on a fragment's norm, and so on its number of steps. A phrase that went through the miner's optimizer
is as even as any text, and passes. studies/streaming.md has the measurements behind the limits.

Letters: n contributions, of which f may be hostile; b blocks of the fragment.
"""

from collections.abc import Sequence

import numpy as np
import torch
from jaxtyping import Float32
from numpy.typing import NDArray
from torch import Tensor

from fedgpt2.model.flat_state import device_of
from fedgpt2.model_spec import ModelSpec
from fedgpt2.protocol.streaming import BLOCK, Fragment
from fedgpt2.validator.aggregation.sparse import Row, Sparse

_LIMIT = 5.0  # largest peak or bulge allowed, relative to that of an honest miner
_LONG = 2.0  # times its usual length puts a block into the bulge; Muon's rows can reach that if the sides are 4 : 1
_LEAST_BULGE = 0.004  # an honest miner's counts as at least this
_BROAD = 1.4  # a bulge counts if all blocks together differ so many times more from the usual ones than most miners' do
_FEWEST = 64  # blocks; among fewer, a single one is a bulge
_TINY = 1e-30


def unevenness(
    rows: Sequence[Row], tokens: Sequence[int], f: int, fragment: Fragment, spec: ModelSpec, *, muon: bool
) -> NDArray[np.float64]:
    """Return each contribution's largest peak or bulge, relative to that of an honest one; float64 [n].

    `rows`: more than `f` answers in the codec of `fragment`, with or without the zeros between its blocks.
    `tokens`: the targets in each one's order. `muon`: whether the miners step their matrices by Muon.
    """
    device = device_of(rows)
    lengths = torch.stack([_block_lengths(row, fragment, spec).to(device) for row in rows])
    scores = np.zeros(len(rows))
    for are_matrices in (True, False):  # apart, because Muon's steps are shorter than Adam's
        blocks = _blocks_within(spec, fragment, matrices=are_matrices)
        if len(blocks) < _FEWEST:
            continue
        part = lengths.index_select(1, torch.from_numpy(blocks).to(device))
        # A length that has overflowed must not spoil the others' scores; its own row is clipped or dropped anyway.
        part = (part / part.mean(1, keepdim=True).clamp(min=_TINY)).nan_to_num(0.0)
        scores = np.maximum(scores, _relative(part.amax(1), f, least=1.0))
        if are_matrices and muon:
            # A gradient of far fewer targets than the model's width has a low rank, which Muon cannot even out.
            width = max(min(spec.tensors[name].shape) for name in spec.names("matrix"))
            bulges = _bulges(part) * torch.tensor([2 * count >= width for count in tokens], device=device)
            scores = np.maximum(scores, _relative(bulges, f, least=_LEAST_BULGE))
    return scores


def uneven(scores: NDArray[np.float64]) -> tuple[int, ...]:
    """Return the indices of the contributions whose `unevenness` is beyond the limit, the highest first."""
    return tuple(int(i) for i in np.argsort(-scores, kind="stable") if scores[i] > _LIMIT)


def _bulges(lengths: Float32[Tensor, "n b"]) -> Float32[Tensor, " n"]:
    """Return each contribution's bulge, from the lengths of its matrices' blocks relative to their mean."""
    usual = lengths.median(0).values
    squares = lengths.square()
    shares = (squares * (lengths > _LONG * usual.clamp(min=1.0))).sum(1) / squares.sum(1).clamp(min=_TINY)
    # While the learning rate falls, the error feedback of one bit keeps a few honest blocks long. A gradient changes
    # the lengths of the other blocks too.
    differences = (lengths - usual).abs().mean(1)
    return shares * (differences > _BROAD * differences.median(0).values)


def _relative(values: Float32[Tensor, " n"], f: int, *, least: float) -> NDArray[np.float64]:
    """Divide by the largest value after the first `f`, which hostile miners cannot raise above all honest ones."""
    found: NDArray[np.float64] = values.cpu().double().numpy()
    return found / max(least, float(np.sort(found)[-1 - f]))


def _block_lengths(row: Row, fragment: Fragment, spec: ModelSpec) -> Float32[Tensor, " b"]:
    """Return the Euclidean norms of the fragment's complete blocks."""
    values = row.values if isinstance(row, Sparse) else row
    blocks = values[: len(values) // BLOCK * BLOCK].view(-1, BLOCK)
    if len(blocks) > fragment.blocks(spec.parameters):  # a row of the whole model
        blocks = blocks[fragment.index :: fragment.count]
    lengths: Tensor = torch.linalg.vector_norm(blocks, dim=1)
    return lengths


def _blocks_within(spec: ModelSpec, fragment: Fragment, *, matrices: bool) -> NDArray[np.intp]:
    """Return the places of the fragment's complete blocks that lie wholly in matrices, or else those of the others."""
    tensors = [spec.tensors[name] for name in spec.schema]
    within = np.zeros(spec.parameters // BLOCK, dtype=bool)
    start = 0
    for tensor in tensors:
        within[-(-start // BLOCK) : (start + tensor.size) // BLOCK] = tensor.role == "matrix"
        start += tensor.size
    return np.flatnonzero(within[fragment.index :: fragment.count] == matrices)
