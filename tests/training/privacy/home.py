"""A protected site with its disk, which a test can stop and start again, and the small run in which it takes part."""

import msgspec
import torch

from fedgpt2.miner.site.privacy_account import Account
from fedgpt2.miner.site.protected import ProtectedRun
from fedgpt2.protocol.sites import Schedule, Terms
from fedgpt2.training.privacy.accounting import cost_of
from fedgpt2.training.privacy.clipping import Clipper
from fedgpt2.training.privacy.noise import spent_share
from fedgpt2.training.privacy.row_gradients import second_factors
from tests.training.privacy.site import CONTEXT, flat, made_up, random_rows

TERMS = Terms(epsilon=8.0, epochs=2.0)
SCHEDULE = Schedule(steps_per_epoch=2, fresh=(1.0, 0.8, 1.1, 1.3), tied=(0.0, 0.9, 0.6, 0.7), batch=3.0)
FIRST_EPOCH = cost_of(8.0) * (0.01 + 0.99 * spent_share(SCHEDULE, 1))  # its cost, with the count
ROWS = dict(zip((b"planted", b"other"), random_rows(2, lengths=(8, 12)), strict=True))
UNITS = made_up(ROWS).units.all


class Home:
    """The disk of a site. `start` is a new process, which knows nothing else of the last one."""

    def __init__(self, folder, model, epsilon=8.0):
        self.folder = folder
        self.model = model
        self.epsilon = epsilon
        self.lines = []
        self.account = None
        self._clipper = Clipper("fp32")

    def start(self, run="run", rows=ROWS, terms=TERMS, miner="miner"):
        self.close()
        self.account = Account(self.folder / "state" / "fedgpt2" / "privacy.sqlite", cost_of(self.epsilon), ())
        record = self.account.record(self.folder / miner, run, msgspec.json.encode(terms).hex())
        self.site = ProtectedRun(terms, made_up(rows), CONTEXT, record, self._clipper, self.lines.append)
        return self

    def step(self, number, schedule=SCHEDULE):
        """Return the answer as a vector, in units of a row's gradient."""
        out = self.model.weights.empty_like()
        self.site.step(number, schedule, self.model, out, lambda: None)
        return schedule.batch * flat(out.views[name] for name in second_factors(self.model.shape)).double()

    def change_weights(self):
        self.model.weights.flat.add_(0.01 * torch.randn_like(self.model.weights.flat))

    def gradient(self, unit):
        rows = unit if isinstance(unit, list) else [unit]
        return flat(self._clipper.sum(self.model, [rows], [1.0], lambda: None).tensors.values())

    def remember_sums(self):
        """Compute each sum once, as long as the weights stay. The site only reads it."""
        sums = {}
        compute = self._clipper.sum

        def remembered(model, units, weights, check):
            key = tuple(tuple(map(id, rows)) for rows in units), tuple(weights)
            if key not in sums:
                sums[key] = compute(model, units, weights, check)
            return sums[key]

        self._clipper.sum = remembered

    def spent(self):
        return self.account.spent(UNITS)

    def close(self):
        if self.account:
            self.account.close()
