"""Lay the documents of a batch end to end, in packs. No torch.

A document ends with its last target, so the padding of its sequence is dropped. Where it pays, a beginning that
several documents have in common stands in a pack only once.

The fast step has packs of the few shapes of a `Layout`, and attends by their `varlen_attention.Offsets`. All other
passes are those of `eager_passes`. They attend under the mask that follows from the same offsets, which works on every
device and in every precision, and is no slower on a CPU.

Letters in shapes: n tokens of a pass, d its documents, s their keys, m targets.
"""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import accumulate, pairwise
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from fedgpt2.batch import Batch

Ids = NDArray[np.int64]

_MULTIPLES = (1, 2, 3, 4, 6, 8, 16, 32)  # of the smallest pass: the sizes of all
_USUAL_STEP = 8192  # tokens; LoRA's batch stays there for long, so that it is worth a shape of its own
_LEAST_TOKENS = 256  # a smaller pass takes as long, since each kernel has a least time
_SPARE_TOKENS = 768  # of padding, which cost about as much as another pass
_WORTH = 0.7  # common beginnings are shared if at most this part of the tokens is left; their keys must be copied
_MARGIN = 1.5  # room for documents and keys beyond the usual number; attention starts idle threads for empty ones
_SPARE_DOCUMENTS = 8
SPARE_ROWS = 1024  # keys of no document point to so many places after the tokens; a GPU adds to one place in turn

# of `eager_passes`
_WORTH_A_MASK = 0.8  # a pack must cost less than this part of its sequences
_ATTENTION_WIDTHS = 4  # attention over so many times a model's width of keys costs about as much as its matrices
_MOST_GROWTH = 8  # a pack has at most so many times the sequences of a usual pass
_MOST_MASKED = 2048  # tokens; under a mask, attention computes all their pairs
_LAUNCH_VALUES = 6e9  # tokens times the squared width, below which a pass on CUDA takes the time of its launches
_STEP = 32  # sizes are multiples of it, because a CPU prepares its kernels for each size


class Document(NamedTuple):
    """What a model reads of one document, and what it must predict."""

    tokens: Ids
    places: Ids  # of the tokens whose predictions count
    targets: Ids
    start: int  # its place among the tokens that a model reads of the batch; -1 for padding


def documents_of(batch: Batch) -> list[Document]:
    """Return the documents of a batch that have a target, each as far as its last one."""
    read = batch.tokens[:, :-1].ravel().astype(np.int64)
    targets = batch.targets.astype(np.int64)
    places = np.flatnonzero(batch.loss_mask)
    positions = batch.positions.ravel()[places]
    starts = places - positions
    bounds = [*np.flatnonzero(np.diff(starts, prepend=-1)).tolist(), len(places)]
    return [
        Document(
            read[starts[first] : places[end - 1] + 1], positions[first:end], targets[first:end], int(starts[first])
        )
        for first, end in pairwise(bounds)
    ]


def _common_length(first: Ids, second: Ids) -> int:
    """Return the number of tokens with which two documents begin alike."""
    length = min(len(first), len(second))
    differences = np.flatnonzero(first[:length] != second[:length])
    return int(differences[0]) if len(differences) else length


def _sorted(documents: Sequence[Document]) -> tuple[list[Document], list[int]]:
    """Return the documents in an order in which equal beginnings meet, and what each shares with the one before."""
    ordered = sorted(documents, key=lambda each: each.tokens.tobytes())
    common = [_common_length(first.tokens, second.tokens) for first, second in pairwise(ordered)]
    return ordered, [0, *common][: len(ordered)]


@dataclass
class Census:
    """Sums over the batches that were seen, from which a `Layout` follows."""

    documents: int = 0
    tokens: int = 0
    unshared: int = 0  # tokens that are left if common beginnings stand once in each batch

    def add(self, batch: Batch) -> "Census":
        """Count a batch, and return this census."""
        documents, common = _sorted(documents_of(batch))
        tokens = sum(len(each.tokens) for each in documents)
        self.documents += len(documents)
        self.tokens += tokens
        self.unshared += tokens - sum(common)
        return self


