"""The training sequences of data scheme 4, and their order in each epoch. spec/data.md defines both.

The pages for training are divided into shuffle buffers. A data set of up to about 100 MB is one buffer, and an epoch
is then a permutation of all its sequences, as with PyTorch's `DataLoader(shuffle=True)`. Of a larger one, each
buffer has pages at equal distances from its first to its last file, so only a buffer at a time must be downloaded.

Places within a buffer are counted in tokens. A long sequence (`fedgpt2.batch`) counts there as one of the usual length.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable
from functools import lru_cache
from itertools import groupby
from operator import itemgetter
from threading import Event

import blake3
import numpy as np
from numpy.typing import NDArray

from fedgpt2.batch import sequence_bounds
from fedgpt2.data.manifest import Manifest
from fedgpt2.data.page_source import Pool, has_row_groups
from fedgpt2.data.permutation import Permutation
from fedgpt2.data.token_cache import TokenCache, window_count
from fedgpt2.errors import Reason, Refused
from fedgpt2.model.tokenizer.interface import Tokens
from fedgpt2.protocol.deal import Range

_LENGTHS = "lengths"  # kind of the files in the cache that have the tokens of each page of a buffer
_NEIGHBOURS = 2  # row groups that stay together: the footer of their file is nearly as large as one of them


def buffer_pages(manifest: Manifest, buffer: int) -> list[int]:
    """Return the pages of a buffer, ascending. Each epoch has the same buffers in another order."""
    epoch, place = divmod(buffer, manifest.buffers)
    first_block = _buffer_order(manifest.seed, epoch, manifest.buffers)(place)
    block = _NEIGHBOURS if has_row_groups(manifest.source) else 1
    pages = manifest.pools[Pool.ASSIGN]
    starts = range(first_block * block, pages, manifest.buffers * block)
    return [page for start in starts for page in range(start, min(start + block, pages))]


@lru_cache(maxsize=8)
def _buffer_order(seed: int, epoch: int, buffers: int) -> Permutation:
    return Permutation(f"fedgpt2\n4\nbuffers\n{seed}\n{epoch}".encode(), buffers)


@lru_cache(maxsize=32)
def sequence_order(seed: int, buffer: int, size: int) -> NDArray[np.uint32]:
    """Return the number of the sequence at each position of a buffer, [size].

    The first quarter avoids the last quarter of the buffer before. Otherwise a round that spans two epochs of a small
    data set could give two miners the same sequences, and one gradient would look like a copy of the other.
    """
    order = _shuffled(seed, buffer, size)
    quarter = size // 4
    if buffer and quarter:
        recent = _shuffled(seed, buffer - 1, size)[-quarter:]
        first = np.flatnonzero(~np.isin(order, recent))[:quarter]
        order = np.concatenate([order[first], np.delete(order, first)])
    return order


def _shuffled(seed: int, buffer: int, size: int) -> NDArray[np.uint32]:
    keys = blake3.blake3(f"fedgpt2\n4\nsequences\n{seed}\n{buffer}".encode()).digest(length=8 * size)
    return np.argsort(np.frombuffer(keys, "<u8"), kind="stable").astype(np.uint32)


class Epochs:
    """Reads sequences by their positions. Thread-safe.

    The methods block. They raise CorpusError if a page cannot be read, and Refused(cancelled) soon after `stop` is set.
    """

    def __init__(self, manifest: Manifest, cache: TokenCache, will_read: Callable[[list[int]], None]) -> None:
        """`will_read` is told of pages before they are read one by one, and may fetch several at once."""
        self._manifest = manifest
        self._cache = cache
        self._will_read = will_read
        self._known: dict[int, NDArray[np.int64]] = {}  # results of `_offsets`, by the first page

    def size(self, buffer: int, stop: Event | None = None) -> int:
        """Return the number of sequences in a buffer. The first call for a buffer tokenises all its pages."""
        return self._count(self._offsets(buffer_pages(self._manifest, buffer), stop))

    def read(self, ranges: Iterable[Range], stop: Event | None = None) -> Tokens:
        """Return the sequences as the pages have them, [m, seq_len + 1]. Raises Refused if one does not exist."""
        none = np.empty((0, self._manifest.seq_len + 1), self._manifest.dtype)
        read = self._read_uneven if self._manifest.longest else self._read
        return np.concatenate([none, *(read(each, stop) for each in ranges)])

    def locate(self, wanted: Range, stop: Event | None = None) -> list[tuple[int, int]]:
        """Return the page in which each sequence begins, and the number of its first token there."""
        pages = buffer_pages(self._manifest, wanted.buffer)
        offsets = self._offsets(pages, stop)
        starts = self._starts(wanted, offsets)
        places = np.searchsorted(offsets, starts, side="right") - 1
        return [(pages[place], int(start - offsets[place])) for place, start in zip(places, starts, strict=True)]

    def _read(self, wanted: Range, stop: Event | None) -> Tokens:
        pages = buffer_pages(self._manifest, wanted.buffer)
        offsets = self._offsets(pages, stop)
        starts = self._starts(wanted, offsets)
        length = self._manifest.seq_len + 1

        # a sequence may run through several pages; each page is read once, because it may come from the disk
        firsts = np.searchsorted(offsets, starts, side="right") - 1
        ends = np.searchsorted(offsets, starts + length, side="left")
        readers = defaultdict(list)
        for row, start in enumerate(starts.tolist()):
            for place in range(firsts[row], ends[row]):
                readers[place].append((row, start))

        rows = np.empty((len(starts), length), self._manifest.dtype)
        for place, reading in readers.items():
            _check(stop)
            tokens = self._cache.get(Pool.ASSIGN, pages[place], stop)
            is_jump = place > 0 and pages[place - 1] != pages[place] - 1 and not self._manifest.packed
            for row, start in reading:
                column = int(offsets[place]) - start  # of the page's first token; negative if it is before the row
                part = tokens[max(0, -column) : length - column]
                rows[row, max(0, column) :][: len(part)] = part
                if is_jump and column >= 0:  # the text does not go on here, even if the page begins within a document
                    rows[row, column] = self._cache.tokenizer.end_of_text
        return rows

    def _read_uneven(self, wanted: Range, stop: Event | None) -> Tokens:
        """Do as `_read` for conversations of which some are long sequences."""
        places = self.locate(wanted, stop)
        sequences = {}
        for page, readers in groupby(sorted(places), itemgetter(0)):
            rows = self._rows(page, stop)
            bounds = sequence_bounds(rows)
            for place in readers:
                number = place[1] // rows.shape[1]
                sequences[place] = rows[bounds[number] : bounds[number + 1]].copy()  # or it would keep the page
        return np.concatenate([sequences[place] for place in places])

    def _rows(self, page: int, stop: Event | None) -> Tokens:
        _check(stop)
        return self._cache.get(Pool.ASSIGN, page, stop).reshape(-1, self._manifest.seq_len + 1)

    def _length(self, page: int, stop: Event | None) -> int:
        if not self._manifest.longest:
            return self._cache.length(Pool.ASSIGN, page, stop)
        rows = self._rows(page, stop)
        return (len(sequence_bounds(rows)) - 1) * int(rows.shape[1])

    def _count(self, offsets: NDArray[np.int64]) -> int:
        tokens = int(offsets[-1])
        if self._manifest.packed:
            return tokens // (self._manifest.seq_len + 1)
        return window_count(range(tokens), self._manifest.seq_len, tail=True)

    def _starts(self, wanted: Range, offsets: NDArray[np.int64]) -> NDArray[np.int64]:
        """Return where each sequence begins among the tokens of its buffer."""
        size = self._count(offsets)
        if not wanted.start < wanted.stop <= size:
            detail = f"buffer {wanted.buffer} has {size} sequences, not those from {wanted.start} to {wanted.stop}"
            raise Refused(Reason.WRONG_ASSIGNMENT, detail)
        numbers = sequence_order(self._manifest.seed, wanted.buffer, size)[wanted.start : wanted.stop]
        length = self._manifest.seq_len + 1
        stride = length if self._manifest.packed else length - 1  # in plain text, neighbours share a token
        return np.minimum(numbers.astype(np.int64) * stride, int(offsets[-1]) - length)

    def _offsets(self, pages: list[int], stop: Event | None) -> NDArray[np.int64]:
        """Return where each page begins among the tokens of a buffer, and where the last one ends."""
        if not pages:
            return np.zeros(1, np.int64)
        if pages[0] not in self._known:
            self._known[pages[0]] = np.cumsum([0, *self._lengths(pages, stop)])
        return self._known[pages[0]]

    def _lengths(self, pages: list[int], stop: Event | None) -> list[int]:
        """Count the tokens of each page. The counts are kept on disk, so that a restart reads no page for them."""
        store = self._cache.store
        name = blake3.blake3(f"{self._cache.kind} {pages}".encode()).hexdigest()[:32]
        if store is not None and (stored := store.get(_LENGTHS, name)) is not None:
            return [int(length) for length in np.frombuffer(stored, "<i8")]
        self._will_read(pages)
        lengths = []
        for page in pages:
            _check(stop)
            lengths.append(self._length(page, stop))
        if store is not None:
            store.put(_LENGTHS, name, np.array(lengths, "<i8").tobytes())
        return lengths


def _check(stop: Event | None) -> None:
    if stop is not None and stop.is_set():
        raise Refused(Reason.CANCELLED, "reading the text was cancelled")
