"""Compute all that a site sends of its data. Each answer gets a line in its log. Blocking."""

import math
import threading
import time
from contextlib import AbstractContextManager
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from pathlib import Path

from msgspec.structs import replace

from fedgpt2.batch import Batch, BatchLike
from fedgpt2.data.reading_rules import Reading
from fedgpt2.errors import Reason, Refused
from fedgpt2.miner.answer_encoding import AnswerEncoder, ComputeResult, describe
from fedgpt2.miner.site.consent import Consent
from fedgpt2.miner.site.corpus import SiteFiles
from fedgpt2.miner.training_core import HeadStart, TrainingCore
from fedgpt2.model.device.precision import gradient_precision
from fedgpt2.model.flat_state import FlatState
from fedgpt2.model.inference_pass_size import in_large_passes
from fedgpt2.model.loss import part_losses, part_sizes, without_overflow
from fedgpt2.model.max_seq_len import longest_on
from fedgpt2.model.precision_check import measure_precision
from fedgpt2.network.link.blobs import Blob
from fedgpt2.protocol.identity.signing import Signer
from fedgpt2.protocol.messages import MANIFEST_CODEC, Contribution, Message, Order, encode
from fedgpt2.protocol.sites import Done, Lengths, Losses, SiteRequest, site_request
from fedgpt2.reporting.observe.formatting import loss, many
from fedgpt2.system.storage.files import append_line, disk_errors
from fedgpt2.training.gradient.strategy import check_stop
from fedgpt2.types import WorkId
from fedgpt2.units import volume

_LOSS_TOKENS = 4096  # of a forward pass; more on CUDA


@dataclass(frozen=True)
class Site:
    """The parts that a miner has as a site."""

    consent: Consent
    corpus: SiteFiles
    folder: Path  # the miner's
    reading: Reading  # of its files; it never leaves this machine
    signer: Signer

    @property
    def log(self) -> Path:
        """The file with a line for each answer."""
        return self.folder / "sent.log"

    def note(self, order: Order, what: str) -> None:
        """Write the line for an answer, before that can leave. Raises DiskFullError or RunDirectoryError."""
        line = f"round {order.round}: sent {what}"
        now = datetime.now().astimezone().isoformat(timespec="seconds")
        with disk_errors(self.log):
            append_line(self.log, f"{now} run {order.run_id[:8]} {line}\n".encode(), 0o600, durable=False)


