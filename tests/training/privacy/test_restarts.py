"""A hostile host repeats, skips and reorders a site's steps, or kills it, and gets no second answer to any step."""

import itertools
import math
import shutil
import sys
from contextlib import closing

import msgspec
import pytest
import torch

from fedgpt2.errors import Refused
from fedgpt2.protocol.sites import Schedule, Terms
from fedgpt2.training.privacy import account, clock, mechanism
from fedgpt2.training.privacy.accounting import COUNT_SHARE, STEP_SHARE, cost_of
from fedgpt2.training.privacy.noise import standard_deviation
from tests.training.privacy.home import FIRST_EPOCH, ROWS, SCHEDULE, Home
from tests.training.privacy.site import adapted


class Killed(BaseException):
    pass


def test_a_repeat_gets_the_same_bytes_at_other_weights_and_after_a_restart(home):
    first = [home.start().step(step) for step in (1, 2, 3)]
    home.change_weights()
    assert all(torch.equal(home.start().step(step), first[step - 1]) for step in (2, 1, 3, 3))


def test_a_restart_goes_on_with_the_noise_that_the_last_step_has_begun(home):
    first = home.start().step(1)
    second = home.start().step(2)
    assert torch.cosine_similarity(first, second, 0) == pytest.approx(-0.9 / math.hypot(0.9, 0.8), abs=0.08)


def test_each_run_has_noise_of_its_own(home):
    home.epsilon = math.inf
    assert abs(torch.cosine_similarity(home.start("one").step(1), home.start("another").step(1), 0)) < 0.15


def test_a_skipped_step_is_never_answered_and_leaves_the_next_its_whole_noise(home):
    answer = home.start().step(3)
    expected = standard_deviation(SCHEDULE, STEP_SHARE * cost_of(8.0)) * math.hypot(1.1, 0.6)
    assert float(answer.std()) == pytest.approx(expected, rel=0.08)
    for step in (1, 2, 0, 5):
        with pytest.raises(Refused):
            home.start().step(step)


@pytest.mark.parametrize("change", [{"steps_per_epoch": 4}, {"tied": (0.0,) * 4}, {"batch": 1e9}])
def test_a_begun_run_keeps_its_schedule_its_terms_and_its_units(home, change):
    home.start().step(1)
    with pytest.raises(Refused):
        home.step(2, msgspec.structs.replace(SCHEDULE, **change))
    with pytest.raises(Refused):
        home.start(terms=Terms(epsilon=100.0, epochs=2.0))
    with pytest.raises(Refused):
        home.start(rows=ROWS | {b"added": ROWS[b"other"]})


def test_a_schedule_beyond_the_terms_or_with_noise_that_overflows_costs_nothing(home):
    longer = Schedule(steps_per_epoch=1, fresh=(1.0,) * 3, tied=(0.0,) * 3, batch=1.0)
    exploding = Schedule(steps_per_epoch=200, fresh=(1e-3,) * 400, tied=(1e3,) * 400, batch=1.0)
    for schedule in (longer, exploding):
        with pytest.raises(Refused):
            home.start().step(1, schedule)
    assert not home.spent()


def killed_at(line, work):
    """Run `work`, and end it before that `line` of the site's own code, counted as they run. Return what it sends."""
    lines = itertools.count()

    def trace(frame, event, _argument):
        if frame.f_code.co_filename not in (account.__file__, clock.__file__, mechanism.__file__):
            return None
        if event == "line" and next(lines) == line:
            raise Killed
        return trace

    earlier = sys.gettrace()
    sys.settrace(trace)
    try:
        return work()
    except Killed:
        return None
    finally:
        sys.settrace(earlier)


@pytest.mark.slow
def test_a_kill_at_any_moment_leaves_the_data_set_charged_once_and_each_step_one_answer(home, tmp_path):
    def first_steps():
        sent.append(home.start().count())
        sent.append(home.step(1))
        sent.append(home.step(2))
        return True

    for line in itertools.count():
        home.close()
        home.folder = tmp_path / str(line)
        sent = []
        is_through = killed_at(line, first_steps)
        if len(sent) > 1:
            assert home.start().spent() == pytest.approx(FIRST_EPOCH)
        before, sent = sent, []
        home.change_weights()
        first_steps()
        assert all(map(torch.equal, before[1:], sent[1:]))
        if len(before) > 1:
            assert before[0] == sent[0]
            assert home.spent() == pytest.approx(FIRST_EPOCH)
        else:  # the second start may have paid for a count of its own
            assert 0.999 * FIRST_EPOCH < home.spent() < FIRST_EPOCH + COUNT_SHARE * cost_of(8.0)
        if is_through:
            break
    assert line > 100


@pytest.mark.parametrize("lost", ["state", "miner", "an answer"])
def test_a_site_that_has_lost_a_part_of_its_record_answers_no_more(home, lost):
    home.start().step(1)
    home.step(2)
    home.close()
    if lost == "an answer":
        next(home.folder.glob("miner/*/*1")).unlink()
    else:
        shutil.rmtree(home.folder / lost)
    for step in (1, 2, 3):
        with pytest.raises(Refused):
            home.start().step(step)


def test_an_answer_that_was_changed_on_the_disk_is_not_sent(home):
    home.start().step(1)
    (file,) = home.folder.glob("miner/*/*")
    file.write_bytes(file.read_bytes()[::-1])
    with pytest.raises(Refused):
        home.step(1)


def test_a_copy_of_the_site_in_another_folder_cannot_answer_a_step_again(home, bases):
    with closing(Home(home.folder, adapted(bases["gpt2"], 0.2)).start(miner="copy")) as copy:
        home.start().step(1)
        with pytest.raises(Refused):
            copy.step(1)
