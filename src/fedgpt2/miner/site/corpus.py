"""Read the sequences of an order from a site's own data, and count that data. Blocking; thread-safe."""

import dataclasses
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

import numpy as np
import torch

from fedgpt2.batch import Batch
from fedgpt2.config import DataSource, MinerConfig
from fedgpt2.config.data import NO_PERSON
from fedgpt2.data.dataset import DataSet, Received
from fedgpt2.data.manifest import Manifest
from fedgpt2.data.packing.best_fit import SequenceLengths
from fedgpt2.data.sites.own_data import needed_lengths, note_rows, open_own, read_epoch, report_on, size_of
from fedgpt2.data.sites.protected_rows import Units, read_units
from fedgpt2.data.sites.terms import RunTerms, conform, counted
from fedgpt2.errors import CorpusError, Reason, Refused, SetupError, UsageError
from fedgpt2.miner.corpus import within_vocabulary
from fedgpt2.miner.site.consent import Consent, check_terms
from fedgpt2.miner.site.privacy_account import Account, account_file, statement
from fedgpt2.miner.site.protected import ProtectedRun
from fedgpt2.miner.site.terms_review import Review, members_line, terms_lines
from fedgpt2.model.chat.messages import Chat
from fedgpt2.model.max_seq_len import longest_on
from fedgpt2.model.tokenizer.custom import CustomTokenizer
from fedgpt2.model.tokenizer.gpt2 import GPT2Tokenizer
from fedgpt2.model.tokenizer.interface import Tokenizer
from fedgpt2.protocol.messages import Order
from fedgpt2.protocol.public_detail import PublicDetail
from fedgpt2.protocol.sites import SiteRequest, Size, Terms, site_request
from fedgpt2.reporting.observe.formatting import many
from fedgpt2.training.privacy.accounting import cost_of
from fedgpt2.training.privacy.clipping import Clipper
from fedgpt2.training.privacy.decoys import pause_after_tokenising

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
        self._terms: RunTerms | None = None  # that were last taken
        self._account: Account | None = None
        self._protected: ProtectedRun | None = None
        self._reading: _Reading | None = None
        self._lock = threading.Lock()

    @property
    def has_questions(self) -> bool:
        """Whether the run has had conversations read."""
        if self._protected:
            return self._protected.has_questions
        return bool(self._counted and self._counted.conversations)

    @property
    def holds_out(self) -> bool:
        """Whether the run has had rows held out."""
        if self._protected:
            return bool(self._protected.review.usable(held_out=True))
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
            reading = self._reading
            if reading is None or reading.manifest != run:
                reading = _Reading(self._config, run, tokenizer_of(run, tokenizer), key, self._say)
            self._take_terms(RunTerms(order.model, run, _terms_of(order), reading.tokenizer), order.run_id)
            if self._reading is None and not run.is_protected:
                note_rows(self._config, order.run_id)
            elif self._reading and self._reading is not reading:
                self._reading.close()
            self._reading = reading
        return True

    def protected(self, order: Order, device: torch.device) -> ProtectedRun:
        """Return the site's part in the protected run of `order`, which computes on `device`. Call `check` first.

        Also raises SetupError if the run has begun with other rows.
        """
        with self._using():
            if self._protected is None:
                self._protected = self._joined(order, self._checked_terms(), device)
            return self._protected

    def _joined(self, order: Order, run: RunTerms, device: torch.device) -> ProtectedRun:
        privacy = self._settings.privacy
        self._account = self._account or Account(account_file(), cost_of(privacy.limit), self.units.all)
        record = self._account.record(self._folder, order.run_id + order.sender + order.receiver, run.digest)
        units = record.as_begun(self.units)
        gone, members = record.missing(units.training)
        if 2 * gone > members:
            raise SetupError(
                f"{self._config.source}: {gone:,} of the {many(members, units.noun)} with which this site began the "
                "run are gone or read otherwise, so it has paid nothing more; restore the files and the flags "
                "--data.column and --data.person, or begin a new run"
            )
        seq_len = min(run.manifest.seq_len, longest_on(order.model, str(device)))
        review = Review.of(units, run, seq_len)
        time.sleep(pause_after_tokenising(row.bulk for rows in review.rows.values() for row in rows))
        budget = statement(units, privacy, in_run=record.is_under_way())
        for subject, line in [*review.lines(), ("budget", budget)]:
            self._say(f"{subject}: {line}")
        clipper = Clipper.on(device, self._settings.gradient.precision)
        return ProtectedRun(run.terms, review, seq_len, record, clipper, self._say)

    @cached_property
    def units(self) -> Units:
        """The rows as a protected run reads them. Raises CorpusError or UsageError."""
        return read_units(self._config)

    def _take_terms(self, run: RunTerms, run_id: str) -> None:
        """Show terms that are new. Raises Refused if the site does not work under them."""
        known = self._terms
        if known is None or known.digest != run.digest:
            if known and (known.manifest.is_protected or run.manifest.is_protected):
                detail = "the host has changed the terms; to see the new ones, start this command again"
                raise Refused(Reason.WRONG_MANIFEST, detail, public=PublicDetail.TERMS_REFUSED)
            for line in terms_lines(run, f"the terms of run {run_id[:8]}:"):
                self._say(line)
            check_terms(run, self._settings)
            if not run.manifest.is_protected:
                self._check_followed(run.terms)
        elif dict(known.terms.members).keys() != dict(run.terms.members).keys():
            self._say(members_line(run.terms))
        self._terms = run

    def _check_followed(self, terms: Terms) -> None:
        """Raise Refused unless unprotected rows have the system message and the answers of the `terms`."""
        if not (terms.system or terms.answers):
            return
        units = read_units(dataclasses.replace(self._config, person=NO_PERSON))
        chats = [row.content for unit in units.all for row in unit.rows if isinstance(row.content, Chat)]
        if found := counted((chat, what) for chat in chats for what in conform(chat, terms)[1]):
            detail = f"{found[min(found)]}; mend them, and start this command again"
            raise Refused(Reason.WRONG_MANIFEST, detail, public=PublicDetail.BREAKS_TERMS)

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
        """Stop all reading in the background, close the account, and say what the rows have spent."""
        if self._reading:
            self._reading.close()
        in_run = self._protected is not None and self._protected.record.is_under_way()
        if self._account:
            self._account.close()
        if "units" in vars(self):
            self._say(statement(self.units, self._settings.privacy, in_run=in_run))

    def _checked(self) -> _Reading:
        if self._reading is None:
            raise Refused(Reason.WRONG_MANIFEST, "no order has named a manifest yet")
        return self._reading

    def _checked_terms(self) -> RunTerms:
        if self._terms is None:
            raise Refused(Reason.WRONG_MANIFEST, "no order has named the terms yet")
        return self._terms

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


def tokenizer_of(run: Manifest, file: memoryview | None) -> Tokenizer:
    """Return the tokeniser that a manifest names, from its `file`. Raises Refused or TokenizerError."""
    ref = run.own_tokenizer
    if (ref is None) != (file is None):
        raise Refused(Reason.BAD_MESSAGE, "order and manifest do not name the same tokeniser")
    return CustomTokenizer.named(ref, bytes(file)) if ref and file else GPT2Tokenizer(run.added_tokens)
