"""Read the sequences of an order from a site's own data, and count that data. Blocking; thread-safe."""

import dataclasses
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

import blake3
import msgspec
import numpy as np
import torch
from msgspec.structs import replace

from fedgpt2.batch import Batch
from fedgpt2.config import DataSource, MinerConfig
from fedgpt2.data.dataset import DataSet, Received
from fedgpt2.data.manifest import Manifest
from fedgpt2.data.own import needed_lengths, note_rows, open_own, read_epoch, report_on, size_of
from fedgpt2.data.packed import SequenceLengths
from fedgpt2.data.rows import Row, read_rows
from fedgpt2.errors import CorpusError, Reason, Refused, UsageError
from fedgpt2.miner.corpus import within_vocabulary
from fedgpt2.miner.site.account import Account, account_file
from fedgpt2.miner.site.consent import Consent
from fedgpt2.miner.site.protected import ProtectedRun, conform, members_line, prepared, terms_lines
from fedgpt2.model.lengths import longest_on
from fedgpt2.model.tokenizer.base import Tokenizer
from fedgpt2.model.tokenizer.custom import CustomTokenizer
from fedgpt2.model.tokenizer.gpt2 import GPT2Tokenizer
from fedgpt2.protocol.messages import Order
from fedgpt2.protocol.public_detail import PublicDetail
from fedgpt2.protocol.sites import SiteRequest, Size, Terms, site_request
from fedgpt2.training.privacy.accounting import cost_of
from fedgpt2.training.privacy.clipping import Clipper, keeps_rows_apart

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
    def data(self) -> DataSet:
        data = open_own(self.config, self.manifest, self.tokenizer)
        for line in report_on(data):
            self.say(line)
        return data

    @cached_property
    def size(self) -> Size:
        return size_of(self.data, self.key)

    def close(self) -> None:
        if "data" in vars(self):
            self.data.close()


