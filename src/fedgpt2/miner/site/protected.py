"""A site's part in a protected run. All that leaves it is made here, by `count` and `step`. Blocking.

Whatever the host sends, one unit changes a count by at most its weight, and a step's sum by a vector of at most that
norm, in one step of each epoch. The noise is scaled to that. No error depends on a row, and no row saves time: one that
cannot be used is computed and counts as zero, and only the site's owner is told. docs/privacy.md has the guarantee.
"""

import math
import secrets
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import cached_property

import blake3
import msgspec
import torch
from torch import Tensor

from fedgpt2.data.packing.examples import Example
from fedgpt2.data.sites.protected_rows import Unit
from fedgpt2.errors import Reason, Refused
from fedgpt2.miner.site.privacy_account import RunRecord
from fedgpt2.miner.site.terms_review import Review
from fedgpt2.model.chat.messages import Chat
from fedgpt2.model.flat_state import FlatState
from fedgpt2.model.network import Network
from fedgpt2.model.output_head import Check
from fedgpt2.protocol.sites import Count, Schedule, Terms
from fedgpt2.reporting.observe.formatting import loss, many
from fedgpt2.reporting.observe.observer import OwnLoss
from fedgpt2.training.privacy.accounting import COUNT_SHARE, cost_of, count_noise
from fedgpt2.training.privacy.clipping import ClippedSum, Clipper
from fedgpt2.training.privacy.decoys import decoys
from fedgpt2.training.privacy.hyperparameters import is_next_to_none
from fedgpt2.training.privacy.noise import gaussian, noised, spent_share, standard_deviation
from fedgpt2.training.privacy.row_gradients import second_factors

_NOISE_THREADS = 8  # torch starts further ones for each


