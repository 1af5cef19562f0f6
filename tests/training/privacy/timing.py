"""A host that times a site's steps, to learn which of 50 names one of its eleven rows has.

Real weights can slow a step by a tenth on the names that they select: some CPUs take ten times as long for `tanh` near
1e-16, which Gemma 2 computes of its logits. Others do not, so here that delay is added to the site's work.
The host selects each half of the names and the other half in turn, and compares their fastest steps. Chance gives 2 %.
"""

import itertools
import random
import time
from contextlib import closing

import numpy as np

from fedgpt2.protocol.sites import Terms
from tests.training.privacy.home import Home, go_on, keyed, untied
from tests.training.privacy.site import random_rows

NAMES = 50
SLOWING = 0.1
REPEATS = 4
ROWS = random_rows(11, lengths=(20, 30))
HAS_BIT = np.arange(NAMES) >> np.arange(6)[:, None] & 1 == 1  # for each bit and name
SCHEDULE = untied(1 + 2 * len(HAS_BIT) * REPEATS)
TERMS = Terms(epsilon=8.0, epochs=float(SCHEDULE.epochs))
_FAKE_SECONDS = 0.002, 0.0001  # for any sum, and for each token


class Host:
    """Runs sites with the `model` in a `folder`. With a `fake_time`, their work takes a fixed time for each token."""

    def __init__(self, folder, model, fake_time=None):
        self._folders = (folder / str(number) for number in itertools.count())
        self._model = model
        self._is_fake = fake_time is not None
        self._time = fake_time or time
        self._draw = random.Random(0)  # noqa: S311

    def found(self, trials):
        """Return how many of so many secret names it finds."""
        return sum(self._guess(secret) == secret for secret in self._draw.choices(range(NAMES), k=trials))

    def times(self, are_slow):
        """Return the seconds of each step of a new site, given whether the weights of each select its name."""
        with closing(Home(next(self._folders), self._model)) as home:
            compute = home.clipper.sum
            nothing = compute(self._model, [], go_on)

            def slowed(model, units, check):
                began = self._time.monotonic()
                result = nothing if self._is_fake else compute(model, units, check)
                if self._is_fake:
                    self._time.sleep(_FAKE_SECONDS[0] + _FAKE_SECONDS[1] * sum(len(rows[0]) for rows in units))
                if is_slow and any(rows[0] is ROWS[0] for rows in units):
                    self._time.sleep(SLOWING * (self._time.monotonic() - began))
                return result

            home.clipper.sum = slowed
            is_slow = False
            home.start(rows=keyed(ROWS), terms=TERMS).count()
            marks = [self._time.monotonic()]
            for step, is_slow in enumerate(are_slow, 1):  # noqa: B007  (`slowed` reads it)
                home.site.step(step, SCHEDULE, self._model, go_on)
                marks.append(self._time.monotonic())
        return np.diff(marks)

    def _guess(self, secret):
        halves = np.stack([HAS_BIT, ~HAS_BIT], 1)[..., secret]
        times = self.times([False, *np.tile(halves.flatten(), REPEATS)])
        fastest = times[1:].reshape(REPEATS, *halves.shape).min(0)
        scores = ((fastest[:, 0] - fastest[:, 1]) @ (2 * HAS_BIT - 1)).round(9)
        return self._draw.choice(np.flatnonzero(scores == scores.max()).tolist())
