"""A user's files as a stream of tokens or packed conversations, to measure a model on. Nothing is held out."""

import tempfile
from collections.abc import Iterator
from dataclasses import dataclass, replace
from itertools import accumulate, groupby
from operator import itemgetter

import numpy as np

from fedgpt2.batch import Batch
from fedgpt2.config.data import NO_FILES
from fedgpt2.data.ngrams import crossed_losses
from fedgpt2.data.page_source import DOCUMENTS, Pool
from fedgpt2.data.preparation.division import in_one_stream
from fedgpt2.data.preparation.prepared_file import RENDERED, PreparedSource, finish
from fedgpt2.data.preparation.spool import Spool
from fedgpt2.data.preparation.user_files import Files
from fedgpt2.data.token_cache import TokenCache, with_begin
from fedgpt2.errors import UnreadableTextError
from fedgpt2.model.chat.template import ChatTemplate
from fedgpt2.model.tokenizer.interface import Tokens

_KIND, _NAME = "prepared", "whole"  # of the temporary file in the cache
_COUNTED_PAGES = 256  # of about 64 kB, from which the simple models learn


def read_whole(files: Files, template: ChatTemplate) -> PreparedSource:
    """Read all documents, in their order, into the pages of the assign pool. Blocking. Raises as `Files.open` does."""
    files = files.by(replace(files.rules, template=template))
    records = replace(files, config=replace(files.config, held_out=NO_FILES)).records()
    with files.store.writing(_KIND, _NAME) as draft, tempfile.TemporaryFile(dir=draft.folder) as index:
        spool = Spool(draft.file, index)
        spool.fill(records, NO_FILES, files.rules.split, files.progress)
        if not spool.size:
            raise UnreadableTextError(f"{files.listing.name}: has no text")
        finish(spool, in_one_stream(spool), RENDERED if spool.rendered else DOCUMENTS, template)
        source = PreparedSource.open(draft.file, files.store.folder / _KIND / _NAME, files.store)
    if source is None:
        raise files.store.forgetful()
    return replace(source.beside(files.listing.beside), keep=files.keeper.keep)


@dataclass(frozen=True)
class Stream:
    """The tokens of `read_whole`. Few pages are in memory at a time. Methods block, and raise CorpusError."""

    cache: TokenCache

    @property
    def pages(self) -> int:
        """The number of pages."""
        return self.cache.source.pools[Pool.ASSIGN]

    def fits(self, length: int, windows: int) -> bool:
        """Whether so many windows that predict `length` tokens each are enough for all of it."""
        lengths = (len(self._page(page)) for page in range(self.pages))
        return all(total <= windows * length + 1 for total in accumulate(lengths))

    def windows(self, length: int, most: int | None = None) -> Iterator[Tokens]:
        """Yield windows, [length + 1] or shorter at the end of the text, that predict each token but the first once.

        If these are more than `most`, yield only so many, evenly spaced.
        """
        if most is None or self.fits(length, most):
            yield from self._from(0, 0, length)
            return
        for number in range(most):
            page, share = divmod(number * self.pages, most)
            start = (len(self._page(page)) - 1) * share // most
            yield next(self._from(page, start, length))

    def simple_losses(self) -> tuple[float, float]:
        """Return the losses of a unigram and a bigram model, in nats per token.

        They learn from one half of the text, or of evenly spaced pages, and are measured on the other, both ways.
        """
        count, size = min(self.pages, _COUNTED_PAGES), self.cache.tokenizer.size
        tokens = np.concatenate([self._page(i * self.pages // count) for i in range(count)])
        middle = len(tokens) // 2
        return crossed_losses(Batch(tokens[None, : middle + 1]), Batch(tokens[None, middle:]), size)

    def _page(self, page: int) -> Tokens:
        tokens = self.cache.get(Pool.ASSIGN, page)
        ends_nothing = page == 0 and tokens[:2].tolist() == [self.cache.tokenizer.end_of_text, self.cache.begin]
        return tokens[1:] if ends_nothing else tokens

    def _from(self, first: int, start: int, length: int) -> Iterator[Tokens]:
        """Yield the windows from token `start` of the page `first` on; neighbours share one token."""
        rest = self._page(first)[:0]
        for page in range(first, self.pages):
            rest = np.concatenate([rest, self._page(page)[start if page == first else 0 :]])
            while len(rest) > length:
                yield with_begin(rest[None, : length + 1], self.cache.begin)[0]
                rest = rest[length:]
        if len(rest) > 1:
            yield with_begin(rest[None], self.cache.begin)[0]


@dataclass(frozen=True)
class PackedRows:
    """The conversations of `read_whole` after `packed_pages.pack`. Methods block, and raise CorpusError."""

    cache: TokenCache
    seq_len: int

    def __len__(self) -> int:
        """Return the number of sequences."""
        last = self.cache.source.pools[Pool.ASSIGN] - 1
        return last * len(self._page(0)) + len(self._page(last))

    def windows(self, most: int | None = None) -> Iterator[Batch]:
        """Yield each sequence as a batch; if they are more than `most`, only so many, evenly spaced."""
        rows = len(self)
        count = min(rows, most or rows)
        page_rows = len(self._page(0))
        places = (divmod(number * rows // count, page_rows) for number in range(count))
        for page, wanted in groupby(places, itemgetter(0)):
            batch = self._page(page)
            yield from (batch[row : row + 1] for _, row in wanted)

    def simple_losses(self) -> tuple[float, float]:
        """Do as `Stream.simple_losses`, on the tokens that are learnt."""
        batch = Batch.join(list(self.windows(_COUNTED_PAGES * len(self._page(0)))))
        return crossed_losses(batch[::2], batch[1::2], self.cache.tokenizer.size)

    def _page(self, page: int) -> Batch:
        return Batch.from_rows(self.cache.get(Pool.ASSIGN, page).reshape(-1, self.seq_len + 1))
