"""The one interface of a data set, wherever its rows are.

    `corpus.Corpus`     files or a corpus that this machine reads
    `SmallData`         a site's files that are too small to hold anything out
    `ReceivedData`      the tokens that a validator has sent with one order
    `RemoteData`        the files of all sites, of which their host knows only the size

The manifest says how the rows become sequences, and in which order these are used. Sequences are named by their
positions in a shuffled buffer (`data.epochs`), and for minimal miners by the pages of a slot (`data.slot_assignment`).
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from functools import partial
from threading import Event

import numpy as np

from fedgpt2.batch import Batch, sequence_bounds
from fedgpt2.data.held_out_rows import Seen
from fedgpt2.data.held_out_windows import Pick
from fedgpt2.data.manifest import Manifest
from fedgpt2.data.page_source import PageSource, Pool, SourceFile
from fedgpt2.data.slot_assignment import Assignment, gather_windows
from fedgpt2.data.token_cache import with_begin
from fedgpt2.errors import CorpusError, Reason, Refused
from fedgpt2.model.tokenizer.interface import Tokenizer, Tokens
from fedgpt2.protocol import messages
from fedgpt2.protocol.deal import Range, count_sequences
from fedgpt2.protocol.messages import Order
from fedgpt2.types import Digest

Received = Mapping[int | Range, memoryview]  # the bytes that the validator has sent for `Assignment.pieces`


def batch_of(manifest: Manifest, rows: Tokens) -> Batch:
    """Return the batch of sequences as the pages have them, [m, seq_len + 1]; a long one has several of these rows.

    Read pages only through this function: it adds the BOS token, reads the loss mask, and joins long sequences.
    """
    if manifest.packed:
        return Batch.from_rows(rows) if manifest.longest else Batch.from_marked(rows)
    return Batch(with_begin(rows, manifest.begin))


class DataSet(ABC):
    """A run's data as one machine has it. Nothing is held out of it, unless a subclass says otherwise.

    A subclass implements `size`, and `rows` or `sequences`. One with held-out data adds `validation` and the methods
    that score, and one that reads ahead adds `make_room`, `expect` and `close`.

    The methods block. They raise CorpusError if the data cannot be read, Refused for a sequence that does not exist,
    and Refused(cancelled) soon after `stop` is set.
    """

    tokenizer: Tokenizer  # `ReceivedData` needs none, and has none

    def __init__(self, manifest: Manifest, source: PageSource) -> None:
        self.manifest = manifest
        self.source = source  # its documents, with the account of how they were read
        self.slot_manifest = manifest.by_slots()  # that of the orders for miners that lack data scheme 4
        self.earlier = Seen()  # the rows on which the run's initial model was trained; none is in the validation set

    @abstractmethod
    def size(self, buffer: int, stop: Event | None = None) -> int:
        """Return the number of sequences in a shuffle buffer."""

    def rows(self, ranges: Iterable[Range], stop: Event | None = None) -> Tokens:
        """Return sequences as the pages have them; see `batch_of`."""
        raise Refused(Reason.DATA_UNAVAILABLE, "these sequences are not on this machine")

    def slot_page(self, page: int, stop: Event | None = None) -> Tokens:
        """Return the tokens of a page for training as a slot has them, [t]."""
        raise Refused(Reason.DATA_UNAVAILABLE, f"shard {page} is not on this machine")

    def sequences(self, ranges: Iterable[Range], stop: Event | None = None) -> Batch:
        """Read sequences by their positions."""
        if not self.manifest.shuffled:
            raise Refused(Reason.WRONG_ASSIGNMENT, f"data scheme {self.manifest.scheme} has no ranges of sequences")
        return batch_of(self.manifest, self.rows(ranges, stop))

    def batch(self, assignment: Assignment | messages.Assignment, stop: Event | None = None) -> Batch:
        """Read the assigned sequences."""
        if isinstance(assignment, messages.Assignment) and assignment.sequences:
            return self.sequences(assignment.sequences, stop)
        if self.manifest.packed:
            raise Refused(Reason.WRONG_ASSIGNMENT, "packed conversations are assigned as ranges of sequences")
        share = Assignment(Digest(assignment.manifest), assignment.slot, assignment.pages, assignment.windows)
        page = partial(self.slot_page, stop=stop)
        return Batch(gather_windows(page, share, self.manifest.seq_len, tail=self.manifest.keeps_tail))

    def sample(self) -> Batch:
        """Return training sequences that stand for all."""
        return self.sequences([Range(0, 0, 1)])

    def count_epoch(self, progress: Callable[[float], None] | None = None) -> int | None:
        """Return the sequences of an epoch; None if they are too many to count. `progress` gets the share done."""
        return self.size(0)

    def training_tokens(self) -> int:
        """Return the tokens of an epoch, or an estimate."""
        return self.size(0) * self.manifest.seq_len

    def validation_size(self, wanted: int) -> int:
        """Return the number of sequences to measure: all of a small validation set, and else at most `wanted`."""
        return 0

    def validation(self, count: int) -> Batch:
        """Read up to `count` validation sequences. They follow from the data, the seed and their number."""
        return Batch(np.empty((0, self.manifest.seq_len + 1), np.int64))

    def score_picks(self, key: bytes, round: int, digests: Iterable[Digest], n: int) -> tuple[Pick, ...]:
        """Draw up to `n` held-out windows on which the miners' contributions to a round are measured.

        `key`: the validator's secret evaluation key; `digests`: those of the admitted contributions.
        """
        return ()

    def score_batch(self, picks: Iterable[Pick]) -> Batch:
        """Read the held-out windows that `score_picks` drew."""
        return self.validation(0)

    def make_room(self, miners: int) -> None:  # noqa: B027
        """Keep as much in memory as it takes to read the orders of so many `miners` in each round."""

    def expect(self, order: Order) -> None:  # noqa: B027
        """Fetch in the background what the orders after this one will name."""

    def close(self) -> None:  # noqa: B027
        """Stop all reading in the background."""


@dataclass(frozen=True)
class _NoPages:
    """The `PageSource` of data that is elsewhere."""

    name: str = "sites"
    page_documents: int = 0
    page_tokens: int = 1
    pools: Mapping[Pool, int] = field(default_factory=lambda: dict.fromkeys(Pool, 1))
    attribution: str = ""
    store: None = None

    def files(self) -> list[SourceFile]:
        return []

    def documents(self, pool: Pool, page: int) -> list[str]:
        raise CorpusError(f"the data is elsewhere, so there is no shard {page} of the {pool} pool here")


NO_PAGES = _NoPages()


class RemoteData(DataSet):
    """The data of all sites as their host has it."""

    def __init__(self, manifest: Manifest, tokenizer: Tokenizer, sequences: int = 0) -> None:
        """`sequences`: of all sites for training; 0 until they have declared them."""
        super().__init__(manifest, NO_PAGES)
        self.tokenizer = tokenizer
        self._sequences = sequences

    def size(self, buffer: int, stop: Event | None = None) -> int:
        """See `DataSet`."""
        return self._sequences


class ReceivedData(DataSet):
    """The part of a run's data that one order has brought. It comes from another machine, and may be wrong."""

    def __init__(self, manifest: Manifest, received: Received) -> None:
        super().__init__(manifest, NO_PAGES)
        self._received = received

    def size(self, buffer: int, stop: Event | None = None) -> int:
        """Return the number of the sequences that have come of a shuffle buffer."""
        return count_sequences([each for each in self._received if isinstance(each, Range) and each.buffer == buffer])

    def rows(self, ranges: Iterable[Range], stop: Event | None = None) -> Tokens:
        """See `DataSet`."""
        length = self.manifest.seq_len + 1
        ranges = tuple(ranges)
        parts = []
        for each in ranges:
            parts.append(self._tokens(each, f"the sequences {list(each)}"))
            if len(parts[-1]) % length or self._count(parts[-1].reshape(-1, length)) != each.stop - each.start:
                raise Refused(Reason.WRONG_ASSIGNMENT, f"ext.pages needs {length} tokens for each sequence")
        rows = np.concatenate(parts).reshape(-1, length)
        if self._count(rows) != count_sequences(ranges):
            raise Refused(Reason.WRONG_ASSIGNMENT, "a blob of ext.pages begins within a sequence")
        return rows

    def _count(self, rows: Tokens) -> int:
        """Return the number of sequences in some rows. Raises Refused if one is longer than the manifest allows."""
        if not (self.manifest.longest and len(rows)):
            return len(rows)
        sizes = np.diff(sequence_bounds(rows))
        if (sizes.max() - 1) * rows.shape[1] > self.manifest.longest:
            raise Refused(Reason.WRONG_ASSIGNMENT, "ext.pages has a longer sequence than the manifest allows")
        return len(sizes)

    def slot_page(self, page: int, stop: Event | None = None) -> Tokens:
        """See `DataSet`."""
        return self._tokens(page, f"shard {page}")

    def _tokens(self, piece: int | Range, name: str) -> Tokens:
        if piece not in self._received:
            raise Refused(Reason.DATA_UNAVAILABLE, f"the order does not offer {name}")
        if self._received[piece].nbytes % self.manifest.dtype.itemsize:
            raise Refused(Reason.WRONG_ASSIGNMENT, "ext.pages needs one blob of whole tokens per page")
        return np.frombuffer(self._received[piece], self.manifest.dtype)
