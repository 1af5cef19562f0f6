"""A site's answers leave at deadlines that no unit moves, and until then it responds to nothing."""

import asyncio
import itertools
import math
import os
import signal
import threading
from contextlib import ExitStack, closing, contextmanager

import pytest

from fedgpt2.errors import Reason, Refused
from fedgpt2.miner.site.silence import silence
from fedgpt2.protocol.sites import Terms
from fedgpt2.training.privacy.clock import LATER, Clock
from tests.training.privacy.home import Home, go_on, keyed, untied
from tests.training.privacy.site import adapted, random_rows

SCHEDULE = untied(30, steps_per_epoch=3)
TERMS = Terms(epsilon=8.0, epochs=10.0)
ROWS = random_rows(150, lengths=(10, 16))
TOKEN_SECONDS = 0.001
USUAL = 0.75  # so that the fullest step misses no deadline, whatever the noise of the sizes


class Timed:
    """A site whose work takes a fixed time for each token, and `slowness` times as long on its own rows."""

    def __init__(self, home, fake_time):
        self.home = home
        self.slowness = USUAL
        self.worked = 0.0  # the seconds of its last sum
        self._time = fake_time
        self._steps = itertools.count(1)
        nothing = home.clipper.sum(home.model, [], go_on)
        own = {id(row) for row in ROWS}

        def timed(_model, units, _check):
            tokens = sum(len(row) * (self.slowness if id(row) in own else 1) for rows in units for row in rows)
            self.worked = TOKEN_SECONDS * tokens * (len(units) > 1)
            fake_time.sleep(self.worked)
            return nothing

        home.clipper.sum = timed

    def start(self):
        """Start the site, and return the seconds of an epoch's steps once it has measured its speed."""
        self.home.start(rows=keyed(ROWS), terms=TERMS)
        return self.steps(6)[3:]

    def steps(self, count):
        """Return the seconds of so many further steps."""
        marks = [self._time.now]
        for step in itertools.islice(self._steps, count):
            self.home.step(step, SCHEDULE)
            marks.append(self._time.now)
        return [later - earlier for earlier, later in itertools.pairwise(marks)]


@pytest.fixture
def new_site(bases, tmp_path, fake_time, seed_keys):
    """Return a site that draws the same noise as the last one."""
    model = adapted(bases["gpt2"])
    folders = (tmp_path / str(number) for number in itertools.count())

    def new_site():
        seed_keys()
        return Timed(homes.enter_context(closing(Home(next(folders), model))), fake_time)

    with ExitStack() as homes:
        yield new_site


def test_answers_leave_at_the_same_deadlines_however_long_the_rows_take(new_site):
    times = []
    for slowness in (0.0, 0.5, USUAL):
        site = new_site()
        site.slowness = slowness
        site.home.start(rows=keyed(ROWS), terms=TERMS)
        times.append(site.steps(9))
    assert times[0] == pytest.approx(times[1]) == times[2]
    assert times[0][4] == pytest.approx(times[0][5])  # although the steps have other units
    assert site.worked < times[0][-1] < 3 * site.worked


@pytest.mark.parametrize("lateness", [1.01, 1.19, 1.21, 3.0])
def test_a_late_answer_leaves_at_the_next_deadline_and_lengthens_the_further_ones_across_restarts(new_site, lateness):
    site = new_site()
    deadlines = site.start()
    worked = site.worked
    site.steps(2)  # so that the next step has the same units
    site.slowness *= lateness * deadlines[-1] / worked
    assert site.steps(1) == pytest.approx([deadlines[-1] * LATER ** math.ceil(math.log(lateness, LATER))])
    site.slowness = USUAL
    assert site.steps(3) == pytest.approx([LATER * each for each in deadlines]) == site.start()


def test_one_long_stall_lengthens_the_deadlines_only_by_a_fifth(new_site):
    site = new_site()
    deadlines = site.start()
    site.steps(2)
    site.slowness = 1000.0
    assert site.steps(1)[0] <= 1.2 * site.worked
    site.slowness = USUAL
    assert site.steps(21) == pytest.approx([1.2 * each for each in deadlines] * 7)


def test_a_host_that_slows_every_step_tenfold_provokes_only_a_few_misses(new_site):
    site = new_site()
    site.start()
    site.slowness *= 10
    times = site.steps(24)
    assert times[9:] == pytest.approx(times[-3:] * 5)
    assert times[-1] < 4 * site.worked
    assert 0 < site.home.record["misses"] <= 6


def test_the_count_leaves_at_the_same_deadline_however_long_the_units_take_to_read(new_site, fake_time):
    def counting(seconds):
        home = new_site().home.start(rows=keyed(ROWS), terms=TERMS)
        home.show_units = lambda: fake_time.sleep(seconds)
        began = fake_time.now
        home.count()
        return fake_time.now - began

    assert counting(0.0) == pytest.approx(counting(0.2))


def test_the_silence_lasts_until_the_deadline_unless_the_owner_stops_the_site(home, fake_time):
    marks = []

    @contextmanager
    def noting():
        marks.append(fake_time.now)
        try:
            yield
        finally:
            marks.append(fake_time.now)

    def stop_soon():
        if fake_time.now > 101:
            raise Refused(Reason.DATA_UNAVAILABLE, "stopped")

    clock = Clock(home.start().record, noting)
    with clock.until(lambda: 100.0, go_on):
        fake_time.sleep(1.0)
    with pytest.raises(Refused), clock.until(lambda: 100.0, stop_soon):
        pass
    assert marks == pytest.approx([0, 100, 100, 101], abs=0.5)


async def test_the_event_loop_responds_to_nothing_during_the_silence():
    loop = asyncio.get_running_loop()
    has_responded = threading.Event()

    def work():
        with silence(loop):
            loop.call_soon_threadsafe(has_responded.set)
            during = has_responded.wait(0.3)
        return during, has_responded.wait(60)

    assert await asyncio.to_thread(work) == (False, True)


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
async def test_a_signal_ends_the_silence_and_reaches_its_handler(number):
    loop = asyncio.get_running_loop()
    is_handled = threading.Event()

    def work():
        with silence(loop):
            os.kill(os.getpid(), number)
            return is_handled.wait(60)

    before = signal.getsignal(number)
    loop.add_signal_handler(number, is_handled.set)
    handler = signal.getsignal(number)
    try:
        assert await asyncio.to_thread(work)
        assert signal.getsignal(number) is handler
    finally:
        loop.remove_signal_handler(number)
        signal.signal(number, before)
