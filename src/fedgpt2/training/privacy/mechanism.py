"""DP-SGD with correlated noise at one site. Only `count` and `step` return bytes that depend on its units. Blocking.

Whatever the host orders, one unit changes the count by at most 1, the sizes by a vector of at most the norm 2, and in
one step of each epoch the sum by one of at most the norm 1. All three get Gaussian noise to that scale, and are paid
for beforehand. No error depends on a unit: one that fails counts as zero. Members that share their noise each add a
part of that of the steps, and mask their answers. spec/privacy.md has the proof.
"""

import secrets
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from typing import Protocol

import blake3
import msgspec
import torch
from torch import Tensor

from fedgpt2.data.packing.examples import Example
from fedgpt2.data.sites.sealed_set import PERSON, SealedSet, Unit
from fedgpt2.errors import Reason, Refused
from fedgpt2.model.chat.messages import Chat
from fedgpt2.model.network import Network
from fedgpt2.model.output_head import Check
from fedgpt2.protocol.sites import Confirmation, Count, Schedule, Terms
from fedgpt2.training.privacy.account import RunRecord, Sharing
from fedgpt2.training.privacy.accounting import COUNT_SHARE, COUNTED_FROM, SIZE_SHARE, STEP_SHARE, cost_of, count_noise
from fedgpt2.training.privacy.clipping import Clipper, failing
from fedgpt2.training.privacy.clock import Clock
from fedgpt2.training.privacy.masks import Member
from fedgpt2.training.privacy.noise import gaussian, grid, noised, spent_share, standard_deviation
from fedgpt2.training.privacy.pace import Pace, reading_seconds
from fedgpt2.training.privacy.sizes import CELLS, SENSITIVITY, Sizes, cells_of

_NOISE_THREADS = 8  # torch starts further ones for each


class Home(Protocol):
    """What the site does with its units for their owner. All of it runs by the clock, and none of its errors leaves."""

    def rows_of(self, unit: Unit) -> Sequence[Example]:
        """Return the rows of a unit under the terms, which must follow from that unit alone."""

    def show_units(self) -> None:
        """Show how the units have fitted the terms."""

    def show_loss(self, model: Network, epochs: int | None, check: Check) -> None:
        """Measure the held-out units after so many `epochs`, or at the end."""

    def show_faults(self, causes: Sequence[str]) -> None:
        """Say why units have counted as zero."""


