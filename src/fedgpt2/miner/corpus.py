"""Read the windows of an order: from the miner's own text, or from pages that the validator has sent."""

import threading
import time
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from functools import cached_property, partial
from typing import TypeVar

import numpy as np

from fedgpt2.batch import Batch
from fedgpt2.config import DataSource
from fedgpt2.data.corpus import Corpus
from fedgpt2.data.dataset import DataSet, Received, ReceivedData
from fedgpt2.data.manifest import Manifest
from fedgpt2.data.page_source import PageSource
from fedgpt2.data.sampler import read_order
from fedgpt2.data.sources import corpus_for
from fedgpt2.data.store import Store
from fedgpt2.errors import CorpusError, Reason, Refused
from fedgpt2.event_loop import off_loop
from fedgpt2.model.tokenizer.base import Tokenizer
from fedgpt2.model.tokenizer.custom import CustomTokenizer
from fedgpt2.network.link.blobs import Incoming
from fedgpt2.protocol.deal import Range
from fedgpt2.protocol.messages import BlobRef, Order
from fedgpt2.protocol.public_detail import PublicDetail
from fedgpt2.protocol.tensors import blob_digest

Opener = Callable[[Manifest, Tokenizer | None], Corpus]  # opens the miner's own text; None: with GPT-2's tokeniser

_SHARE = "start the validator with --data.share"
_OTHER_TEXTS = 7  # most that stay open beside that of the latest order
_DIFFERENCE = 300  # characters, so that the advice after them still fits into an error's `detail`


def default_source(config: DataSource, say: Callable[[str], None]) -> Opener:
    """Return a function that opens the default source, but only for a run that trains on it."""

    def open_for(manifest: Manifest, tokenizer: Tokenizer | None) -> Corpus:
        if manifest.source != config.source:
            raise Refused(Reason.WRONG_MANIFEST, f"source: {manifest.source} in the manifest, none named here")
        corpus = corpus_for(config, manifest, tokenizer)
        say(corpus.source.attribution)
        return corpus

    return open_for


class RecentData:
    """Keeps the data sets of the recent runs open, and finds the one that an order names."""

    def __init__(self, source: PageSource | Opener, unused: Callable[[str], None] = lambda _why: None) -> None:
        """`source`: the miner's own text, or a function that opens it for a manifest (CorpusError, Refused).

        `unused` is told the reason if a run's data comes from its validator instead.
        """
        self._unused = unused
        self._open_own = source if callable(source) else partial(Corpus, source)
        self._texts: dict[str, tuple[DataSet, Kept]] = {}  # by the digest of the manifest
        self._lock = threading.Lock()

    def check(
        self, order: Order, manifest: bytes, *, tokenizer: memoryview | None = None, offered: bool = False
    ) -> bool:
        """Return whether the miner has its own copy of the text.

        `manifest` and `tokenizer`: the documents that the order names.
        `offered`: whether the miner can get the order's pages from the validator. If it needs them and cannot, this
        raises Refused: wrong_manifest, or data_unavailable if its own text cannot be read.
        """
        return not isinstance(self._opened(order, manifest, tokenizer, offered=offered), ReceivedData)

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
        if text.manifest.widest > model.block_size:
            detail = f"sequences of {text.manifest.widest} tokens for a model with a context of {model.block_size}"
            raise Refused(Reason.WRONG_ASSIGNMENT, detail)
        try:
            data = ReceivedData(text.manifest, received or {}) if isinstance(text, ReceivedData) else text
            return within_vocabulary(read_order(order, data, stop), order)
        except CorpusError as error:
            raise Refused(Reason.DATA_UNAVAILABLE, str(error)) from error

    def close(self) -> None:
        """Stop prefetching. Call it before the program ends."""
        with self._lock:
            self._drop(list(self._texts))

    def _opened(self, order: Order, manifest: bytes, tokenizer: memoryview | None, *, offered: bool) -> DataSet:
        with self._lock:
            name, now = order.assignment.manifest, time.monotonic()
            text = self._texts[name][0] if name in self._texts else None
            if text is None or (isinstance(text, ReceivedData) and not offered):
                text = self._open(_parse(manifest), tokenizer, offered=offered)  # if it is refused, the others stay
            others = {digest: kept for digest, (_, kept) in self._texts.items() if digest != name}
            self._drop(surplus(others, order.sender, now, _OTHER_TEXTS))
            self._texts[name] = text, Kept(order.sender, 1, now)
            return text

    def _open(self, manifest: Manifest, file: memoryview | None, *, offered: bool) -> DataSet:
        ref = manifest.own_tokenizer
        if (ref is None) != (file is None):
            raise Refused(Reason.WRONG_MANIFEST, "order and manifest do not name the same tokeniser")
        if manifest.must_be_sent and not offered:
            raise Refused(Reason.DATA_UNAVAILABLE, PublicDetail.CHAT_TEMPLATE, public=PublicDetail.CHAT_TEMPLATE)
        if manifest.must_be_sent:
            self._unused("only the validator applies the model's chat template")
            return ReceivedData(manifest, {})
        try:
            tokenizer = CustomTokenizer.named(ref, bytes(file)) if ref and file else None
            return self._open_own(manifest, tokenizer)
        except (CorpusError, Refused) as error:
            if offered:
                self._unused("it is no copy of the run's data set")
                return ReceivedData(manifest, {})
            raise _with_advice(error) from error

    def _drop(self, digests: Iterable[str]) -> None:
        for digest in digests:
            self._texts.pop(digest)[0].close()