class SiteFiles:
    """Reads a site's files for its run, in place of `RecentData`. It raises Refused, whose text stays at home."""

    def __init__(self, config: MinerConfig, consent: Consent, folder: Path, say: Callable[[str], None]) -> None:
        """`config`: names the site's data and its budget. `folder`: the miner's. `say` prints a line at home."""
        self._settings = config
        self._config = config.own_data or config.data
        self._consent = consent
        self._folder = folder
        self._say = say
        self._terms: Terms | None = None  # that were last shown
        self._followed: Terms | None = None  # that unprotected rows are known to follow
        self._account: Account | None = None
        self._protected: tuple[str, ProtectedRun] | None = None  # with the digest of its terms
        self._reading: _Reading | None = None
        self._lock = threading.Lock()

    @property
    def has_questions(self) -> bool:
        """Whether the run has had conversations read."""
        if self._protected:
            return bool(self._protected[1].examples.conversations)
        return bool(self._counted and self._counted.conversations)

    @property
    def holds_out(self) -> bool:
        """Whether the run has had rows held out."""
        if self._protected:
            return bool(self._protected[1].examples.held_out)
        return bool(self._counted and self._counted.held_out)

    @property
    def _counted(self) -> Size | None:
        reading = self._reading
        return reading.size if reading and "size" in vars(reading) else None

    def check(
        self, order: Order, manifest: bytes, *, tokenizer: memoryview | None = None, offered: bool = False
    ) -> bool:
        """Take the `manifest` and `tokenizer` of an order, and show its terms; return True: the site has the data."""
        del offered
        with self._using():
            key = self._consent.bind(order)
            run = _parse(manifest, order)
            if self._reading is None or self._reading.manifest != run:
                reading = _Reading(self._config, run, _tokenizer(run, tokenizer), key, self._say)
                if self._reading:
                    self._reading.close()
                elif not run.is_protected:
                    note_rows(self._config, order.run_id)
                self._reading = reading
            self._take_terms(order, self._reading.manifest)
        return True

    def protected(self, order: Order, device: torch.device) -> ProtectedRun:
        """Return the site's part in the protected run of `order`, which computes on `device`. Call `check` first."""
        with self._using():
            reading = self._checked()
            terms = replace(_terms_of(order), members=(), title="")
            digest = blake3.blake3(msgspec.json.encode([order.model, reading.manifest.digest(), terms])).hexdigest()
            if self._protected and self._protected[0] == digest:
                return self._protected[1]
            self._account = self._account or Account(account_file(), cost_of(self._settings.privacy.limit))
            record = self._account.record(self._folder, order.run_id + order.sender + order.receiver, digest)
            examples = prepared(
                self._rows,
                terms,
                reading.manifest,
                reading.tokenizer,
                seq_len=min(reading.manifest.seq_len, longest_on(order.model, str(device))),
                vocab_size=order.model.vocab_size,
                say=self._say,
            )
            clipper = Clipper.on(device, self._settings.gradient.precision)
            self._protected = digest, ProtectedRun(terms, examples, record, clipper, self._say)
            return self._protected[1]

    def read_rows(self) -> None:
        """Read the rows now, so that the faults of the files show before any run. Raises CorpusError or UsageError."""
        _ = self._rows

    @cached_property
    def _rows(self) -> list[Row]:
        return read_rows(self._config)

    def _take_terms(self, order: Order, run: Manifest) -> None:
        """Show terms that are new. Raises Refused if they do not fit the manifest, or the unprotected rows."""
        terms = _terms_of(order)
        if run.is_protected != (terms.epsilon is not None) or (run.is_protected and not order.model.lora):
            raise Refused(Reason.BAD_MESSAGE, "the run's terms do not fit its manifest or its model")
        if run.is_protected and not keeps_rows_apart(order.model):
            raise Refused(Reason.BAD_MESSAGE, "a site cannot protect its rows in a model of this type")
        if self._terms and replace(self._terms, members=terms.members) == terms:
            if dict(self._terms.members).keys() != dict(terms.members).keys():
                self._say(members_line(terms))
        else:
            for line in terms_lines(order, run, terms):
                self._say(line)
        self._terms = terms
        if not run.is_protected and (terms.system or terms.answers) and terms != self._followed:
            if differences := conform([row.content for row in self._rows], terms).differences():
                detail = f"{next(iter(differences))}; mend them, and start this command again"
                raise Refused(Reason.WRONG_MANIFEST, detail, public=PublicDetail.BREAKS_TERMS)
            self._followed = terms

    def windows(
        self,
        order: Order,
        manifest: bytes,
        stop: threading.Event,
        received: Received | None = None,
        *,
        tokenizer: memoryview | None = None,
    ) -> Batch:
        """Return the sequences on which `order` asks for a gradient or for losses; none if it is protected."""
        del received
        self.check(order, manifest, tokenizer=tokenizer)
        request = site_request(order)
        if request is None or request.ask not in ("losses", "gradient") or _terms_of(order).epsilon is not None:
            return _NO_SEQUENCES
        with self._using():
            return within_vocabulary(_asked_for(self._checked(), order, request, stop), order)

    def needed_lengths(self, context: int) -> SequenceLengths:
        """Return the sequence lengths that the rows need, up to the model's `context`. Call `check` first."""
        with self._using():
            reading = self._checked()
            return needed_lengths(self._config, reading.manifest, reading.tokenizer, context)

    def size(self) -> Size:
        """Count the data at the run's sequence length. Call `check` first."""
        with self._using():
            return self._checked().size

    def close(self) -> None:
        """Stop all reading in the background, and close the account."""
        if self._reading:
            self._reading.close()
        if self._account:
            self._account.close()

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
        return reading.data.validation(request.sequences)
    ranges = order.assignment.sequences
    if not ranges or any(each.stop > size.sequences for each in ranges):
        raise Refused(Reason.WRONG_ASSIGNMENT, f"the order must name some of the {size.sequences} sequences")
    return Batch.join([read_epoch(reading.data, each, stop) for each in ranges])


def _terms_of(order: Order) -> Terms:
    request = site_request(order)
    if request is None or request.terms is None:
        raise Refused(Reason.BAD_MESSAGE, "the order does not state the run's terms")
    return request.terms


def _parse(manifest: bytes, order: Order) -> Manifest:
    try:
        run = Manifest.from_bytes(manifest)
    except CorpusError as error:
        raise Refused(Reason.BAD_MESSAGE, str(error)) from error
    if (request := site_request(order)) and run.has_sites and not run.is_protected:
        seq_len = min(request.seq_len, order.model.block_size) or run.seq_len
        longest = min(request.longest, order.model.block_size)
        run = dataclasses.replace(run, seq_len=seq_len, longest=longest if longest > seq_len else 0)
    if not run.has_sites or run.widest > order.model.block_size:
        raise Refused(Reason.BAD_MESSAGE, "the manifest is not one for sites and this model")
    return run


def _tokenizer(run: Manifest, file: memoryview | None) -> Tokenizer:
    ref = run.own_tokenizer
    if (ref is None) != (file is None):
        raise Refused(Reason.BAD_MESSAGE, "order and manifest do not name the same tokeniser")
    return CustomTokenizer.named(ref, bytes(file)) if ref and file else GPT2Tokenizer(run.added_tokens)
