"""The schedule of faults, and the clock and disk that they disturb."""

import os
import time
from collections import Counter
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from benchmarks.chaos.faults import DEATH, LINK, MACHINE, schedule, with_deaths
from benchmarks.chaos.machine import CLOCK, DISK, disturb, shared_numbers

MEMBERS = ["validator", "miner-1", "miner-2", "miner-3"]
ALL = len(LINK) + 2 * len(MACHINE)  # those of a machine hit miners and the validator


@given(st.integers(0, 2**53 - 1), st.floats(0, 4000), st.floats(1, 100))
def test_faults_follow_one_another(seed: int, seconds: float, interval: float) -> None:
    planned = schedule(seed, MEMBERS, seconds, interval)
    assert planned == schedule(seed, MEMBERS, seconds, interval)
    assert len(planned) == int(seconds / interval)
    ends = [fault.second + fault.seconds for fault in planned]
    assert all(end < after.second for end, after in zip(ends, planned[1:], strict=False))
    assert all(end < seconds for end in ends)
    assert not [fault for fault in planned if fault.member == "validator" and fault.fault in LINK]


@given(st.integers(0, 2**53 - 1))
def test_each_fault_happens_equally_often(seed: int) -> None:
    found = Counter(fault.fault for fault in schedule(seed, MEMBERS, 3 * ALL, 1))
    assert found == {**dict.fromkeys(LINK, 3), **dict.fromkeys(MACHINE, 6)}


@given(st.integers(0, 2**53 - 1))
def test_deaths_of_the_leader_come_on_top_of_the_other_faults(seed: int) -> None:
    planned = schedule(seed, MEMBERS, 3 * ALL * 25, 25)
    found = with_deaths(planned, seed, 25)
    assert [fault for fault in found if fault.fault != DEATH] == planned
    deaths = [index for index, fault in enumerate(found) if fault.fault == DEATH]
    assert len(deaths) == 3
    assert all("validator" not in (found[index - 1].member, found[index + 1].member) for index in deaths)


def test_half_an_hour_has_sixty_faults() -> None:
    assert len(schedule(1, MEMBERS, 1800, 25)) >= 60


def test_another_process_sets_clock_and_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for module, name in ((time, "time"), (time, "time_ns"), (os, "fsync")):
        monkeypatch.setattr(module, name, getattr(module, name))  # restores them after the test
    before = time.time()
    disturb(shared_numbers(tmp_path / "machine"))
    assert before <= time.time() < before + 30
    other = shared_numbers(tmp_path / "machine")
    other[CLOCK], other[DISK] = 60.0, 0.05
    assert 60 <= time.time() - before < 90
    assert 60 <= time.time_ns() / 1e9 - before < 90
    began = time.monotonic()
    with (tmp_path / "file").open("w") as file:
        os.fsync(file.fileno())
    assert time.monotonic() - began >= 0.05
