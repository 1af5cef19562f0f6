"""Choose the sequence length for conversations, and pack them into rows by best fit. Only their lengths are needed.

A row is a sequence of `seq_len` + 1 tokens. spec/data.md defines the order and the packing.
"""

from bisect import bisect_left, insort
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import blake3
import numpy as np
from numpy.typing import NDArray

Lengths = NDArray[np.int64]  # tokens of each conversation, [n]

_GROUP = 1 << 14  # conversations that are packed together; it bounds the open rows, and so time and memory
_ENOUGH_ROWS = 64  # that must be left if rows grow to save padding
_AMPLE_ROWS = 512  # a data set that fills so many rows of the usual length gets that length
_CHEAP = 1024  # tokens; up to here, attention is a small part of the cost of a token
_LITTLE_PADDING = 0.05
_COMMON = 0.9  # the share of the conversations whose lengths are not rare
_MUCH_LONGER = 2  # times


class SequenceLengths(NamedTuple):
    """The fields of these names in a `Manifest`."""

    seq_len: int
    longest: int = 0


def best_fit(lengths: Sequence[int], room: int) -> list[list[int]]:
    """Put each item, in order, into the fullest row of `room` tokens that takes it; return the items of each row.

    Ding et al. ("Fewer Truncations Improve Language Modeling", 2024, https://arxiv.org/abs/2404.10830) first sort the
    items by length. That would fill each row with similar conversations, and a step may have only one row.

    >>> best_fit([5, 7, 3, 4], room=10)
    [[0, 3], [1, 2]]
    """
    rows: list[list[int]] = []
    gaps: list[tuple[int, int]] = []  # free tokens and number of each row, ascending
    for item, length in enumerate(lengths):
        place = bisect_left(gaps, (length, 0))
        if place == len(gaps):
            gaps.append((room, len(rows)))
            rows.append([])
        free, row = gaps.pop(place)
        rows[row].append(item)
        insort(gaps, (free - length, row))
    return rows


def shuffled_rows(lengths: Lengths, room: int, seed: int) -> Iterator[list[int]]:
    """Shuffle all conversations, and yield the numbers of those in each row. One longer than `room` stays alone."""
    order = _shuffled(len(lengths), seed)
    for first in range(0, len(order), _GROUP):
        group = order[first : first + _GROUP]
        for row in best_fit(lengths[group].tolist(), room):
            yield group[row].tolist()


def sequence_lengths(lengths: Lengths, plain_tokens: int, usual: int, longest: int) -> SequenceLengths:
    """Return the lengths for these conversations; the arguments are those of `packed_length`.

    A step has at least one sequence. So if a few long conversations set the length of all, an epoch of a small data set
    would have too few steps. Those with over twice the tokens that nine in ten have at most are therefore left out of
    the choice, and become long sequences, if the longest would more than double the length.

    >>> sequence_lengths(np.array([31] * 400 + [2001]), 0, usual=128, longest=4096)
    SequenceLengths(seq_len=32, longest=2000)
    """
    if len(lengths):
        common = lengths[lengths <= _MUCH_LONGER * np.quantile(lengths, _COMMON, method="lower")]
        seq_len = packed_length(common, plain_tokens, usual, longest)
        needed = min(int(lengths.max()) - 1, longest)
        if needed > _MUCH_LONGER * seq_len:
            return SequenceLengths(seq_len, needed)
    return SequenceLengths(packed_length(lengths, plain_tokens, usual, longest))


def packed_length(lengths: Lengths, plain_tokens: int, usual: int, longest: int) -> int:
    """Return a `seq_len` that holds each of these conversations, beside `plain_tokens` of text that may be divided.

    `usual`: the length that the device computes efficiently. `longest`: what the model's context and the memory allow.
    """
    total = int(lengths.sum()) + plain_tokens

    needed = int(lengths.max(initial=2)) - 1
    shortest = min(_rounded(max(needed, min(usual, total // _AMPLE_ROWS))), longest)

    # Conversations of similar length leave large gaps in rows that take only one or two. Try longer rows on a sample.
    limit = min(longest, 2 * _CHEAP, total // _ENOUGH_ROWS)
    longer = {_rounded(shortest * eighths // 8) for eighths in range(9, 25)}
    sample = lengths[_shuffled(len(lengths), seed=0)[:_GROUP]]
    padding: dict[int, float] = {}
    for seq_len in [shortest, *sorted(each for each in longer if each <= limit)]:
        cut = np.minimum(sample, seq_len + 1)
        computed = len(best_fit(cut.tolist(), seq_len + 1)) * (seq_len + 1)
        padding[seq_len] = (computed - int(cut.sum())) / max(computed, 1)
        if padding[seq_len] <= _LITTLE_PADDING:
            break
    return min(padding, key=padding.__getitem__)


def _shuffled(count: int, seed: int) -> NDArray[np.intp]:
    """Return a permutation that, unlike those of numpy's generators, is the same in every version and language."""
    keys = blake3.blake3(f"fedgpt2\n4\npacking\n{seed}".encode("ascii")).digest(8 * count)
    return np.argsort(np.frombuffer(keys, "<u8"), kind="stable")


def _rounded(tokens: int) -> int:
    """Round a length up to the tiles in which GPUs compute; a short one more finely, or much of it would be padding."""
    multiple = 32 if tokens > 128 else 8
    return -(-tokens // multiple) * multiple
