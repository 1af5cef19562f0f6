"""Read the sequences of an order from a site's own data, and count that data. Blocking; thread-safe."""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cached_property

import blake3
import numpy as np

from fedgpt2.batch import Batch
from fedgpt2.config import DataSource
from fedgpt2.data.manifest import SITES, Manifest
from fedgpt2.data.own import OwnData, needed_length, open_own, report_on
from fedgpt2.data.page_source import CONVERSATIONS
from fedgpt2.data.sampler import Received
from fedgpt2.errors import CorpusError, Reason, Refused, UsageError
from fedgpt2.miner.site.consent import Consent
from fedgpt2.model.tokenizer.base import Tokenizer
from fedgpt2.model.tokenizer.custom import CustomTokenizer
from fedgpt2.model.tokenizer.gpt2 import GPT2Tokenizer
from fedgpt2.protocol.messages import Order
from fedgpt2.protocol.public_detail import PublicDetail
from fedgpt2.protocol.sites import MOST_HELD_OUT, SiteRequest, Size, site_request

__all__ = ["SiteCorpus"]

_NO_SEQUENCES = Batch(np.empty((0, 2), np.int64))


@dataclass
class _Reading:
    """The site's data as one manifest asks for it. Nothing is read until it is needed."""

    config: DataSource
    manifest: Manifest
    tokenizer: Tokenizer
    key: bytes  # of the fingerprint
    say: Callable[[str], None]

    @cached_property
    def data(self) -> OwnData:
        data = open_own(self.config, self.manifest, self.tokenizer)
        for line in report_on(data):
            self.say(line)
        return data

    @cached_property
    def size(self) -> Size:
        data = self.data
        sample = data.sample()
        return Size(
            fingerprint=blake3.blake3(data.content, key=self.key).hexdigest(),
            sequences=data.n_sequences,
            targets=sample.n_targets * data.n_sequences // len(sample),
            answers=sample.n_answers * data.n_sequences // len(sample),
            held_out=data.count_held_out(MOST_HELD_OUT),
            conversations=data.source.name == CONVERSATIONS,
        )

    def close(self) -> None:
        if "data" in vars(self):
            self.data.close()


class SiteCorpus:
    """Takes the place of `MinerCorpus` at a site. Its methods raise Refused, whose text stays on this machine."""

    def __init__(self, config: DataSource, consent: Consent, say: Callable[[str], None]) -> None:
        """`config`: names the site's data. `say` prints the report on it."""
        self._config = config
        self._consent = consent
        self._say = say
        self._reading: _Reading | None = None
        self._lock = threading.Lock()

    @property
    def declared(self) -> Size | None:
        """The size of the data, if an order has had it counted."""
        reading = self._reading
        return reading.size if reading and "size" in vars(reading) else None

    def check(
        self, order: Order, manifest: bytes, *, tokenizer: memoryview | None = None, offered: bool = False
    ) -> bool:
        """Take the `manifest` and `tokenizer` that an order names; return True, because the site has the data."""
        del offered
        with self._using():
            key = self._consent.bind(order)
            if self._reading is None or self._reading.manifest.to_bytes() != manifest:
                run = _parse(manifest, order)
                reading = _Reading(self._config, run, _tokenizer(run, tokenizer), key, self._say)
                self.close()
                self._reading = reading
        return True

    def windows(
        self,
        order: Order,
        manifest: bytes,
        stop: threading.Event,
        received: Received | None = None,
        *,
        tokenizer: memoryview | None = None,
    ) -> Batch:
        """Return the sequences on which `order` asks for a gradient or for losses; none for another question."""
        del received
        self.check(order, manifest, tokenizer=tokenizer)
        request = site_request(order)
        if request is None or request.ask not in ("losses", "gradient"):
            return _NO_SEQUENCES
        with self._using():
            batch = _asked_for(self._checked(), order, request, stop)
        if (largest := int(batch.tokens.max())) >= order.model.vocab_size:
            detail = f"token {largest} for a vocabulary of {order.model.vocab_size}"
            raise Refused(Reason.WRONG_ASSIGNMENT, detail, public=PublicDetail.BEYOND_VOCABULARY)
        return batch

    def needed_length(self, context: int) -> int:
        """Return the sequence length that the rows need, up to the model's `context`. Call `check` first."""
        with self._using():
            reading = self._checked()
            return needed_length(self._config, reading.manifest, reading.tokenizer, context)

    def size(self) -> Size:
        """Count the data at the run's sequence length. Call `check` first."""
        with self._using():
            return self._checked().size

    def close(self) -> None:
        """Stop all reading in the background."""
        if self._reading:
            self._reading.close()

    def _checked(self) -> _Reading:
        if self._reading is None:
            raise Refused(Reason.WRONG_MANIFEST, "no order has named a manifest yet")
        return self._reading

    @contextmanager
    def _using(self) -> Iterator[None]:
        with self._lock:
            try:
                yield
            except (CorpusError, UsageError) as error:
                raise Refused(Reason.DATA_UNAVAILABLE, str(error), public=PublicDetail.OWN_DATA_UNUSABLE) from error


def _asked_for(reading: _Reading, order: Order, request: SiteRequest, stop: threading.Event) -> Batch:
    size = reading.size
    if request.fingerprint != size.fingerprint:
        detail = "your data is not the one that the run knows; restore it, or ask the host to accept the new one"
        raise Refused(Reason.WRONG_MANIFEST, detail, public=PublicDetail.OWN_DATA_CHANGED)
    if request.ask == "losses":
        if not 1 <= request.sequences <= size.held_out:
            raise Refused(Reason.WRONG_ASSIGNMENT, f"{request.sequences} of {size.held_out} held-out sequences")
        return reading.data.held_out(request.sequences)
    ranges = order.assignment.sequences
    if not ranges or any(each.stop > size.sequences for each in ranges):
        raise Refused(Reason.WRONG_ASSIGNMENT, f"the order must name some of the {size.sequences} sequences")
    return Batch.join([reading.data.read(each, stop) for each in ranges])


def _parse(manifest: bytes, order: Order) -> Manifest:
    try:
        run = Manifest.from_bytes(manifest)
    except CorpusError as error:
        raise Refused(Reason.BAD_MESSAGE, str(error)) from error
    if run.scheme != SITES or run.seq_len > order.model.block_size:
        raise Refused(Reason.BAD_MESSAGE, "the manifest is not one for sites and this model")
    return run


def _tokenizer(run: Manifest, file: memoryview | None) -> Tokenizer:
    ref = run.own_tokenizer
    if (ref is None) != (file is None):
        raise Refused(Reason.BAD_MESSAGE, "order and manifest do not name the same tokeniser")
    return CustomTokenizer.named(ref, bytes(file)) if ref and file else GPT2Tokenizer(run.added_tokens)