@dataclass
class ProtectedRun:
    """Its methods raise Refused, DiskFullError or RunDirectoryError, but never because of what a row contains."""

    terms: Terms
    review: Review
    seq_len: int  # the most tokens of a row
    record: RunRecord
    clipper: Clipper
    say: Callable[[str], None]  # at home
    _paid: tuple[Schedule, int] | None = None  # with the epochs
    _weights: Mapping[bytes, float] = field(default_factory=dict)  # of the units, in the last of these epochs
    _has_told_of_failures: bool = False
    _has_measured_end: bool = False

    @cached_property
    def _epsilon(self) -> float:
        return self.terms.epsilon or math.nan

    @property
    def has_questions(self) -> bool:
        """Whether the run has a use for any conversation."""
        return any(map(_has_chat, [*self.review.usable(), *self.review.usable(held_out=True)]))

    def count(self) -> Count:
        """Return the noised number of units. They pay for it once; a repeat gets the same."""
        files = blake3.blake3(b"".join(unit.key + unit.digest for unit in self.review.units.training)).digest()
        return msgspec.json.decode(self.record.count(files, self._new_count), type=Count)

    def _new_count(self) -> bytes:
        units = self.review.units.all  # the same work, whichever of them the terms leave out
        usable = {unit.key for unit in self.review.usable()}
        weights = self.record.pay_for_count(units, usable, cost_of(self._epsilon), COUNT_SHARE)
        # Each unit is in one of two counts, so both together cost as much as one.
        chats = math.fsum(weights[unit.key] for unit in units if _has_chat(unit))
        plain = math.fsum(weights[unit.key] for unit in units if not _has_chat(unit))
        noise = count_noise(self._epsilon) * gaussian(secrets.token_bytes(32), "count", 2)
        counts = [round(exact + drawn) for exact, drawn in zip((chats, plain), noise.tolist(), strict=True)]
        chats, plain = (0 if is_next_to_none(each, self._epsilon) else each for each in counts)
        count = Count(rows=chats + plain, conversations=bool(chats), persons=self.review.units.are_persons)
        return msgspec.json.encode(count)

    def step(self, step: int, schedule: Schedule, model: Network, out: FlatState, check: Check) -> None:
        """Write the answer for `step`, counted from 1, to `out`: the stored one, or else a new one, once it is stored.

        `model`: has the host's weights. `check`: raises to cancel the work, which then leaves no trace.
        """
        cost = (1 - COUNT_SHARE) * cost_of(self._epsilon)
        deviation = standard_deviation(schedule, cost)
        if not (1 <= step <= schedule.steps and schedule.epochs <= self.terms.epochs and 1e-9 < deviation < 1e9):
            raise Refused(Reason.WRONG_ASSIGNMENT, f"step {step} or its schedule is not within the run's terms")
        self.try_out(model)
        self._pay(schedule, cost, epochs=-(-step // schedule.steps_per_epoch))

        content = self.record.answer(step)
        if content is None:
            place = (step - 1) % schedule.steps_per_epoch
            if not place:
                self._measure(model, check, epochs=step // schedule.steps_per_epoch if step > 1 else 0)
            units = [unit for unit in self.review.units.training if self.place(unit.key, schedule) == place]
            summed = self._sum(model, units, f"place {place}", check)
            self._tell_of_failures(summed.failed, step)
            content = _noised_mean(summed.tensors, self.record.key, step, schedule, deviation)
            self.record.keep_answer(step, content)

        views = [out.views[name] for name in second_factors(model.shape)]
        values = torch.split(
            torch.frombuffer(bytearray(content), dtype=torch.bfloat16), [view.numel() for view in views]
        )
        out.flat.zero_()
        for view, part in zip(views, values, strict=True):
            view.copy_(part.view_as(view))

    def finish(self, model: Network, check: Check) -> None:
        """Tell the site's owner its last validation loss, but only once, and after the last step."""
        if self.record.is_complete() and not self._has_measured_end:
            self.try_out(model)
            self._measure(model, check, epochs=None)
            self._has_measured_end = True

    def try_out(self, model: Network) -> None:
        """Prepare the device for every length that the rows' bytes allow. Raises its error if it fails on any row."""
        longest = max((row.bulk.most_tokens for rows in self.review.rows.values() for row in rows), default=1)
        self.clipper.try_out(model, min(self.seq_len, longest))

    def place(self, key: bytes, schedule: Schedule) -> int:
        """Return the step of each epoch, counted from 0, that has the unit `key`."""
        drawn = blake3.blake3(b"place " + key, key=self.record.key).digest(8)
        return int.from_bytes(drawn, "little") % schedule.steps_per_epoch

    def _sum(self, model: Network, units: Sequence[Unit], label: str, check: Check) -> ClippedSum:
        used, idle = self._examples(model, units, label)
        weights = [self._weights.get(key, 0.0) for key in used] + [0.0] * len(idle)
        return self.clipper.sum(model, [*used.values(), *([each] for each in idle)], weights, check)

    def _measure(self, model: Network, check: Check, *, epochs: int | None) -> None:
        """Tell the site's owner its validation loss after so many `epochs`; None: at the end. Nothing is sent."""
        used, idle = self._examples(model, [unit for unit in self.review.units.all if unit.is_held_out], "held out")
        now = self.clipper.mean_loss(model, [row for rows in used.values() for row in rows], idle, check)
        if not used:
            return
        first = self.record.first_loss(now)
        if epochs is None:
            line = f"on your held-out rows, the loss was {loss(first)} when you joined, and is {loss(now)} now"
        else:
            when = f"after {many(epochs, 'epoch')}" if epochs else "before training"
            line = f"on your held-out rows, the loss is {loss(now)} {when}; it stays at home"
        self.say(OwnLoss(line, now, epochs))

    def _examples(
        self, model: Network, units: Sequence[Unit], label: str
    ) -> tuple[dict[bytes, list[Example]], list[Example]]:
        """Return the rows of use by the keys of their `units`, and all that is computed only to take its time."""
        used: dict[bytes, list[Example]] = {}
        rows = {unit.key: self.review.rows[unit.key] for unit in units}
        bulks = [[row.bulk for row in each if row.bulk.whole] for each in rows.values()]
        idle = decoys(bulks, self.record.key, label, seq_len=self.seq_len, vocab_size=model.shape.vocab_size)
        for key, each in rows.items():
            for row in each:
                if row.example:
                    (idle if row.left_out else used.setdefault(key, [])).append(row.example)
        return used, idle

    def _pay(self, schedule: Schedule, cost: float, epochs: int) -> None:
        """Let the units have paid for so many `epochs` of a run that has this `cost`, and note their weights."""
        if self._paid == (schedule, epochs):
            return
        units = self.review.units
        usable = {unit.key for unit in self.review.usable()}
        share = spent_share(schedule, epochs)
        weights = self.record.pay(msgspec.json.encode(schedule), units.all, usable, cost, share)
        if self._paid is None:
            self.say(f"the run has {many(schedule.epochs, 'epoch')} in {many(schedule.steps, 'round')}")
            if changed := max(self.record.missing(units.training)[0], len(usable - weights.keys())):
                self.say(
                    f"{changed:,} of your {units.noun}s were added, changed or removed since the run began, and take "
                    "no part; restore your files, or use them in a new run"
                )
        if ended := sum(not weights[key] and self._weights.get(key) != 0 for key in usable & weights.keys()):
            self.say(f"{ended:,} of your {units.noun}s have no budget left, and take no part from epoch {epochs} on")
        self._paid, self._weights = (schedule, epochs), weights

    def _tell_of_failures(self, failed: int, step: int) -> None:
        if failed and not self._has_told_of_failures:
            self._has_told_of_failures = True
            noun = self.review.units.noun
            self.say(f"round {step}: {failed:,} of your {noun}s count as zero: they overflow, or exceed the memory")


def _noised_mean(sums: Mapping[str, Tensor], key: bytes, step: int, schedule: Schedule, deviation: float) -> bytes:
    """Return the answer for a step, in bf16. The noise of a million values takes a core 60 ms, so several draw it."""

    def part(name: str) -> bytes:
        mean = noised(sums[name], key, name, step=step, schedule=schedule, deviation=deviation) / schedule.batch
        return mean.bfloat16().view(torch.int16).numpy().tobytes()

    with ThreadPoolExecutor(min(_NOISE_THREADS, torch.get_num_threads()), "noise") as threads:
        return b"".join(threads.map(part, sums))


def _has_chat(unit: Unit) -> bool:
    return any(isinstance(row.content, Chat) for row in unit.rows)
