"""The text of a run: where it comes from, its manifest, and a cache of tokenised pages, which are fetched in advance.

A page is a group of documents. The manifest states which text a run uses, and how its pages are divided among the
miners: in shuffled epochs or, for minimal miners, by slots that keep their pages for a span of rounds.
"""

import threading
import time
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sized
from contextlib import suppress
from functools import cached_property, partial
from heapq import heappop, heappush
from itertools import chain, count
from threading import Event
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from fedgpt2.batch import Batch, BatchLike
from fedgpt2.data.assignment import (
    Assignment,
    PageTokens,
    Permutation,
    Pick,
    assign,
    gather_windows,
    report_windows,
    score_windows,
)
from fedgpt2.data.dealing import deal
from fedgpt2.data.epochs import Epochs
from fedgpt2.data.manifest import EPOCHS, Manifest, check_manifest
from fedgpt2.data.page_source import PageSource, Pool, has_row_groups, usual_page_tokens
from fedgpt2.data.sides import Seen
from fedgpt2.data.store import Store
from fedgpt2.data.tokens import TokenCache, Tokens, page_windows, with_begin
from fedgpt2.errors import CorpusError, Reason, Refused, UsageError
from fedgpt2.model.tokenizer.base import Tokenizer
from fedgpt2.model.tokenizer.gpt2 import GPT2_TOKENIZER, GPT2Tokenizer
from fedgpt2.protocol import messages
from fedgpt2.protocol.deal import Deal, Deck, Range
from fedgpt2.types import Digest

__all__ = ["BigramModel", "Corpus", "Prefetcher", "Tokenised", "batch_of", "counted_pages", "unigram_model"]

_THREADS = 4  # simultaneous requests; the Hugging Face hub allows hundreds per minute
_MOST_JOBS = 4096  # maximum number of jobs waiting or running

Job = Callable[[], object]


class Prefetcher:
    """Runs jobs in daemon threads, urgent ones first; a thread ends when no job is waiting."""

    def __init__(self, threads: int = _THREADS) -> None:
        self._unused = threads  # threads that may still be started
        self._waiting: list[tuple[bool, int, Hashable, Job]] = []  # a heap of (not urgent, number, key, job)
        self._numbers = count()
        self._keys: set[Hashable] = set()  # of jobs waiting or running
        self._changed = threading.Condition()
        self._closed = False

    def submit(self, key: Hashable, job: Job, *, urgent: bool = True) -> None:
        """Queue `job`; do nothing if 4,096 jobs, or one with the same key, are already waiting or running."""
        with self._changed:
            if self._closed or key in self._keys or len(self._keys) >= _MOST_JOBS:
                return
            self._keys.add(key)
            heappush(self._waiting, (not urgent, next(self._numbers), key, job))
            if self._unused:
                self._unused -= 1
                threading.Thread(target=self._work, name="prefetch", daemon=True).start()

    def wait(self, timeout: float) -> bool:
        """Wait until all jobs have ended; returns False if that takes longer than `timeout` seconds."""
        with self._changed:
            return self._changed.wait_for(lambda: not self._keys, timeout)

    def close(self, timeout: float = 2.0) -> None:
        """Drop the waiting jobs, refuse new ones, and wait up to `timeout` seconds for the running ones."""
        with self._changed:
            self._closed = True
            self._keys -= {key for _, _, key, _ in self._waiting}
            self._waiting.clear()
        self.wait(timeout)

    def _work(self) -> None:
        while (taken := self._take()) is not None:
            key, job = taken
            try:
                with suppress(CorpusError, Refused, UsageError):  # the same error is raised when the page is needed
                    job()
            finally:
                with self._changed:
                    self._keys.discard(key)
                    self._changed.notify_all()

    def _take(self) -> tuple[Hashable, Job] | None:
        with self._changed:
            if self._waiting:
                return heappop(self._waiting)[2:]
            self._unused += 1
            return None


_UNIGRAM_TOKENS = 4_000_000  # after this many tokens counting stops; the embedded corpus has fewer