def within_vocabulary(batch: Batch, order: Order) -> Batch:
    """Return `batch`; raise Refused if it has a token that the order's model lacks."""
    if (largest := int(batch.tokens.max())) >= order.model.vocab_size:
        detail = f"token {largest} for a vocabulary of {order.model.vocab_size}"
        raise Refused(Reason.WRONG_ASSIGNMENT, detail, public=PublicDetail.BEYOND_VOCABULARY)
    return batch


def _parse(manifest: bytes) -> Manifest:
    try:
        return Manifest.from_bytes(manifest)
    except CorpusError as error:
        raise Refused(Reason.WRONG_MANIFEST, str(error), public=PublicDetail.UPDATE) from error


def _with_advice(error: CorpusError | Refused) -> Refused:
    """Return the failure of an order whose text the miner lacks; it names both ways to get the text."""
    if isinstance(error, CorpusError):
        return Refused(Reason.DATA_UNAVAILABLE, f"{str(error)[: _DIFFERENCE + 100]}; or {_SHARE}")
    copy = "copy the validator's data set to the miner and name it with --data.source"
    return Refused(error.reason, f"{error.detail[:_DIFFERENCE]}; {copy}, or {_SHARE}")


# --- Keep the pages of text that validators send with their orders (`--data.share`), so that each is sent only once.
# The pages of the latest order are in memory, all others in the cache on disk. A page serves only the validator that
# has sent it: another one could otherwise name its digest, and learn about the text from the gradient.
# An order with dealt sequences brings exactly these. No later one needs them, so they never reach the disk.

_KIND = "received"
_LEAST_BYTES = 4000  # smaller pages are padded: a file takes a block of the disk, which the cache's limit must count


@dataclass(frozen=True)
class OrderPages:
    """The pages that an order offers: those that the miner holds, and those that it lacked at first."""

    order: Order
    held: dict[BlobRef, memoryview] = field(default_factory=dict)
    incoming: dict[BlobRef, Incoming] = field(default_factory=dict)


