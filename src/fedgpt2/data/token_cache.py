"""Tokenise pages (groups of documents), cache their tokens, and cut them into windows (training sequences)."""

import json
from collections import OrderedDict
from collections.abc import Sequence, Sized
from dataclasses import astuple, dataclass, field
from functools import cached_property
from threading import Event, Lock

import blake3
import numpy as np

from fedgpt2.batch import MARKED
from fedgpt2.data.disk_cache import Store
from fedgpt2.data.page_source import CONVERSATIONS, DOCUMENTS, PageSource, Pool, has_row_groups, usual_page_tokens
from fedgpt2.data.preparation.prepared_file import PreparedSource
from fedgpt2.data.reading_rules import reading_of
from fedgpt2.model.tokenizer.gpt2 import GPT2_TOKENIZER
from fedgpt2.model.tokenizer.interface import Tokenizer, Tokens
from fedgpt2.model.tokenizer.ref import TokenizerRef

TOKENS_VERSION = 1  # of the rules by which a page becomes tokens; it is part of the keys in the cache
_MEASURED_PAGES = 16  # whose tokens are counted to estimate those of a page


def encode(text: str) -> Tokens:
    """Return GPT-2's tokens of a text, [t]; `<|endoftext|>` in it is treated as ordinary text."""
    return GPT2_TOKENIZER.encode(text)


def pack(documents: Sequence[str], tokenizer: Tokenizer = GPT2_TOKENIZER) -> Tokens:
    """Return the tokens of a page's documents, [t], with an end-of-text token before each document."""
    start = np.array([tokenizer.end_of_text], dtype=tokenizer.dtype)
    parts = (part for tokens in tokenizer.encode_each(documents) for part in (start, tokens))
    return np.concatenate([start[:0], *parts])


def _pack_with_begin(before: str, documents: Sequence[str], tokenizer: Tokenizer, begin: int) -> Tokens:
    """Return the tokens of a page whose first text continues `before`, with end-of-text and BOS between documents.

    Neither is doubled: they may be one token, and text that was formatted for a model may have them already.
    """
    end = tokenizer.end_of_text
    name = tokenizer.decode([end]).decode(errors="replace")
    first, *others = tokenizer.encode_each(documents)
    parts = [first]
    for previous, tokens in zip([before + documents[0], *documents[1:]], others, strict=False):
        has_ended = previous.rstrip(" \t\n").endswith(name)
        has_begun = tokens[:1].tolist() == [begin]
        if begin == end:
            between = [] if has_ended or has_begun else [end]
        else:
            between = ([] if has_ended else [end]) + ([] if has_begun else [begin])
        parts += [np.array(between, tokenizer.dtype), tokens]
    return np.concatenate(parts)


def with_begin(windows: Tokens, begin: int | None) -> Tokens:
    """Return windows, [n, l], whose first token is `begin`, unless their second is.

    Some models, such as Gemma, fail without their BOS token at position 0. The token that it replaces is no target.
    """
    if begin is None:
        return windows
    begun = windows.copy()
    begun[begun[:, 1] != begin, 0] = begin
    return begun


def window_count(tokens: Sized, seq_len: int, *, tail: bool = False) -> int:
    """Return the number of windows of seq_len + 1 tokens in a page; neighbouring windows share one token.

    `tail`: whether tokens left over after at least one window make one more, which ends with the page.
    """
    whole, left = divmod(max(len(tokens) - 1, 0), seq_len)
    return whole + bool(tail and whole and left)


def page_windows(tokens: Tokens, seq_len: int, *, tail: bool = False) -> Tokens:
    """Return the windows of a page, [n, seq_len + 1]; without `tail` (see `window_count`), a read-only view."""
    if window_count(tokens, seq_len) == 0:
        return np.empty((0, seq_len + 1), dtype=tokens.dtype)
    every = np.lib.stride_tricks.sliding_window_view(tokens, seq_len + 1)
    whole = every[::seq_len]
    return np.concatenate([whole, every[-1:]]) if window_count(tokens, seq_len, tail=tail) > len(whole) else whole


