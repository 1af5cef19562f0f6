"""Read the windows of an order: from the miner's own text, or from pages that the validator has sent."""

import threading
import time
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from functools import partial

import numpy as np

from fedgpt2.batch import Batch
from fedgpt2.config import DataSource
from fedgpt2.data.assignment import Assignment, gather_windows, verify
from fedgpt2.data.corpus import Corpus, batch_of
from fedgpt2.data.manifest import Manifest
from fedgpt2.data.page_source import PageSource, Pool
from fedgpt2.data.sources import corpus_for
from fedgpt2.data.tokens import Tokens
from fedgpt2.errors import CorpusError, Reason, Refused
from fedgpt2.miner.retention import Kept, surplus
from fedgpt2.model.tokenizer.base import Tokenizer
from fedgpt2.model.tokenizer.custom import CustomTokenizer
from fedgpt2.protocol.deal import Range
from fedgpt2.protocol.messages import Order
from fedgpt2.types import Digest

__all__ = ["MinerCorpus", "default_source"]


Opener = Callable[[Manifest, Tokenizer | None], Corpus]  # opens the miner's own text; None: with GPT-2's tokeniser

Received = Mapping[int | Range, memoryview]  # the bytes that the validator has sent for `Assignment.pieces`

_MOST_TOKENS = 1 << 28  # of an order; a few bytes can name any number of sequences
_MOST_PREFETCHED = 2  # shuffle buffers for each order
_SHARE = "start the validator with --data.share"
_OTHER_TEXTS = 7  # most that stay open beside that of the latest order
_DIFFERENCE = 300  # characters, so that the advice after them still fits into a message


@dataclass(frozen=True)
class _Text:
    """A run's manifest, and the miner's own copy of its text; None if the validator sends the pages."""

    manifest: Manifest
    own: Corpus | None


def default_source(config: DataSource, say: Callable[[str], None]) -> Opener:
    """Return a function that opens the default source, but only for a run that trains on it."""

    def open_for(manifest: Manifest, tokenizer: Tokenizer | None) -> Corpus:
        if manifest.source != config.source:
            raise Refused(Reason.WRONG_MANIFEST, f"source: {manifest.source} in the manifest, none named here")
        corpus = corpus_for(config, manifest, tokenizer)
        say(corpus.source.attribution)
        return corpus

    return open_for


class MinerCorpus:
    """The texts of the recent runs, divided into windows as their manifests (descriptions of the texts) say."""

    def __init__(self, source: PageSource | Opener, unused: Callable[[str], None] = lambda _why: None) -> None:
        """`source`: the miner's own text, or a function that opens it for a manifest (CorpusError, Refused).

        `unused` is told the reason if a run's data comes from its validator instead.
        """
        self._unused = unused
        self._open_own = source if callable(source) else partial(Corpus, source)
        self._texts: dict[str, tuple[_Text, Kept]] = {}  # by the digest of the manifest
        self._lock = threading.Lock()

    def check(
        self, order: Order, manifest: bytes, *, tokenizer: memoryview | None = None, offered: bool = False
    ) -> bool:
        """Return whether the miner has its own copy of the text.

        `manifest` and `tokenizer`: the documents that the order names.
        `offered`: whether the miner can get the order's pages from the validator. If it needs them and cannot, this
        raises Refused: wrong_manifest, or data_unavailable if its own text cannot be read.
        """
        return self._opened(order, manifest, tokenizer, offered=offered).own is not None

    def windows(
        self,
        order: Order,
        manifest: bytes,
        stop: threading.Event,
        received: Received | None = None,
        *,
        tokenizer: memoryview | None = None,
    ) -> Batch:
        """Check an order's assignment and read its windows.

        After `stop` is set it raises Refused(cancelled), at the latest before the next page. Also raises Refused:
        wrong_manifest, wrong_assignment, or data_unavailable if the text cannot be read.
        """
        text = self._opened(order, manifest, tokenizer, offered=received is not None)
        model = order.model
        if text.manifest.seq_len > model.block_size:
            detail = f"sequences of {text.manifest.seq_len} tokens for a model with a context of {model.block_size}"
            raise Refused(Reason.WRONG_ASSIGNMENT, detail)
        read = _by_ranges if text.manifest.shuffled else _by_slot
        try:
            batch = read(order, text, received or {}, stop)
        except CorpusError as error:
            raise Refused(Reason.DATA_UNAVAILABLE, str(error)) from error
        if (largest := int(batch.tokens.max())) >= model.vocab_size:
            raise Refused(Reason.WRONG_ASSIGNMENT, f"token {largest} for a vocabulary of {model.vocab_size}")
        return batch

    def close(self) -> None:
        """Stop prefetching. Call it before the program ends."""
        with self._lock:
            self._drop(list(self._texts))

    def _opened(self, order: Order, manifest: bytes, tokenizer: memoryview | None, *, offered: bool) -> _Text:
        with self._lock:
            name, now = order.assignment.manifest, time.monotonic()
            text = self._texts[name][0] if name in self._texts else None
            if text is None or not (text.own or offered):
                text = self._open(_parse(manifest), tokenizer, offered=offered)  # if it is refused, the others stay
            others = {digest: kept for digest, (_, kept) in self._texts.items() if digest != name}
            self._drop(surplus(others, order.sender, now, _OTHER_TEXTS))
            self._texts[name] = text, Kept(order.sender, 1, now)
            return text

    def _open(self, manifest: Manifest, file: memoryview | None, *, offered: bool) -> _Text:
        ref = manifest.own_tokenizer
        if (ref is None) != (file is None):
            raise Refused(Reason.WRONG_MANIFEST, "order and manifest do not name the same tokeniser")
        if manifest.must_be_sent and not offered:
            raise Refused(Reason.DATA_UNAVAILABLE, f"only the validator applies the model's chat template; {_SHARE}")
        if manifest.must_be_sent:
            self._unused("only the validator applies the model's chat template")
            return _Text(manifest, None)
        try:
            tokenizer = CustomTokenizer.named(ref, bytes(file)) if ref and file else None
            return _Text(manifest, self._open_own(manifest, tokenizer))
        except (CorpusError, Refused) as error:
            if offered:
                self._unused("it is no copy of the run's data set")
                return _Text(manifest, None)
            raise _with_advice(error) from error

    def _drop(self, digests: Iterable[str]) -> None:
        for digest in digests:
            if (own := self._texts.pop(digest)[0].own) is not None:
                own.close()