@dataclass
class Mechanism:
    """A site's part in a protected run. Its methods raise Refused or SetupError, but never because of a unit."""

    sealed: SealedSet
    terms: Terms  # with an ε
    record: RunRecord
    clipper: Clipper
    clock: Clock
    home: Home
    member: Member | None = None  # if the terms share the noise; without it, the site adds all of that

    def __post_init__(self) -> None:
        self._cost = cost_of(self.terms.epsilon or 0.0)
        self._pace = Pace(self.clipper)
        self._is_read = False
        self._rows: dict[bytes, Sequence[Example]] = {}  # of the units that train, by their keys
        self._counts = torch.zeros(2, dtype=torch.float64)  # of these units: with a conversation, and without
        self._cells = torch.zeros(CELLS, dtype=torch.float64)

    def count(self, model: Network, check: Check) -> Count:
        """Return the noised number of the units that train. The data set pays for it once; a repeat gets the same."""
        if not self._is_read:
            self._pace.try_out(model, check)
            with self.clock.until(lambda: reading_seconds(self._count().rows), check, "reading_misses"):
                for unit in self.sealed.units:
                    self._at_home(partial(self._read, unit), model.device)
                self._at_home(self.home.show_units, model.device)
                self._is_read = True
        return self._count()

    def step(
        self, step: int, schedule: Schedule, model: Network, check: Check, confirmations: Sequence[Confirmation] = ()
    ) -> bytes:
        """Return the answer for `step`, counted from 1, once it is stored.

        It has the values of `second_factors`: in bf16, or as masked integers of 16 bits if the site is a `member`.
        `model`: has the host's weights. `check`: raises to cancel the work. `confirmations`: of all members.
        """
        is_sound = 1e-9 < standard_deviation(schedule, self._cost) < 1e9
        if not (is_sound and 1 <= step <= schedule.steps and schedule.epochs <= self.terms.epochs):
            raise Refused(Reason.WRONG_ASSIGNMENT, f"step {step} or its schedule is not within the run's terms")
        member = self.member
        keys = member.keys(confirmations) if member else {}
        self.count(model, check)
        if (content := self.record.answer(step)) is None:
            self._pace.try_out(model, check)  # so that no budget is spent on noise alone
        costs = self._cost, SIZE_SHARE * self._cost, STEP_SHARE * self._cost
        sharing = Sharing(member.terms.honest, keys) if member else None
        self.record.begin(msgspec.json.encode(schedule), *costs, self._noised_sizes, sharing)
        if content is not None:
            return content
        epoch, place = divmod(step - 1, schedule.steps_per_epoch)
        self.record.pay(spent_share(schedule, epoch + 1))

        seconds = self._pace.seconds(model, self._sizes(), schedule.steps_per_epoch, check, has_loss=not place)
        with self.clock.until(lambda: seconds, check):
            if not place:
                self._at_home(partial(self.home.show_loss, model, epoch, check), model.device)
            units = [rows for key, rows in self._rows.items() if self.place(key, schedule) == place]
            sums, faults = self.clipper.sum(model, units, check)
            self._at_home(partial(self.home.show_faults, faults), model.device)
        content = self._noised(sums, step, schedule)
        if member:
            content = member.masked(content, keys, schedule, step)
        self.record.keep_answer(step, content)
        return content

    def finish(self, schedule: Schedule, model: Network, check: Check) -> None:
        """Let the owner see the loss of the last weights. Nothing of it is returned."""
        self.count(model, check)
        seconds = self._pace.seconds(model, self._sizes(), schedule.steps_per_epoch, check, has_loss=True)
        with self.clock.until(lambda: seconds, check):
            self._at_home(partial(self.home.show_loss, model, None, check), model.device)

    def place(self, key: bytes, schedule: Schedule) -> int:
        """Return the step of each epoch, counted from 0, that has the unit `key`."""
        drawn = blake3.blake3(b"place " + key, key=self.record.key).digest(8)
        return int.from_bytes(drawn, "little") % schedule.steps_per_epoch

    def _read(self, unit: Unit) -> None:
        if rows := self.home.rows_of(unit):
            self._cells += torch.from_numpy(cells_of(rows, is_held_out=unit.is_held_out))
        if rows and not unit.is_held_out:
            self._rows[unit.key] = rows
            self._counts[0 if any(isinstance(each.content, Chat) for each in unit.records) else 1] += 1

    def _at_home(self, work: Callable[[], object], device: torch.device) -> None:
        for _, cause in failing(lambda _: work(), [None], device):
            failing(self.home.show_faults, [cause], device)

    def _count(self) -> Count:
        return msgspec.json.decode(self.record.count(self._cost, COUNT_SHARE, self._noised_count), type=Count)

    def _noised_count(self, weight: float) -> bytes:
        deviation = count_noise(self._cost)
        counts = weight * self._counts + deviation * _fresh(2)  # a unit is in only one, so both cost as much as one
        chats, texts = (round(each) if each >= COUNTED_FROM * deviation else 0 for each in counts.tolist())
        return msgspec.json.encode(
            Count(rows=chats + texts, conversations=bool(chats), persons=self.sealed.noun == PERSON)
        )

    def _noised_sizes(self, weight: float) -> bytes:
        deviation = SENSITIVITY / (SIZE_SHARE * self._cost) ** 0.5
        cells = (weight * self._cells + deviation * _fresh(CELLS)).round()
        return msgspec.json.encode(Sizes(cells.tolist(), deviation, weight))

    def _noised(self, sums: Mapping[str, Tensor], step: int, schedule: Schedule) -> bytes:
        """The noise of a million values takes a core 60 ms, so several draw it."""
        weight = self.record["weight"]
        key = self.member.noise_key(schedule) if self.member else self.record.key
        deviation = standard_deviation(schedule, self.record["step_cost"], self.terms.honest if self.member else 1)

        def part(name: str) -> bytes:
            total = noised(weight * sums[name], key, name, step=step, schedule=schedule, deviation=deviation)
            if self.member:
                return total.long().short().numpy().tobytes()  # modulo 2^16
            mean = total * grid(schedule, step, deviation) / schedule.batch
            return mean.bfloat16().view(torch.int16).numpy().tobytes()

        with ThreadPoolExecutor(min(_NOISE_THREADS, torch.get_num_threads()), "noise") as threads:
            return b"".join(threads.map(part, sums))

    def _sizes(self) -> Sizes:
        return msgspec.json.decode(self.record["sizes"], type=Sizes)


def _fresh(count: int) -> Tensor:
    return gaussian(secrets.token_bytes(32), "fresh", count)