@dataclass(frozen=True)
class SiteCore(TrainingCore):
    """The `TrainingCore` of a site, which also answers the questions of `protocol.sites`."""

    site: Site

    def answer(
        self,
        order: Order,
        work_id: WorkId,
        weights: AbstractContextManager[FlatState],
        windows: BatchLike,
        encoder: AnswerEncoder,
        stop: threading.Event,
        head: HeadStart | None = None,
        held: str | None = None,
    ) -> tuple[Contribution, Blob]:
        """See `TrainingCore`."""
        request = site_request(order)
        if request and request.terms and request.terms.epsilon is not None:
            with weights as broadcast:
                return self._protected_answer(order, request, work_id, broadcast, encoder, stop)
        batch = Batch.of(windows)
        if not order.is_question:
            answer, blob = super().answer(order, work_id, weights, batch, encoder, stop, head, held)
            counted = f"{many(len(batch), 'sequence')} with {batch.n_targets:,} targets"
            gradient = f"a gradient of {counted} ({volume(blob.ref.length)})"
            self.site.note(order, f"{gradient}, and their loss, {loss(answer.claimed_loss)}")
            return replace(answer, tokens=batch.n_targets), blob

        began = time.monotonic()
        with weights as broadcast:
            document, what = self._document(order, broadcast, batch, stop)
        blob = Blob.of(MANIFEST_CODEC, b"", memoryview(encode(document)))
        self.site.note(order, what)
        return describe(order, work_id, ComputeResult(0.0, 0, time.monotonic() - began), blob.ref), blob

    def _protected_answer(
        self,
        order: Order,
        request: SiteRequest,
        work_id: WorkId,
        weights: FlatState,
        encoder: AnswerEncoder,
        stop: threading.Event,
    ) -> tuple[Contribution, Blob]:
        if request.ask == "lengths" or (request.ask == "gradient" and not request.schedule):
            raise Refused(Reason.BAD_MESSAGE, f"a protected run has no such request for {request.ask}")
        corpus = self.site.corpus
        model = self.trainer.model_with(order.model, weights)
        check = partial(check_stop, stop)
        nothing = ComputeResult(loss=0.0, tokens=0, seconds=0.0)
        if request.ask == "gradient" and request.schedule:
            run = corpus.protected(order, model)
            run.step(order.round, request.schedule, request.confirmations, model, self.out, check)
            answer, blob = encoder.encode(order, work_id, nothing, self.out)
            noise = "its share of the noise, masked" if run.member else "noise"
            self.site.note(order, f"a sum of clipped gradients with {noise} ({volume(blob.ref.length)})")
            return answer, blob

        document: Message
        if request.ask == "size":
            document = count = corpus.protected(order, model).count(model, check)
            kind = "with" if count.conversations else "without"
            units = many(count.rows, "person" if count.persons else "record")
            self.site.note(order, f"a count with noise: about {units}, {kind} conversations")
        elif request.ask == "confirmation":
            if (member := corpus.protected(order, model).member) is None:
                raise Refused(Reason.BAD_MESSAGE, "a run whose sites do not share their noise has no keys")
            document = member.confirmation(self.site.signer)
            self.site.note(order, "a key for its masks, signed for the run's members and terms")
        else:
            if corpus.sealing.is_complete() and corpus.sealing.present:
                corpus.protected(order, model).finish(model, check)
            document = Done()
            self.site.note(order, "word that the validation loss is measured, but not that loss")
        blob = Blob.of(MANIFEST_CODEC, b"", memoryview(encode(document)))
        return describe(order, work_id, nothing, blob.ref), blob

    def _document(self, order: Order, weights: FlatState, batch: Batch, stop: threading.Event) -> tuple[Message, str]:
        """Return the answer to a question, and what it says in words."""
        request = site_request(order)
        corpus = self.site.corpus
        if request and request.ask == "lengths":
            rows = corpus.needed_lengths(order.model.block_size)
            needed = max(rows)
            longest = longest_on(order.model, str(self.trainer.device))
            words = f"the sequence length that your rows need, {needed:,}, and that your device holds, {longest:,}"
            if rows.longest:
                words += f"; most rows fit into {rows.seq_len:,}"
                return Lengths(needed=needed, longest=longest, usual=rows.seq_len), words
            return Lengths(needed=needed, longest=longest), words
        if request and request.ask == "size":
            size = corpus.size()
            kind = f"{size.answers:,} answers" if size.conversations else "plain text"
            counts = f"{size.sequences:,} sequences with {size.targets:,} targets in {kind}"
            return size, f"the size of your data ({counts}; {size.held_out:,} held out), and a keyed hash of it"
        if request and request.ask == "confirmation":
            raise Refused(Reason.BAD_MESSAGE, "a run without protection has no keys")
        losses = self._losses(order, weights, batch, stop)
        return losses, f"the validation loss on {many(len(batch), 'sequence')}, {loss(losses.mean)}"

    def _losses(self, order: Order, weights: FlatState, batch: Batch, stop: threading.Event) -> Losses:
        device = self.trainer.device
        model = self.trainer.model_with(order.model, weights)
        sizes = part_sizes(batch)
        measure = partial(part_losses, model, batch, sizes, check=partial(check_stop, stop))
        fastest = gradient_precision(device) if device.type == "cuda" else "fp32"
        precision = measure_precision(model, batch, fastest).precision

        def in_passes_of(tokens: int) -> list[float]:
            return without_overflow(partial(measure, micro_batch=max(1, tokens // (batch.seq_len + 1))), precision)

        terms = in_large_passes(in_passes_of, model, batch.seq_len, _LOSS_TOKENS)
        if not all(map(math.isfinite, terms)):
            raise Refused(Reason.NON_FINITE, "the validation loss is not finite")
        return Losses(sums=tuple(max(0.0, term) * batch.n_targets for term in terms), targets=tuple(sizes))
