"""Read the sequences of an order from a site's own data, and count that data. Blocking; thread-safe."""

import dataclasses
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

import numpy as np

from fedgpt2.batch import Batch
from fedgpt2.config import DataSource, MinerConfig
from fedgpt2.data.dataset import DataSet, Received
from fedgpt2.data.manifest import Manifest
from fedgpt2.data.packing.best_fit import SequenceLengths
from fedgpt2.data.sites.own_data import (
    documents_of,
    needed_lengths,
    note_rows,
    open_own,
    read_epoch,
    report_on,
    size_of,
)
from fedgpt2.data.sites.record_rows import UNIT_TOKENS
from fedgpt2.data.sites.sealed_set import PERSON
from fedgpt2.data.sites.terms import RunTerms, conform
from fedgpt2.errors import CorpusError, Reason, Refused, UsageError
from fedgpt2.miner.corpus import within_vocabulary
from fedgpt2.miner.site.consent import Consent, check_terms, lacking_code
from fedgpt2.miner.site.data_sets import open_account
from fedgpt2.miner.site.protected import ProtectedRun
from fedgpt2.miner.site.sealing import Sealing
from fedgpt2.miner.site.shared_noise import check_members
from fedgpt2.miner.site.terms_review import counted, members_line, terms_lines
from fedgpt2.model.chat.messages import Chat
from fedgpt2.model.max_seq_len import longest_on
from fedgpt2.model.network import Network
from fedgpt2.model.tokenizer.custom import CustomTokenizer
from fedgpt2.model.tokenizer.gpt2 import GPT2Tokenizer
from fedgpt2.model.tokenizer.interface import Tokenizer
from fedgpt2.protocol.messages import Order
from fedgpt2.protocol.public_detail import PublicDetail
from fedgpt2.protocol.sites import SiteRequest, Size, Terms, site_request
from fedgpt2.training.privacy.clipping import Clipper
from fedgpt2.training.privacy.masks import Member
from fedgpt2.training.privacy.pass_sizes import row_precision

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

    def __init__(
        self,
        config: MinerConfig,
        consent: Consent,
        folder: Path,
        say: Callable[[str], None],
        *,
        is_host: bool = False,
        silence: Callable[[], AbstractContextManager[object]] = nullcontext,
    ) -> None:
        """`config`: names the site's data and its budget. `folder`: the miner's. `say` prints a line at home.

        `is_host`: whether its owner has set the terms. `silence`: see `Clock`.
        """
        self._settings = config
        self._config = config.own_data or config.data
        self._consent = consent
        self._folder = folder
        self._say = say
        self._is_host = is_host
        self._has_agreed = is_host or bool(config.terms.code)
        self._silence = silence
        self._terms: RunTerms | None = None  # that were last taken
        self._protected: ProtectedRun | None = None
        self._reading: _Reading | None = None
        self._opened = ExitStack()
        self._lock = threading.Lock()

    @cached_property
    def sealing(self) -> Sealing:
        """The data as a protected run reads it. Raises as `Sealing` does."""
        with ExitStack() as opened:
            account = opened.enter_context(open_account())
            privacy = self._settings.privacy
            sealing = Sealing(account, self._config, privacy, self._folder, self._consent.run_id, is_trial=False)
            opened.callback(sealing.close)
            self._opened.push(opened.pop_all())
        return sealing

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
            return self._protected.holds_out
        return bool(self._counted and self._counted.held_out)

    @property
    def _counted(self) -> Size | None:
        reading = self._reading
        return reading.size if reading and "size" in vars(reading) else None

    def check(
        self, order: Order, manifest: bytes, *, tokenizer: memoryview | None = None, offered: bool = False
    ) -> bool:
        """Take the `manifest` and `tokenizer` of an order, and show its terms; return True: the site has the data.

        Also raises UsageError, which ends the site, if its owner has agreed to no terms.
        """
        del offered
        run = _parse(manifest, order)
        if not self._has_agreed:
            with self._using():
                proposed = RunTerms(order.model, run, _terms_of(order), tokenizer_of(run, tokenizer))
            self._show(proposed, order.run_id)
            raise lacking_code(proposed)
        with self._using():
            key = self._consent.bind(order)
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

    def protected(self, order: Order, model: Network) -> ProtectedRun:
        """Return the site's part in the protected run of `order`. Call `check` first. Also raises RuntimeError."""
        with self._using():
            if self._protected is None:
                run = self._checked_terms()
                name = order.run_id + order.sender + order.receiver
                record, own = self.sealing.record(name, run.digest, run.terms.epsilon or 0.0)
                self._say(f"budget: {self.sealing.statement()}")
                longest = min(run.manifest.seq_len, longest_on(order.model, str(model.device)), UNIT_TOKENS)
                clipper = Clipper(model, row_precision(model.device, self._settings.gradient.precision), longest)
                member = None
                if run.terms.hostile is not None:
                    agreement = run.agreement(order.run_id, order.sender)
                    member = Member(order.receiver, run.terms, agreement, record.mask_secret())
                self._protected = ProtectedRun(run, own, record, clipper, member, self._silence, self._say)
                self._opened.callback(self._protected.close)
            return self._protected

    def _show(self, run: RunTerms, run_id: str) -> None:
        for line in terms_lines(run, f"the terms of run {run_id[:8]}:"):
            self._say(line)

    def _take_terms(self, run: RunTerms, run_id: str) -> None:
        """Show terms that are new. Raises Refused if the site does not work under them."""
        known = self._terms
        if known is None or known.digest != run.digest:
            if known and (known.manifest.is_protected or run.manifest.is_protected):
                detail = "the host has changed the terms; to see the new ones, start this command again"
                raise Refused(Reason.WRONG_MANIFEST, detail, public=PublicDetail.TERMS_REFUSED)
            self._show(run, run_id)
            if not self._is_host:
                check_members(run.terms, self._settings)
            own = self.sealing.present if run.manifest.is_protected else None
            check_terms(
                run, self._settings, has_persons=own.sealed.noun == PERSON if own else run.manifest.is_protected
            )
            if not run.manifest.is_protected:
                self._check_followed(run.terms)
        elif dict(known.terms.members).keys() != dict(run.terms.members).keys():
            self._say(members_line(run.terms))
        self._terms = run

    def _check_followed(self, terms: Terms) -> None:
        """Raise Refused unless unprotected rows have the system message and the answers of the `terms`."""
        if not (terms.system or terms.answers):
            return
        chats = (each for each in documents_of(self._config) if isinstance(each, Chat))
        if found := counted((chat.place, what) for chat in chats for what in conform(chat, terms)[1]):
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
        spent = self.sealing.statement() if "sealing" in vars(self) else ""
        self._opened.close()
        if spent:
            self._say(spent)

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