class PassShape(NamedTuple):
    """The sizes of a pass's tensors."""

    tokens: int
    documents: int  # those of the padding included
    keys: int  # more than `tokens` if beginnings are shared
    longest: int  # the most keys of a document

    @property
    def parts(self) -> list[int]:
        """The lengths of the parts of `Pack.inputs`."""
        return [self.tokens, self.tokens, self.documents + 1, self.documents + 1, self.keys]


class Pack(NamedTuple):
    """The content of one pass."""

    shape: PassShape
    inputs: Ids  # joined: tokens, positions, and the first three fields of `Offsets`
    places: Ids  # [m]: the tokens whose predictions count, in the order of the batch
    targets: Ids  # [m]

    @property
    def parts(self) -> list[Ids]:
        """The five parts of `inputs`, as views."""
        return np.split(self.inputs, list(accumulate(self.shape.parts[:-1])))

    @property
    def ends(self) -> Ids:
        """The offsets in the form for a mask, [n]: each token is a key of the queries from itself up to this place."""
        *_, queries, keys, key_tokens = self.parts
        ends = np.zeros(self.shape.tokens, np.int64)
        np.maximum.at(ends, key_tokens[: keys[-1]], np.repeat(queries[1:], np.diff(keys)))
        return ends


@dataclass(frozen=True)
class Layout:
    """The shapes of a run's passes, at most eight, from the smallest to the largest."""

    shapes: tuple[PassShape, ...]

    @classmethod
    def fitting(cls, census: Census, seq_len: int, most: int, *, is_masked: bool) -> "Layout":
        """Return the shapes for data like that of `census`, with at most `most` tokens, or those of one sequence."""
        shares = is_masked and census.unshared < _WORTH * census.tokens
        unit = seq_len * math.ceil(_LEAST_TOKENS / seq_len)
        if shares:
            unit = max(_LEAST_TOKENS, math.ceil(seq_len / _MULTIPLES[-1]))
        most = max(most, seq_len)
        sizes = [unit * multiple for multiple in _MULTIPLES]
        if not shares and (usual := _USUAL_STEP // seq_len * seq_len) > unit:
            sizes[min(range(1, len(sizes)), key=lambda place: abs(sizes[place] - usual))] = usual
        sizes = sorted({min(most, size) for size in sizes})
        computed = max(1, census.unshared if shares else census.tokens)

        def shape(tokens: int) -> PassShape:
            documents = math.ceil(tokens / seq_len)
            if is_masked:
                documents += math.ceil(_MARGIN * tokens * census.documents / computed) + _SPARE_DOCUMENTS
            keys = tokens + math.ceil(_MARGIN * tokens * census.tokens / computed) if shares else tokens
            return PassShape(tokens, documents, keys, seq_len)

        return cls(tuple(map(shape, sizes)))

    @property
    def longest(self) -> int:
        """The most tokens of a document."""
        return self.shapes[0].longest

    def packs(self, batch: Batch) -> Iterator[Pack]:
        """Yield passes that have each target of `batch` once. Its sequences must not be longer than `longest`."""
        documents = documents_of(batch)
        common = [0] * len(documents)
        if self.shapes[0].keys > self.shapes[0].tokens:
            documents, common = _sorted(documents)
        while documents:
            common[0] = 0
            shape, count = self._next_pass([len(each.tokens) for each in documents], common)
            yield _pack(shape, documents[:count], common[:count])
            del documents[:count], common[:count]

    def _next_pass(self, lengths: Sequence[int], common: Sequence[int]) -> tuple[PassShape, int]:
        """Return the shape for the first documents, and their number. It takes all, unless much would be padding."""
        keys = np.cumsum(lengths)
        tokens = keys - np.cumsum(common)
        numbers = np.arange(1, len(lengths) + 1)
        best = None
        for shape in self.shapes:
            padding = shape.tokens - tokens
            fits = (padding >= 0) & (keys + padding <= shape.keys)
            fits &= numbers + np.ceil(padding / shape.longest) <= shape.documents
            if not fits.any():
                continue
            count = int(numbers[fits][-1])
            if count == len(lengths) and best and padding[-1] > max(_SPARE_TOKENS, shape.tokens // 8):
                break
            best = shape, count
            if count == len(lengths):
                break
        if best is None:
            raise ValueError(f"a document of {lengths[0]} tokens fits into no pass")
        return best


def eager_passes(batch: Batch, size: int, most: int, width: int, *, on_cuda: bool) -> Iterator[tuple[int, Pack | None]]:
    """Divide a batch with masks into passes of successive sequences. Yield the number of each, and its pack if any.

    A pass has `size` sequences as they are. Where that pays, it is a pack of at most as many tokens instead, whose
    shape is its own. `most`: the most tokens that the model takes under one mask. `width`: the model's.
    """
    limit = min(size * batch.seq_len, most, _MOST_MASKED)
    if not limit or Census().add(batch).unshared > _WORTH_A_MASK * batch.n_tokens:
        yield from ((min(size, len(batch) - first), None) for first in range(0, len(batch), size))
        return

    def cost(tokens: int, length: int) -> float:
        return tokens * (1 + length / (_ATTENTION_WIDTHS * width))

    # A large pass would give way to many packs, and a card may spend longer on their launches than they save.
    least = _LAUNCH_VALUES / width**2 if on_cuda and size * batch.seq_len > _MOST_MASKED else 0.0
    first = 0
    while first < len(batch):
        count = min(_MOST_GROWTH * size, len(batch) - first)
        while (tokens := Census().add(batch[first : first + count]).unshared) > limit and count > 1:
            count = (count + 1) // 2
        usual = max(cost(count * batch.seq_len, batch.seq_len), least * count / size)
        if 0 < tokens <= limit and max(least, cost(tokens, tokens)) < _WORTH_A_MASK * usual:
            yield count, _whole(batch[first : first + count], min(limit, math.ceil(tokens / _STEP) * _STEP))
        else:
            count = min(size, len(batch) - first)
            yield count, None
        first += count


def _whole(batch: Batch, tokens: int) -> Pack:
    """Return all documents of a batch as one pass of so many `tokens`, without spare documents or keys."""
    documents, common = _sorted(documents_of(batch))
    keys = tokens + sum(common)
    padding = keys - sum(len(each.tokens) for each in documents)
    shape = PassShape(tokens, len(documents) + math.ceil(padding / batch.seq_len), keys, batch.seq_len)
    return _pack(shape, documents, common)


def _pack(shape: PassShape, documents: Sequence[Document], common: Sequence[int]) -> Pack:
    inputs = np.zeros(sum(shape.parts), np.int64)
    tokens, positions, query_ends, key_ends, key_tokens = np.split(inputs, list(accumulate(shape.parts[:-1])))

    # Attention leaves a token without a document undefined, and even a gradient of 0 would spread a NaN from there.
    rest = shape.tokens - sum(len(each.tokens) for each in documents) + sum(common)
    nothing = np.zeros(0, np.int64)
    padding = [
        Document(np.zeros(min(shape.longest, rest - first), np.int64), nothing, nothing, -1)
        for first in range(0, rest, shape.longest)
    ]

    places = {}  # by the start of their document
    path = nothing  # the tokens of the pass that stand for those of a document
    filled = keys = 0
    for number, (document, shared) in enumerate(
        zip([*documents, *padding], [*common, *[0] * len(padding)], strict=True)
    ):
        length = len(document.tokens)
        own = slice(filled, filled + length - shared)
        tokens[own] = document.tokens[shared:]
        positions[own] = np.arange(shared, length)
        path = np.concatenate([path[:shared], np.arange(own.start, own.stop)])
        places[document.start] = path[document.places]
        key_tokens[keys : keys + length] = path
        filled = query_ends[number + 1 :] = own.stop
        keys = key_ends[number + 1 :] = keys + length
    key_tokens[keys:] = shape.tokens + np.arange(shape.keys - keys) % SPARE_ROWS
    in_order = sorted(documents, key=lambda each: each.start)
    in_pass = np.concatenate([places[each.start] for each in in_order])
    return Pack(shape, inputs, in_pass, np.concatenate([each.targets for each in in_order]))
