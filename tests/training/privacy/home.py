"""The core of a protected site with its disk, which a test can stop and start again, and a small run for it."""

import copy

import msgspec
import torch

from fedgpt2.data.packing.examples import Example
from fedgpt2.data.sites.sealed_set import PERSON, Record, SealedSet, Unit
from fedgpt2.protocol.sites import Schedule, Terms
from fedgpt2.system.storage.database import Database
from fedgpt2.training.privacy.account import TABLES, RunRecord, spent_by
from fedgpt2.training.privacy.accounting import COUNT_SHARE, SIZE_SHARE, STEP_SHARE, cost_of
from fedgpt2.training.privacy.clock import Clock
from fedgpt2.training.privacy.masks import Member
from fedgpt2.training.privacy.mechanism import Mechanism
from fedgpt2.training.privacy.noise import spent_share
from tests.training.privacy.site import clipper_for, flat, random_rows

DATA_SET = "notes"
LONGEST = 32
TERMS = Terms(epsilon=8.0, epochs=2.0)
SCHEDULE = Schedule(steps_per_epoch=2, fresh=(1.0, 0.8, 1.1, 1.3), tied=(0.0, 0.9, 0.6, 0.7), batch=3.0)
FIRST_EPOCH = cost_of(8.0) * (COUNT_SHARE + SIZE_SHARE + STEP_SHARE * spent_share(SCHEDULE, 1))  # all that it costs
ROWS = dict(zip((b"planted", b"other"), random_rows(2, lengths=(8, 12)), strict=True))


def go_on():
    """The `check` of work that nobody cancels."""


def keyed(units):
    return {number.to_bytes(2): unit for number, unit in enumerate(units)}


def untied(steps, steps_per_epoch=1):
    return Schedule(steps_per_epoch=steps_per_epoch, fresh=(1.0,) * steps, tied=(0.0,) * steps, batch=1.0)


class FakeTime:
    """In place of the module `time`. Only `sleep` lets time pass."""

    def __init__(self):
        self.now = 0.0

    def monotonic(self):
        return self.now

    def sleep(self, seconds):
        self.now += seconds


class Home:
    """The disk of a site with one data set. `start` is a new process, which knows nothing else of the last one."""

    def __init__(self, folder, model):
        self.folder = folder
        self.model = model
        self.epsilon = 8.0
        self.faults = []  # that its owner has been shown
        self.account = None
        self.clipper = copy.copy(clipper_for(model, "fp32", LONGEST))

    def start(self, run="run", rows=ROWS, terms=TERMS, miner="miner", held_out=(), hotkey=None):
        """`rows`: for the key of each unit, its row or a list of them. `held_out`: some of these keys.

        `hotkey`: its own, if the terms share the noise.
        """
        self.close()
        (self.folder / "state").mkdir(parents=True, exist_ok=True)
        self.account = Database(self.folder / "state" / "privacy.sqlite")
        with self.account.transaction() as db:
            for table in TABLES:
                db.execute(table)
            db.execute("INSERT OR IGNORE INTO data_sets (name, unit, budget) VALUES (?1, ?2, ?1)", (DATA_SET, PERSON))
        self._rows = rows
        sealed = SealedSet(PERSON, [Unit(key, [Record(key.hex())], key in held_out) for key in sorted(rows)])
        answers = self.folder / miner / f"{run}-site"
        data = DATA_SET, PERSON, sealed.digest
        self.record = RunRecord.open(
            self.account, cost_of(self.epsilon), answers, msgspec.json.encode(terms).hex(), data
        )
        member = Member(hotkey, terms, run, self.record.mask_secret()) if hotkey else None
        self.site = Mechanism(sealed, terms, self.record, self.clipper, Clock(self.record), self, member)
        return self

    def count(self):
        return self.site.count(self.model, go_on).rows

    def step(self, number, schedule=SCHEDULE):
        """Return the answer as a vector, in units of a row's gradient."""
        content = self.site.step(number, schedule, self.model, go_on)
        return schedule.batch * torch.frombuffer(bytearray(content), dtype=torch.bfloat16).double()

    def change_weights(self):
        self.model.weights.flat.add_(0.01 * torch.randn_like(self.model.weights.flat))

    def gradient(self, unit):
        return flat(self.clipper.sum(self.model, [_listed(unit)], go_on).tensors.values())

    def remember_sums(self):
        """Compute each sum once, as long as the weights stay. The site only reads it."""
        sums = {}
        compute = self.clipper.sum

        def remembered(model, units, check):
            key = tuple(tuple((row.tokens.tobytes(), row.learnt.tobytes()) for row in rows) for rows in units)
            if key not in sums:
                sums[key] = compute(model, units, check)
            return sums[key]

        self.clipper.sum = remembered

    def spent(self):
        return spent_by(self.account, DATA_SET)

    def close(self):
        if self.account:
            self.account.close()

    # what `Mechanism` asks of its home

    def rows_of(self, unit):
        return _listed(self._rows[unit.key])

    def show_units(self):
        pass

    def show_loss(self, model, epochs, check):
        pass

    def show_faults(self, causes):
        self.faults += causes


def _listed(unit):
    return [unit] if isinstance(unit, Example) else unit
