"""A data set that this machine reads: its tokenised pages, which are fetched in advance, and its validation set.

A page is a group of documents. The manifest states which text a run uses, and how its pages are divided among the
miners: in shuffled epochs or, for minimal miners, by slots that keep their pages for a span of rounds.
"""

import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sized
from functools import cached_property, partial
from itertools import chain
from threading import Event
from typing import NamedTuple

import numpy as np

from fedgpt2.batch import Batch, sequence_bounds
from fedgpt2.data.dataset import DataSet, batch_of
from fedgpt2.data.dealing import deal
from fedgpt2.data.disk_cache import Store
from fedgpt2.data.epochs import Epochs
from fedgpt2.data.held_out_rows import Keys, text_key
from fedgpt2.data.held_out_windows import Pick, report_windows, score_windows
from fedgpt2.data.manifest import EPOCHS, Manifest, check_manifest
from fedgpt2.data.ngrams import simple_losses
from fedgpt2.data.packing.packed_pages import packed_batch
from fedgpt2.data.page_source import CONVERSATIONS, DOCUMENTS, PageSource, Pool, has_row_groups, usual_page_tokens
from fedgpt2.data.permutation import Permutation
from fedgpt2.data.prefetcher import Prefetcher
from fedgpt2.data.preparation.prepared_file import PreparedSource
from fedgpt2.data.reading_rules import NO_SPLIT
from fedgpt2.data.slot_assignment import Assignment, assign
from fedgpt2.data.token_cache import TokenCache, page_windows
from fedgpt2.data.validation import WHOLE_SET, repeated_share, spread
from fedgpt2.errors import CorpusError, UsageError
from fedgpt2.model.tokenizer.gpt2 import GPT2Tokenizer
from fedgpt2.model.tokenizer.interface import Tokenizer, Tokens
from fedgpt2.protocol.deal import Deal, Deck, Range
from fedgpt2.protocol.messages import Order
from fedgpt2.types import Digest

_AHEAD = 8  # the pages of a span are fetched an eighth of a span before it begins
_LEAST_AHEAD = 16  # rounds, or a whole span if it is shorter: large orders have short spans and many pages
_DELAY = 0.5  # seconds; tokenising for later rounds would slow down the transfer of this round's weights
_MOST_HELD_OUT = 512  # most pages of the score pool to prefetch
_COUNTED_PAGES = 64  # most pages whose tokens are counted to estimate those of all
_COUNTED_TOKENS = 1 << 31  # most tokens of a data set that is tokenised whole to count the sequences of an epoch
_SAMPLED_PAGES = 8
_SAMPLED_TOKENS = 4_000_000  # of `counted_pages`; the embedded corpus has fewer
_MAX_PREFETCHED = 2  # shuffle buffers for each order
_NO_COUNTS: Mapping[int, int] = {}


class Tokenised(NamedTuple):
    """The pages that a `Corpus` had in memory, for one that opens the same text later."""

    manifest: Manifest
    pages: dict[tuple[Pool, int], Tokens]


