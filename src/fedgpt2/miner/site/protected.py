"""A site's part in a protected run: the `Mechanism`, and what the owner is told of it at home. Blocking."""

import math
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager

import msgspec
import torch

from fedgpt2.data.packing.examples import Example
from fedgpt2.data.sites.record_rows import Fitted, RowMaker
from fedgpt2.data.sites.sealed_set import Unit
from fedgpt2.data.sites.terms import RunTerms
from fedgpt2.errors import printable
from fedgpt2.miner.site.sealing import OwnSet
from fedgpt2.miner.site.terms_review import QUOTING, Review
from fedgpt2.model.chat.messages import Chat
from fedgpt2.model.flat_state import FlatState
from fedgpt2.model.network import Network
from fedgpt2.model.output_head import Check
from fedgpt2.protocol.sites import Confirmation, Count, Schedule
from fedgpt2.reporting.observe.formatting import loss, many
from fedgpt2.reporting.observe.observer import OwnLoss
from fedgpt2.training.privacy.account import RunRecord
from fedgpt2.training.privacy.clipping import Clipper
from fedgpt2.training.privacy.clock import Clock, stretch
from fedgpt2.training.privacy.held_out_loss import held_out_loss
from fedgpt2.training.privacy.masks import Member
from fedgpt2.training.privacy.mechanism import Mechanism
from fedgpt2.training.privacy.second_factors import write_second_factors


class ProtectedRun:
    """Implements `mechanism.Home`. Its methods raise as those of `Mechanism` do."""

    def __init__(
        self,
        run: RunTerms,
        own: OwnSet,
        record: RunRecord,
        clipper: Clipper,
        member: Member | None,
        silence: Callable[[], AbstractContextManager[object]],
        say: Callable[[str], None],
    ) -> None:
        """`silence`: see `Clock`. `say`: prints a line at home. Raises ChatTemplateError for an invalid template."""
        self._maker = RowMaker(
            run.manifest, run.tokenizer, run.terms, seq_len=clipper.longest, vocab_size=run.model.vocab_size
        )
        self._mechanism = Mechanism(own.sealed, run.terms, record, clipper, Clock(record, silence), self, member)
        self.member = member
        self._fitted: dict[bytes, list[Fitted]] = {}
        self._review = Review(own, self._fitted)
        self._record = record
        self._clipper = clipper
        self._say = say
        self._told: set[str] = set()  # the causes of faults
        self._misses: int | None = None  # of which the owner knows; None before the first step
        self._has_finished = False
        self.has_questions = False  # whether the run has a use for any conversation
        self.holds_out = False

    def count(self, model: Network, check: Check) -> Count:
        """See `Mechanism`."""
        return self._mechanism.count(model, check)

    def step(
        self,
        step: int,
        schedule: Schedule,
        confirmations: Sequence[Confirmation],
        model: Network,
        out: FlatState,
        check: Check,
    ) -> None:
        """Write the answer of `Mechanism.step` to `out`; a masked one as the codec `masked` takes it."""
        content = bytearray(self._mechanism.step(step, schedule, model, check, confirmations))
        if self.member:
            out.flat.zero_()[: len(content) // 2] = torch.frombuffer(content, dtype=torch.int16)
        else:
            write_second_factors(torch.frombuffer(content, dtype=torch.bfloat16), model.shape, out)
        if self._misses is None:
            if self.member:
                self._say(f"all {len(confirmations)} members have confirmed the same list and terms as you")
            self._say(f"the run has {many(schedule.epochs, 'epoch')} in {many(schedule.steps, 'round')}")
        if (misses := self._record["misses"]) > (self._misses or 0):
            later = f"{stretch(misses):.1f} times as long"
            self._say(f"round {step}: this site has missed {many(misses, 'deadline')}, so its steps take {later}")
        self._misses = misses

    def finish(self, model: Network, check: Check) -> None:
        """Tell the site's owner its last validation loss, once. Call it only after the last step."""
        if not self._has_finished:
            self._mechanism.finish(msgspec.json.decode(self._record["schedule"], type=Schedule), model, check)
            self._has_finished = True

    def close(self) -> None:
        """End the template's process, unless all units are read."""
        self._maker.close()

    def rows_of(self, unit: Unit) -> Sequence[Example]:
        """See `Home`."""
        self._fitted[unit.key] = self._maker.of_unit(unit.records)
        return self._review.rows_of(unit)

    def show_units(self) -> None:
        """See `Home`."""
        self._maker.close()
        used = (each for records in self._fitted.values() for each in records if each.rows)
        self.has_questions = any(isinstance(each.content, Chat) for each in used)
        self.holds_out = bool(self._review.usable(held_out=True))
        for subject, line in self._review.lines():
            if subject not in QUOTING:  # a log may be read by others
                self._say(f"{subject}: {line}")

    def show_loss(self, model: Network, epochs: int | None, check: Check) -> None:
        """See `Home`."""
        rows = [row for unit in self._review.usable(held_out=True) for row in self._review.rows_of(unit)]
        if not rows:
            return
        clipper = self._clipper
        now = clipper.flushing(model, lambda: held_out_loss(model, rows, clipper.precision, check))
        if (first := self._record["first_loss"]) is None and math.isfinite(now):
            self._record.store(first_loss=now)
        if epochs is None:
            before = loss(now if first is None else first)
            line = f"on your held-out rows, the loss was {before} when you joined, and is {loss(now)} now"
        else:
            when = f"after {many(epochs, 'epoch')}" if epochs else "before training"
            line = f"on your held-out rows, the loss is {loss(now)} {when}; it stays at home"
        self._say(OwnLoss(line, now, epochs))

    def show_faults(self, causes: Sequence[str]) -> None:
        """See `Home`."""
        for cause, times in Counter(cause for cause in causes if cause not in self._told).items():
            self._told.add(cause)
            self._say(f"{times:,} of your {self._review.noun}s count as zero: {printable(cause)}")