@dataclass
class TokenCache:
    """Caches tokenised pages: recent ones in memory, up to `capacity` bytes; all on disk if there is a `Store`.

    With a store, only one thread of one process fetches a page; others that need it wait for the result (`Store.lock`).
    """

    source: PageSource
    capacity: int = 64 << 20
    tokenizer: Tokenizer = GPT2_TOKENIZER
    spare_store: Store | None = None  # for a source that has none
    begin: int | None = None  # see `Manifest.begin`
    fetched: int = 0  # number of tokens read from the source, because they were not cached
    _lengths: dict[tuple[Pool, int], int] = field(default_factory=dict, repr=False)
    _pages: OrderedDict[tuple[Pool, int], Tokens] = field(default_factory=OrderedDict, repr=False)
    _bytes: int = 0
    _lock: Lock = field(default_factory=Lock, repr=False)

    @property
    def store(self) -> Store | None:
        """The cache on disk, if there is one."""
        return self.source.store or self.spare_store

    def get(self, pool: Pool, page: int, stop: Event | None = None) -> Tokens:
        """Return the tokens of a page, read-only [t].

        Raises CorpusError if the page cannot be read, Refused(cancelled) if `stop` is set while this call waits for
        another thread or process that fetches the page.
        """
        with self._lock:
            if (pool, page) in self._pages:
                self._pages.move_to_end((pool, page))
                return self._pages[pool, page]
        store = self.store
        if isinstance(self.source, PreparedSource) and self.source.name == CONVERSATIONS:  # on disk as tokens already
            tokens: Tokens = np.frombuffer(self.source.read(pool, page), MARKED)
        else:
            tokens = self._fetch(pool, page) if store is None else self._stored(store, pool, page, stop)
        tokens.flags.writeable = False
        self.keep((pool, page), tokens)
        return tokens

    def length(self, pool: Pool, page: int, stop: Event | None = None) -> int:
        """Return the number of tokens of a page, from memory if the page was read before. Raises as `get` does."""
        known = self._lengths.get((pool, page))
        return len(self.get(pool, page, stop)) if known is None else known

    def in_memory(self) -> dict[tuple[Pool, int], Tokens]:
        """Return the tokens of the pages that are in memory, by pool and page; the most recently used come last."""
        with self._lock:
            return dict(self._pages)

    @cached_property
    def usual_tokens(self) -> int:
        """Estimate the tokens of a page for training. Raises CorpusError.

        The source knows them for GPT-2's tokeniser. Another one may need half as many, or five times as many.
        """
        if not isinstance(self.tokenizer.name, TokenizerRef):
            return usual_page_tokens(self.source)
        pages = self.source.pools[Pool.ASSIGN]
        read = 1 if has_row_groups(self.source.name) else min(pages, _MEASURED_PAGES)
        return max(1, sum(self.length(Pool.ASSIGN, i * pages // read) for i in range(read)) // read)

    @cached_property
    def kind(self) -> str:
        """Folder of this source's pages in the store."""
        begin = "" if self.begin is None else f"-begin-{self.begin}"
        return f"pages/{identity(self.source, self.tokenizer)[:32]}{begin}"

    def _fetch(self, pool: Pool, page: int) -> Tokens:
        continued = self.source.name == DOCUMENTS  # its first text is no new document
        documents = self.source.documents(pool, page)
        if self.begin is None:
            tokens = pack(documents, self.tokenizer)[continued:]
        elif continued:
            tokens = _pack_with_begin(self._text_before(pool, page), documents, self.tokenizer, self.begin)
        else:
            tokens = _pack_with_begin("", ["", *documents], self.tokenizer, self.begin)
        with self._lock:
            self.fetched += len(tokens)
        return tokens

    def _text_before(self, pool: Pool, page: int) -> str:
        return self.source.documents(pool, page - 1)[-1] if page else ""

    def _stored(self, store: Store, pool: Pool, page: int, stop: Event | None) -> Tokens:
        dtype = self.tokenizer.dtype
        name = f"{pool.value}-{page:08d}.u{8 * dtype.itemsize}"
        raw = store.get(self.kind, name)
        if raw is None:
            with store.lock("pages", f"{self.kind}/{name}", stop):
                raw = store.get(self.kind, name)  # another process may have stored it meanwhile
                if raw is None:
                    raw = self._fetch(pool, page).tobytes()
                    store.put(self.kind, name, raw)
        return np.frombuffer(raw, dtype).copy()

    def keep(self, key: tuple[Pool, int], tokens: Tokens) -> None:
        """Keep the `tokens` of the pool and page `key` in memory, and drop the oldest pages beyond the capacity."""
        with self._lock:
            previous = self._pages.pop(key, None)
            self._bytes += tokens.nbytes - (0 if previous is None else previous.nbytes)
            self._pages[key] = tokens
            self._lengths[key] = len(tokens)
            while self._bytes > self.capacity and len(self._pages) > 1:
                self._bytes -= self._pages.popitem(last=False)[1].nbytes


def identity(source: PageSource, tokenizer: Tokenizer = GPT2_TOKENIZER) -> str:
    """Compute the BLAKE3 hash of everything that determines the tokens of a source's pages."""
    pools = {pool.value: pages for pool, pages in source.pools.items()}
    facts = [
        source.name,
        source.files(),
        source.page_documents,
        pools,
        astuple(tokenizer.name) if isinstance(tokenizer.name, TokenizerRef) else tokenizer.name,
        TOKENS_VERSION,
        *map(astuple, tokenizer.added),
        *["template"] * bool(reading_of(source).template),
        *["all row groups"] * reading_of(source).all_row_groups,
    ]
    return blake3.blake3(json.dumps(facts, sort_keys=True).encode()).hexdigest()