class Corpus(DataSet):
    """Files or a corpus on this machine or the hub. Thread-safe; tokenised pages are cached."""

    def __init__(
        self, source: PageSource, manifest: Manifest, tokenizer: Tokenizer | None = None, store: Store | None = None
    ) -> None:
        """`tokenizer`: None for GPT-2's with the manifest's added tokens; `store`: for a source that has no disk cache.

        Raises Refused(WRONG_MANIFEST) unless the manifest describes source and tokeniser.
        """
        self.tokenizer = tokenizer or GPT2Tokenizer(manifest.added_tokens)
        check_manifest(manifest, source, self.tokenizer)
        super().__init__(manifest, source)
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

    def usable(self, deck: Deck) -> Deck:
        """Return the deck of a resumed run; a new one if it names sequences that this data lacks."""
        if self.manifest.scheme != EPOCHS or has_row_groups(self.manifest.source):  # these would have to be fetched
            return deck
        ranges = chain(deck.free, *deck.reserved.values(), *deck.held.values())
        return deck if all(each.stop <= self.epochs.size(each.buffer) for each in ranges) else Deck()

    def size(self, buffer: int, stop: Event | None = None) -> int:
        """See `DataSet`. The first call for a buffer tokenises all its pages."""
        return self.epochs.size(buffer, stop)

    def rows(self, ranges: Iterable[Range], stop: Event | None = None) -> Tokens:
        """See `DataSet`."""
        return self.epochs.read(ranges, stop)

    def deal(
        self, deck: Deck, wanted: Mapping[int, int], ahead: Mapping[int, int] = _NO_COUNTS, stop: Event | None = None
    ) -> Deal:
        """Give out sequences (`data.dealing.deal`), and prefetch the buffers that come next. Raises CorpusError."""
        dealt = deal(deck, wanted, ahead, buffers=self.manifest.buffers, size=partial(self.epochs.size, stop=stop))
        self.prefetch_buffers(dealt.rest.unread)
        return dealt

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

    def slot_page(self, page: int, stop: Event | None = None) -> Tokens:
        """See `DataSet`."""
        return self._slot_cache.get(Pool.ASSIGN, page, stop)

    @property
    def _slot_cache(self) -> TokenCache:
        return self.cache if self.manifest.begin is None else self._without_begin

    def assign(self, round: int, slot: int, n: int, stop: Event | None = None) -> Assignment:
        """Assign up to `n` windows of text to miner number `slot` in a round; see `slot_assignment.assign`."""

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

    def prefetch_held_out(self) -> None:
        """Prefetch up to 512 held-out pages for scoring, at low priority; a round may need any of them."""
        pages = min(self.manifest.pools[Pool.SCORE], _MOST_HELD_OUT) if self.source.store is not None else 0
        for page in range(pages):
            self.prefetcher.submit(("score", page), partial(self.tokens, Pool.SCORE, page, self._closed), urgent=False)

    def expect(self, order: Order) -> None:
        """See `DataSet`."""
        if self.manifest.shuffled:
            self.prefetch_buffers(order.prefetch[:_MAX_PREFETCHED])
        else:
            self.prefetch_next(order.round, [order.assignment.slot], order.n_windows)

    def close(self) -> None:
        """See `DataSet`."""
        self._closed.set()
        self.prefetcher.close()

    def page_rows(self, pool: Pool, page: int) -> Tokens:
        """Return the windows of one page as `batch_of` takes them, [m, seq_len + 1]. Raises CorpusError."""
        tokens = self.tokens(pool, page)
        if self.manifest.packed:
            return tokens.reshape(-1, self.manifest.seq_len + 1)
        return page_windows(tokens, self.manifest.seq_len, tail=self.manifest.keeps_tail)

    def page_batch(self, pool: Pool, page: int) -> Batch:
        """Return the sequences of one page. Raises CorpusError."""
        return batch_of(self.manifest, self.page_rows(pool, page))

    def sample(self) -> Batch:
        """See `DataSet`. Conversations are packed in a random order, so their first pages will do.

        Long sequences are left out, because a single one would distort every mean.
        """
        if not self.manifest.packed:
            return super().sample()
        pages = range(min(_SAMPLED_PAGES, self.manifest.pools[Pool.ASSIGN]))
        batches = [self.page_batch(Pool.ASSIGN, page) for page in pages]
        usual = Batch.join([batch[np.flatnonzero(batch.lengths == batch.usual_len)] for batch in batches])
        return usual if len(usual) else Batch.join(batches)

    def counted_pages(self) -> Iterator[Batch]:
        """Yield training pages in a fixed random order, until 4,000,000 tokens or all pages were read."""
        pages = self.manifest.pools[Pool.ASSIGN]
        order = Permutation(f"fedgpt2\n1\nunigram\n{self.manifest.content_digest()}".encode("ascii"), pages)
        read = 0
        for page in map(order, range(pages)):
            tokens = self.tokens(Pool.ASSIGN, page)
            yield self.page_batch(Pool.ASSIGN, page) if self.manifest.packed else Batch(tokens[None])
            read += len(tokens)
            if read >= _SAMPLED_TOKENS:
                return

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

    def score_picks(self, key: bytes, round: int, digests: Iterable[Digest], n: int) -> tuple[Pick, ...]:
        """See `DataSet`."""
        return score_windows(self.manifest, key, round, digests, partial(self.tokens, Pool.SCORE), n)

    def score_batch(self, picks: Iterable[Pick]) -> Batch:
        """See `DataSet`."""
        return self._picked(Pool.SCORE, picks)

    def report_batch(self, key: bytes, n: int) -> Batch:
        """Read up to `n` windows, on which val_loss is measured throughout the run."""
        return self._picked(Pool.REPORT, report_windows(self.manifest, key, partial(self.tokens, Pool.REPORT), n))

    def simple_losses(self, windows: Batch) -> tuple[float, float]:
        """Return the losses on `windows` of a unigram and a bigram model of `counted_pages`, in nats per token."""
        return simple_losses(list(self.counted_pages()), windows, self.tokenizer.size)

    def validation_size(self, wanted: int) -> int:
        """See `DataSet`."""
        candidates = self._candidates()
        if candidates is None:
            return wanted
        available = len(candidates)
        return available if available <= WHOLE_SET else min(wanted, available)

    def validation(self, count: int) -> Batch:
        """See `DataSet`. There are none if the run may have trained on them."""
        if self.manifest.trained_on_held_out:
            return self.score_batch(())
        candidates = self._candidates()
        if candidates is None:
            return self.report_batch(self.manifest.seed.to_bytes(32, "little"), count)
        return spread(candidates, count)

    def unseen_texts(self) -> list[str] | None:
        """Return the held-out documents that no earlier run has trained on; None if that is true of all."""
        source = self.source
        if not (self.earlier and isinstance(source, PreparedSource)) or self.manifest.split == NO_SPLIT:
            return None
        rows = source.sides().held_out
        texts = source.held_out_texts()
        keys = (text_key(text.encode()) for text in texts)
        unseen = [
            text for text, key in zip(texts, keys, strict=True) if not self.earlier.has(rows.get(key, Keys(key, key)))
        ]
        return unseen if len(unseen) < len(texts) else None

    def _candidates(self) -> Batch | None:
        """Return the sequences of both held-out pools, since one may lack some files; None if they are many."""
        manifest = self.manifest
        if (unseen := self.unseen_texts()) is not None:
            return packed_batch(unseen, self.tokenizer, manifest)
        if manifest.source not in (DOCUMENTS, CONVERSATIONS):
            return None
        pages = [(pool, page) for pool in (Pool.REPORT, Pool.SCORE) for page in range(manifest.pools[pool])]
        rows = np.concatenate([self.page_rows(pool, page) for pool, page in pages])
        if not len(rows):
            return self.report_batch(bytes(32), 1)  # which says why there is none
        if not manifest.packed and manifest.split != NO_SPLIT:
            is_fresh = repeated_share(rows, self.counted_pages()) < 0.5
            rows = rows[is_fresh] if is_fresh.sum() > 1 else rows
        return batch_of(manifest, rows)

    def _picked(self, pool: Pool, picks: Iterable[Pick]) -> Batch:
        picked = [np.empty((0, self.manifest.seq_len + 1), self.manifest.dtype)]
        for pick in picks:
            rows = self.page_rows(pool, pick.page)
            bounds = sequence_bounds(rows) if self.manifest.longest else range(len(rows) + 1)
            picked.append(rows[bounds[pick.window] : bounds[pick.window + 1]])
        return batch_of(self.manifest, np.concatenate(picked))


def local(data: DataSet) -> Corpus:
    """Return a data set of which all can be read here. Raises CorpusError for one that is elsewhere."""
    if not isinstance(data, Corpus):
        raise CorpusError("the run's data is not on this machine")
    return data