def unigram_model(manifest: Manifest, read_page: PageTokens, size: int = GPT2_TOKENIZER.size) -> NDArray[np.float64]:
    """Compute each token's log-probability, [size], from counts in `counted_pages` with add-one smoothing."""
    counts = np.ones(size, dtype=np.int64)
    for page in counted_pages(manifest, read_page):
        tokens = page.targets if isinstance(page, Batch) else page
        counts += np.bincount(tokens, minlength=len(counts))
    log_probabilities: NDArray[np.float64] = np.log(counts / counts.sum())
    return log_probabilities


def counted_pages(manifest: Manifest, read_page: PageTokens) -> Iterator[Tokens | Batch]:
    """Yield the tokens of training pages in a fixed random order, until 4,000,000 tokens or all pages were read."""
    pages, read = manifest.pools[Pool.ASSIGN], 0
    order = Permutation(f"fedgpt2\n1\nunigram\n{manifest.digest()}".encode("ascii"), pages)
    for place in range(pages):
        tokens = read_page(order(place))
        yield Batch.from_marked(tokens.reshape(-1, manifest.seq_len + 1)) if manifest.packed else tokens
        read += len(tokens)
        if read >= _UNIGRAM_TOKENS:
            return


class BigramModel:
    """A bigram model with Witten-Bell smoothing: after rare tokens, it relies more on a unigram model.

    P(w | v) = (c(v, w) + t(v) P(w)) / (c(v) + t(v)), where c(v, w) is the count of the pair v w, c(v) the number of
    pairs that begin with v, t(v) the number of different tokens seen after v, and P(w) the unigram probability. Witten
    and Bell, "The Zero-Frequency Problem", IEEE Transactions on Information Theory 37(4), 1991, method C, interpolated.
    """

    def __init__(self, pages: Iterable[Tokens | Batch], unigram: NDArray[np.float64]) -> None:
        """Count the pairs of neighbouring tokens in `pages`; `unigram`: log-probability of each token, [vocabulary]."""
        pairs = np.concatenate([_pairs(tokens) for tokens in pages])
        self._pairs, self._counts = np.unique(pairs, return_counts=True)
        first = self._pairs >> 32
        self._after = np.bincount(first, self._counts, minlength=len(unigram))  # c(v)
        self._different = np.bincount(first, minlength=len(unigram))  # t(v)
        self._unigram = unigram

    def loss(self, windows: BatchLike) -> float:
        """Compute the loss on the targets of `windows`, in nats per token."""
        batch = Batch.of(windows)
        wanted = _pairs(batch)
        place = np.minimum(np.searchsorted(self._pairs, wanted), len(self._pairs) - 1)
        seen = np.where(self._pairs[place] == wanted, self._counts[place], 0)
        before = wanted >> 32
        fallback = np.exp(self._unigram[batch.targets])
        different = np.maximum(self._different[before], 1)  # after an unseen token, only the unigram model counts
        likely = (seen + different * fallback) / (self._after[before] + different)
        return float(-np.log(likely).mean())


def _pairs(text: Tokens | Batch) -> NDArray[np.int64]:
    """Return a number for each pair of a target and the token before it; different pairs have different numbers."""
    batch = text if isinstance(text, Batch) else Batch(text[None])
    wide = batch.tokens.astype(np.int64)
    pairs = (wide[:, :-1] << 32) + wide[:, 1:]
    return pairs[batch.loss_mask] if batch.is_masked else pairs.ravel()


_AHEAD = 8  # the pages of a span are fetched an eighth of a span before it begins
_LEAST_AHEAD = 16  # rounds, or a whole span if it is shorter: large orders have short spans and many pages
_DELAY = 0.5  # seconds; tokenising for later rounds would slow down the transfer of this round's weights
_MOST_HELD_OUT = 512  # most pages of the score pool to prefetch
_COUNTED_PAGES = 64  # most pages whose tokens are counted to estimate those of all
_COUNTED_TOKENS = 1 << 31  # most tokens of a data set that is tokenised whole to count the sequences of an epoch
_SAMPLED_PAGES = 8
_NO_COUNTS: Mapping[int, int] = {}


def batch_of(manifest: Manifest, rows: Tokens) -> Batch:
    """Return the batch of sequences as the pages have them, [n, seq_len + 1]."""
    if manifest.packed:
        return Batch.from_marked(rows)
    return Batch(with_begin(rows, manifest.begin))


