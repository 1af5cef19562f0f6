"""Read the windows of an order: from the miner's own text, or from pages that the validator has sent."""

import threading
import time
from collections.abc import Callable, Iterable
from functools import partial

from fedgpt2.batch import Batch
from fedgpt2.config import DataSource
from fedgpt2.data.corpus import Corpus
from fedgpt2.data.dataset import DataSet, Received, ReceivedData
from fedgpt2.data.manifest import Manifest
from fedgpt2.data.page_source import PageSource
from fedgpt2.data.sampler import read_order
from fedgpt2.data.sources import corpus_for
from fedgpt2.errors import CorpusError, Reason, Refused
from fedgpt2.miner.eviction import Kept, surplus
from fedgpt2.model.tokenizer.custom import CustomTokenizer
from fedgpt2.model.tokenizer.interface import Tokenizer
from fedgpt2.protocol.messages import Order
from fedgpt2.protocol.public_detail import PublicDetail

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
    copy = "copy the validator's data set to the miner, and give it --data.source and the same --data settings"
    return Refused(error.reason, f"{error.detail[:_DIFFERENCE]}; {copy}, or {_SHARE}")