def _parse(manifest: bytes) -> Manifest:
    try:
        return Manifest.from_bytes(manifest)
    except CorpusError as error:
        raise Refused(Reason.WRONG_MANIFEST, str(error)) from error


def _tokens(page: memoryview, manifest: Manifest) -> Tokens:
    if page.nbytes % manifest.dtype.itemsize:
        raise Refused(Reason.WRONG_ASSIGNMENT, "ext.pages needs one blob of whole tokens per page")
    return np.frombuffer(page, manifest.dtype)


def _with_advice(error: CorpusError | Refused) -> Refused:
    """Return the failure of an order whose text the miner lacks; it names both ways to get the text."""
    if isinstance(error, CorpusError):
        return Refused(Reason.DATA_UNAVAILABLE, f"{str(error)[: _DIFFERENCE + 100]}; or {_SHARE}")
    copy = "copy the validator's data set to the miner and name it with --data.source"
    return Refused(error.reason, f"{error.detail[:_DIFFERENCE]}; {copy}, or {_SHARE}")


def _by_ranges(order: Order, text: _Text, received: Received, stop: threading.Event) -> Batch:
    """Read the sequences of an order in data scheme 4."""
    manifest = text.manifest
    ranges = order.assignment.sequences
    if not ranges or order.n_windows * manifest.seq_len > _MOST_TOKENS:
        raise Refused(Reason.WRONG_ASSIGNMENT, f"data scheme 4 needs sequences, with at most {_MOST_TOKENS} tokens")
    if text.own is not None:
        batch = text.own.sequences(ranges, stop)
        text.own.prefetch_buffers(order.prefetch[:_MOST_PREFETCHED])
        return batch

    length = manifest.seq_len + 1
    parts = []
    for each in ranges:
        if each not in received:
            raise Refused(Reason.DATA_UNAVAILABLE, f"the order does not offer the sequences {list(each)}")
        parts.append(_tokens(received[each], manifest))
        if len(parts[-1]) != (each.stop - each.start) * length:
            raise Refused(Reason.WRONG_ASSIGNMENT, f"ext.pages needs {length} tokens for each sequence")
    return batch_of(manifest, np.concatenate(parts).reshape(-1, length))


def _by_slot(order: Order, text: _Text, received: Received, stop: threading.Event) -> Batch:
    """Read the windows of an order in data schemes 1 to 3, which must be those of its slot and round."""
    manifest = text.manifest
    stated = order.assignment

    def page(number: int) -> Tokens:
        if stop.is_set():
            raise Refused(Reason.CANCELLED, "the order was cancelled")
        if text.own is not None:
            return text.own.tokens(Pool.ASSIGN, number, stop)
        if number not in received:
            raise Refused(Reason.DATA_UNAVAILABLE, f"the order does not offer shard {number}")
        return _tokens(received[number], manifest)

    assignment = Assignment(Digest(stated.manifest), stated.slot, stated.pages, stated.windows)
    verify(manifest, assignment, order.round, page)
    windows = gather_windows(page, assignment, manifest.seq_len, tail=manifest.keeps_tail)
    if text.own is not None:
        text.own.prefetch_next(order.round, [stated.slot], order.n_windows)
    return Batch(windows)