class Tokenised(NamedTuple):
    """The pages that a `Corpus` had in memory, for one that opens the same text later."""

    manifest: Manifest
    pages: dict[tuple[Pool, int], Tokens]


class Corpus:
    """The text of a run. Thread-safe; tokenised pages are cached."""

    def __init__(
        self, source: PageSource, manifest: Manifest, tokenizer: Tokenizer | None = None, store: Store | None = None
    ) -> None:
        """`tokenizer`: None for GPT-2's with the manifest's added tokens; `store`: for a source that has no disk cache.

        Raises Refused(WRONG_MANIFEST) unless the manifest describes source and tokeniser.
        """
        self.tokenizer = tokenizer or GPT2Tokenizer(manifest.added_tokens)
        check_manifest(manifest, source, self.tokenizer)
        self.manifest = manifest
        self.source = source
        self.earlier = Seen()  # the rows on which the run's initial model was trained; none is in the validation set
        self.slot_manifest = manifest.by_slots()  # that of the orders for miners that lack data scheme 4
        self.cache = TokenCache(source, tokenizer=self.tokenizer, spare_store=store, begin=manifest.begin)
        self._without_begin = TokenCache(source, tokenizer=self.tokenizer, spare_store=store)
        self.make_room(1)
        self._epoch_sequences: int | None = None
        self.prefetcher = Prefetcher()
        self._closed = Event()

    def tokens(self, pool: Pool, page: int, stop: Event | None = None) -> Tokens:
        """Return the tokens of a page, read-only [t]. Raises as `TokenCache.get` does."""
        return self.cache.get(pool, page, stop)

    def tokenised(self) -> Tokenised:
        """Return the pages that are in memory, for `take_over` of another corpus."""
        return Tokenised(self.manifest, self.cache.in_memory())

    def take_over(self, other: Tokenised) -> None:
        """Use the pages of an `other` corpus if it had the same manifest; `other` is left empty, to free them."""
        if other.manifest == self.manifest:
            for key, tokens in other.pages.items():
                self.cache.keep(key, tokens)
        other.pages.clear()

    # --- shuffled epochs ---

    def make_room(self, miners: int) -> None:
        """Let the cache in memory hold the present and the next shuffle buffer of so many `miners`, up to 1 GiB.

        Each batch reads all pages of its buffer, so a smaller cache would read them from the disk in every round.
        """
        manifest = self.manifest
        if manifest.shuffled and has_row_groups(manifest.source):
            buffer_tokens = manifest.pools[Pool.ASSIGN] // manifest.buffers * usual_page_tokens(self.source)
            wanted = 2 * miners * buffer_tokens * manifest.dtype.itemsize
            self.cache.capacity = max(self.cache.capacity, min(wanted, 1 << 30))

    @cached_property
    def epochs(self) -> Epochs:
        """The sequences of data scheme 4."""
        return Epochs(self.manifest, self.cache, self._prefetch_pages)

    def deal(
        self, deck: Deck, wanted: Mapping[int, int], ahead: Mapping[int, int] = _NO_COUNTS, stop: Event | None = None
    ) -> Deal:
        """Give out sequences (`data.dealing.deal`), and prefetch the buffers that come next. Raises CorpusError."""
        dealt = deal(deck, wanted, ahead, buffers=self.manifest.buffers, size=partial(self.epochs.size, stop=stop))
        self.prefetch_buffers(dealt.rest.unread)
        return dealt

    def usable(self, deck: Deck) -> Deck:
        """Return the deck of a resumed run; a new one if it names sequences that this data lacks."""
        if self.manifest.scheme != EPOCHS or has_row_groups(self.manifest.source):  # these would have to be fetched
            return deck
        ranges = chain(deck.free, *deck.reserved.values(), *deck.held.values())
        return deck if all(each.stop <= self.epochs.size(each.buffer) for each in ranges) else Deck()

    def sequences(self, ranges: Iterable[Range], stop: Event | None = None) -> Batch:
        """Read sequences. Raises CorpusError, and Refused if one does not exist or `stop` is set."""
        if not self.manifest.shuffled:
            raise Refused(Reason.WRONG_ASSIGNMENT, f"data scheme {self.manifest.scheme} has no ranges of sequences")
        return batch_of(self.manifest, self.epochs.read(ranges, stop))

    def prefetch_buffers(self, buffers: Iterable[int]) -> None:
        """Fetch and tokenise shuffle buffers in the background."""
        for buffer in buffers:
            self.prefetcher.submit(("buffer", buffer), partial(self.epochs.size, buffer, self._closed))

    def count_epoch(self, progress: Callable[[float], None] | None = None) -> int | None:
        """Tokenise all training data, and return its sequences; None if it is too large. Raises CorpusError."""
        buffers = self.manifest.buffers
        if self._epoch_sequences is None and buffers and (buffers == 1 or self.training_tokens() <= _COUNTED_TOKENS):
            sequences = 0
            for buffer in range(buffers):
                sequences += self.epochs.size(buffer, self._closed)
                if progress:
                    progress((buffer + 1) / buffers)
            self._epoch_sequences = sequences
        return self._epoch_sequences

    def _prefetch_pages(self, pages: Iterable[int]) -> None:
        for page in pages if has_row_groups(self.manifest.source) else ():
            self.prefetcher.submit(("page", page), partial(self.cache.length, Pool.ASSIGN, page, self._closed))

    # --- slots, for minimal miners ---

    def slot_page(self, page: int) -> Tokens:
        """Return the tokens of a page for training as data schemes 1 to 3 have them. Raises CorpusError."""
        return self._slot_cache.get(Pool.ASSIGN, page)

    @property
    def _slot_cache(self) -> TokenCache:
        return self.cache if self.manifest.begin is None else self._without_begin

    def assign(self, round: int, slot: int, n: int, stop: Event | None = None) -> Assignment:
        """Assign up to `n` windows of text to miner number `slot` in a round; see `fedgpt2.data.assignment.assign`."""

        def length(page: int) -> Sized:
            return range(self._slot_cache.length(Pool.ASSIGN, page, stop))

        if self.slot_manifest is None:
            raise UsageError("this data set needs data scheme 4, in which a slot has no shards of its own")
        return assign(self.slot_manifest, length, round, slot, n)

    def prefetch(self, round: int, slots: Iterable[int], n: int, delay: float = 0.0) -> None:
        """Fetch the pages that `assign` needs for these slots, in the background, if the source has a disk cache.

        It begins after `delay` seconds.
        """
        begin = time.monotonic() + delay

        def fetch(slot: int) -> None:
            self._closed.wait(begin - time.monotonic())
            self.assign(round, slot, n, self._closed)

        for slot in slots if self.source.store is not None else ():
            self.prefetcher.submit(("assign", round, slot), partial(fetch, slot))

    def prefetch_next(self, round: int, slots: Iterable[int], n: int) -> None:
        """Prefetch these slots' pages for the next round; if the slots get other pages soon, prefetch those too."""
        span = self.manifest.span
        for later in (round + 1, round + max(span // _AHEAD, min(span, _LEAST_AHEAD))):
            self.prefetch(later, slots, n, _DELAY)

    # --- all schemes ---

    def prefetch_held_out(self) -> None:
        """Prefetch up to 512 held-out pages for scoring, at low priority; a round may need any of them."""
        pages = min(self.manifest.pools[Pool.SCORE], _MOST_HELD_OUT) if self.source.store is not None else 0
        for page in range(pages):
            self.prefetcher.submit(("score", page), partial(self.tokens, Pool.SCORE, page, self._closed), urgent=False)

    def close(self) -> None:
        """Stop prefetching. Call it before the program ends."""
        self._closed.set()
        self.prefetcher.close()

    def batch(self, assignment: Assignment | messages.Assignment) -> Batch:
        """Read the assigned sequences. Raises CorpusError, and Refused if one does not exist."""
        if isinstance(assignment, messages.Assignment) and assignment.sequences:
            return self.sequences(assignment.sequences)
        if self.manifest.packed:
            raise Refused(Reason.WRONG_ASSIGNMENT, "packed conversations are assigned as ranges of sequences")
        share = Assignment(Digest(assignment.manifest), assignment.slot, assignment.pages, assignment.windows)
        return Batch(gather_windows(self.slot_page, share, self.manifest.seq_len, tail=self.manifest.keeps_tail))

    def windows(self, assignment: Assignment | messages.Assignment) -> Tokens:
        """Return the tokens of `batch`, [n, seq_len + 1]."""
        return self._ids(self.batch(assignment))

    def page_rows(self, pool: Pool, page: int) -> Tokens:
        """Return the windows of one page as `batch_of` takes them, [n, seq_len + 1]. Raises CorpusError."""
        tokens = self.tokens(pool, page)
        if self.manifest.packed:
            return tokens.reshape(-1, self.manifest.seq_len + 1)
        return page_windows(tokens, self.manifest.seq_len, tail=self.manifest.keeps_tail)

    def first_pages(self) -> Batch:
        """Read some pages of packed conversations. They stand for all, since these are packed in a random order."""
        pages = range(min(_SAMPLED_PAGES, self.manifest.pools[Pool.ASSIGN]))
        return Batch.join([Batch.from_marked(self.page_rows(Pool.ASSIGN, page)) for page in pages])

    def score_picks(self, key: bytes, round: int, digests: Iterable[Digest], n: int) -> tuple[Pick, ...]:
        """Draw up to `n` held-out windows on which the miners' contributions to a round are measured.

        `key`: the validator's secret evaluation key; `digests`: those of the admitted contributions.
        """
        return score_windows(self.manifest, key, round, digests, partial(self.tokens, Pool.SCORE), n)

    def score_batch(self, picks: Iterable[Pick]) -> Batch:
        """Read the held-out windows that `score_picks` drew."""
        return self._picked(Pool.SCORE, picks)

    def report(self, key: bytes, n: int) -> Tokens:
        """Return the tokens of `report_batch`, [at most n, seq_len + 1]."""
        return self._ids(self.report_batch(key, n))

    def report_batch(self, key: bytes, n: int) -> Batch:
        """Read up to `n` windows, on which val_loss is measured throughout the run."""
        return self._picked(Pool.REPORT, report_windows(self.manifest, key, partial(self.tokens, Pool.REPORT), n))

    def training_tokens(self) -> int:
        """Return the tokens of an epoch; an estimate unless it is one local buffer, or `count_epoch` has counted them.

        Row groups are large and may be remote, so their tokens are estimated from the footers. Raises CorpusError.
        """
        if self.manifest.buffers == 1 and not has_row_groups(self.manifest.source):
            self.count_epoch()
        if self._epoch_sequences is not None:
            return self._epoch_sequences * self.manifest.seq_len
        pages = self.manifest.pools[Pool.ASSIGN]
        if has_row_groups(self.manifest.source):
            return pages * self.cache.usual_tokens
        read = min(pages, _COUNTED_PAGES)
        return sum(self.cache.length(Pool.ASSIGN, i * pages // read) for i in range(read)) * pages // read

    def unigram(self, windows: BatchLike) -> float:
        """Compute the loss of a unigram model on the targets of `windows`, in nats per token.

        The model knows only how often each token occurs in pages of the assign pool.
        """
        return float(-self._unigram[Batch.of(windows).targets].mean())

    def bigram(self, windows: BatchLike) -> float:
        """Compute a bigram model's loss on `windows`, in nats per token; it learns from the same pages as `unigram`."""
        pages = counted_pages(self.manifest, partial(self.tokens, Pool.ASSIGN))
        return BigramModel(pages, self._unigram).loss(windows)

    def _picked(self, pool: Pool, picks: Iterable[Pick]) -> Batch:
        rows = [self.page_rows(pool, pick.page)[pick.window] for pick in picks]
        return batch_of(self.manifest, np.array(rows, self.manifest.dtype).reshape(-1, self.manifest.seq_len + 1))

    def _ids(self, batch: Batch) -> Tokens:
        return batch.tokens.astype(self.tokenizer.dtype, copy=False)

    @cached_property
    def _unigram(self) -> NDArray[np.float64]:
        return unigram_model(self.manifest, partial(self.tokens, Pool.ASSIGN), self.tokenizer.size)
