"""States for local steps that are written by time: what stays as with a write per round, and what a kill loses."""

import math
import threading
from pathlib import Path

import msgspec
import pytest
import torch

from fedgpt2.compat.algorithms import saved_states
from fedgpt2.compat.algorithms.local_state import LocalState
from fedgpt2.system.storage import checkpoints
from fedgpt2.system.storage.budget import WriteBudget
from tests.miner.test_local_state import CPU, at, contents, receipt, state, work
from tests.support.waiting import TIMEOUT

NEVER, ALWAYS = math.inf, -math.inf  # when the miner began, so that a write is never or always due


@pytest.fixture
def timed(tmp_path):
    """Make states that are written by time, in one folder."""
    made = []

    def make(budget):
        made.append(LocalState(tmp_path / "timed", CPU, budget=budget))
        return made[-1]

    yield make
    for each in made:
        each.close()


def on_disk(tmp_path: Path):
    return sorted(int(path.name[-6:]) for path in tmp_path.glob("timed/*/round-*"))


@pytest.mark.slow(ci=False)
@pytest.mark.parametrize("began", [NEVER, ALWAYS])
@pytest.mark.parametrize("unused", [set(), {1}, {2, 3, 6}])
def test_repeated_rounds_and_unused_answers_are_as_with_a_write_per_round(tmp_path, timed, began, unused):
    kept, steady = timed(WriteBudget(began)), state(tmp_path / "steady")
    for number in (1, 2, 3, 4, 3, 3, 4, 5, 6, 6, 7, 8, 9):
        assert work(kept, at(number)) == work(steady, at(number))
        for each in (kept, steady):
            each.take_receipt(receipt(number - 1, weight=0.0 if number - 1 in unused else 0.5))
    assert bool(on_disk(tmp_path)) is (began == ALWAYS)


@pytest.mark.slow
def test_a_clean_end_loses_nothing(tmp_path, timed):
    kept, steady = timed(WriteBudget(NEVER)), state(tmp_path / "steady")
    for number in range(1, 10):
        assert work(kept, at(number)) == work(steady, at(number))
        for each in (kept, steady):
            each.take_receipt(receipt(number, weight=number % 2))
        if number in (5, 6):
            kept.close()
            assert on_disk(tmp_path) == list(range(number - 3, number + 1))
            kept = timed(WriteBudget(NEVER))


def test_a_slow_disk_gets_only_the_newest_state_at_the_end(tmp_path, timed):
    budget = WriteBudget(NEVER)
    budget.add = lambda _seconds, _size: setattr(budget, "last", 3.0)
    kept = timed(budget)
    for number in (1, 2, 3):
        work(kept, at(number))
    kept.close()
    assert on_disk(tmp_path) == [3]


def test_after_a_kill_the_miner_goes_on_from_the_last_written_state(tmp_path, timed):
    """The states on disk are not those of consecutive answers, so their difference undoes no single answer."""
    budget, written = WriteBudget(NEVER), {}
    kept = timed(budget)
    for number in range(1, 10):
        budget.began = ALWAYS if number in (2, 5, 8) else NEVER
        written[number] = work(kept, at(number))
        kept.wait()
        kept._saved._finish_write()
        kept.take_receipt(receipt(number, weight=float(number != 5)))
    assert on_disk(tmp_path) == [2, 5, 8]
    assert budget.spent > 0
    restarted = timed(WriteBudget(NEVER))
    restarted.begin(at(10))
    assert contents(restarted) == written[8]


def test_rounds_go_on_while_a_state_is_written_and_do_not_change_it(tmp_path, timed, monkeypatch):
    disk, save = threading.Event(), checkpoints.save
    monkeypatch.setattr(checkpoints, "save", lambda *arguments: disk.wait(TIMEOUT) and save(*arguments))
    kept = timed(WriteBudget(ALWAYS))
    first, *_ = (work(kept, at(number)) for number in range(1, 8))
    kept.wait()
    assert on_disk(tmp_path) == []
    disk.set()
    kept._saved._finish_write()
    restarted = timed(WriteBudget(NEVER))
    restarted.begin(at(2))
    assert contents(restarted) == first


@pytest.mark.slow
def test_runs_that_take_turns_share_nothing(tmp_path, timed):
    kept, steady = timed(WriteBudget(NEVER)), state(tmp_path / "steady")
    for number in (1, 2, 3):
        wanted = work(steady, at(number))
        assert [work(kept, at(number, run)) for run in "ab"] == [wanted, wanted]
    assert on_disk(tmp_path) == []  # a change of the run writes nothing
    kept.close()
    assert on_disk(tmp_path) == [1, 1, 2, 2, 3, 3]


def test_runs_for_which_the_memory_is_too_small_go_on_from_the_disk(tmp_path, timed, monkeypatch):
    monkeypatch.setattr(saved_states, "physical_memory", lambda: 1000)
    kept, steady = timed(WriteBudget(NEVER)), state(tmp_path / "steady")
    for number in (1, 2):
        wanted = work(steady, at(number))
        assert [work(kept, at(number, run)) for run in "ab"] == [wanted, wanted]
    kept.wait()
    assert on_disk(tmp_path) == [1, 1, 2]


def test_a_state_of_another_model_is_left_out(timed, caplog):
    kept = timed(WriteBudget(NEVER))
    work(kept, at(1))
    kept.begin(msgspec.structs.replace(at(2), model=msgspec.structs.replace(at(2).model, block_size=64)))
    assert not torch.any(kept.residual.flat)
    assert "is of another model; going on without it" in caplog.text


def test_little_memory_holds_only_the_newest_state(tmp_path, timed, monkeypatch):
    monkeypatch.setattr(saved_states, "physical_memory", lambda: 1000)
    kept = timed(WriteBudget(NEVER))
    for number in (1, 2, 3):
        work(kept, at(number))
    kept.close()
    assert on_disk(tmp_path) == [3]