class PageCache:
    """The pages that the miner has received. Call its methods only on the event loop's thread."""

    def __init__(self, config: DataSource, most_bytes: int, say: Callable[[str], None]) -> None:
        """`most_bytes`: limit for the pages of an order together; with 0, the miner takes no pages."""
        self.most_bytes = most_bytes
        self._config = config
        self._say = say
        self._said: set[str] = set()
        self._latest: OrderPages | None = None

    async def expect(self, order: Order) -> OrderPages | None:
        """Find the pages of an order that are here, and prepare for the others; None if the miner cannot get them."""
        before, self._latest = self._latest, None
        if before is None or before.order.sender != order.sender:
            before = OrderPages(order)
        refs = set(order.every_page)
        if not refs or not self._fit(refs):
            return None
        held = {ref: data for ref, data in before.held.items() if ref in refs}
        if not order.assignment.sequences:
            held |= await off_loop(self._load, order.sender, refs - held.keys() - before.incoming.keys())
        incoming = {ref: before.incoming.get(ref) or _incoming(ref) for ref in order.every_page if ref not in held}
        self._latest = OrderPages(order, held, incoming)
        return self._latest

    async def receive(self, pages: OrderPages) -> dict[int | Range, memoryview]:
        """Wait for the missing pages, and store each; returns the bytes of each piece of all `Order.parts`."""
        order = pages.order
        kept = "" if order.assignment.sequences else f"; it is kept in {self._config.cache}"
        self._say_once(f"getting training data from validator {order.sender[:12]}{kept}")
        for ref, incoming in pages.incoming.items():
            await incoming.verified.wait()
            data = (await incoming.finish()).data
            if kept:
                await off_loop(self._store, order.sender, ref, data)
            pages.held[ref] = data
        parts = reversed(order.parts)  # for a page that is named twice, the order's own blob counts
        numbered = (each for part in parts for each in zip(part.assignment.pieces, part.pages, strict=False))
        return {number: pages.held[ref] for number, ref in numbered}

    def _fit(self, refs: set[BlobRef]) -> bool:
        size = sum(ref.length for ref in refs)
        if 0 < self.most_bytes < size:
            self._say_once(f"not taking the validator's shards: they exceed --limits.page_bytes {self.most_bytes}")
        return size <= self.most_bytes

    @cached_property
    def _disk(self) -> Store:
        return Store.open(self._config.cache, self._config.cache_gb)

    def _load(self, validator: str, refs: set[BlobRef]) -> dict[BlobRef, memoryview]:
        """Return those of the pages that are on disk and intact; empty pages are always at hand. Blocking."""
        found = {ref: memoryview(self._read(f"{validator}-{ref.digest}"))[: ref.length] for ref in refs}
        return {ref: data for ref, data in found.items() if not ref.length or _is(ref, data)}

    def _read(self, name: str) -> bytes:
        try:
            return self._disk.get(_KIND, name) or b""
        except CorpusError:  # the page is sent again, and `_store` reports the fault
            return b""

    def _store(self, validator: str, ref: BlobRef, data: memoryview) -> None:
        try:
            self._disk.put(_KIND, f"{validator}-{ref.digest}", bytes(data).ljust(_LEAST_BYTES, b"\0"))
        except CorpusError:
            self._say_once(
                f"cannot keep received shards in {self._config.cache}: name another folder with --data.cache"
            )

    def _say_once(self, line: str) -> None:
        if line not in self._said:
            self._said.add(line)
            self._say(line)


def _is(ref: BlobRef, data: memoryview) -> bool:
    return data.nbytes == ref.length and blob_digest(b"", data) == ref.digest


def _incoming(ref: BlobRef) -> Incoming:
    return Incoming(ref, header_limit=0, open_data=lambda _header: memoryview(np.empty(ref.length, np.uint8).data))


# --- Decide which runs a miner keeps in memory while it works for another one.
# A run that is dropped must send its complete weights again, and the miner's unsent steps are lost. Runs
# take turns in a cycle, so dropping the least recently used one would always hit the next. Instead, the same runs stay.

K = TypeVar("K")

_IDLE_SECONDS = 900.0  # a run without an order for so long has probably ended
_OWN_RUNS = 2  # most other runs of the same validator


@dataclass(frozen=True)
class Kept:
    """What a miner keeps of a run."""

    validator: str
    size: int  # in any unit
    used: float  # time of the run's last order, in seconds


def surplus(others: Mapping[K, Kept], validator: str, now: float, budget: float) -> list[K]:
    """Return those of the `others` that must go when `validator` gets a turn; the rest fits into `budget`.

    Small runs and those of other validators stay first, so nobody displaces them with many runs or large models.
    """
    recent = sorted((key for key in others if now - others[key].used < _IDLE_SECONDS), key=lambda key: others[key].used)
    too_many = [key for key in recent if others[key].validator == validator][:-_OWN_RUNS]
    staying = set()
    for key in sorted(recent, key=lambda key: (others[key].size, others[key].validator == validator)):
        if key not in too_many and others[key].size <= budget:
            staying.add(key)
            budget -= others[key].size
    return [key for key in others if key not in staying]
