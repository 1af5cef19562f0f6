"""Writes by time take at most 2 % of it."""

import pytest

from fedgpt2.run.write_budget import WriteBudget

SIZE = 2_650_000_000
HOURS = 3 * 3600


def writes(seconds, size=SIZE, round_seconds=4.0):
    """The times of the writes in three hours, if each takes `seconds`."""
    budget, now, found = WriteBudget(began=0.0), 0.0, []
    while now < HOURS:
        now += round_seconds
        if budget.due(now, size):
            found.append(now)
            now += seconds
            budget.add(seconds, size)
    return found


@pytest.mark.parametrize("seconds", [5.3, 12.0, 40.0])
def test_writes_take_about_one_percent_of_the_time(seconds):
    assert 0.007 * HOURS < seconds * len(writes(seconds)) <= 0.01 * HOURS


def test_a_disk_half_as_fast_as_expected_stays_within_two_percent_from_the_first_write_on():
    assert all(10.6 * count <= 0.02 * (began + 10.6) for count, began in enumerate(writes(10.6), 1))


def test_a_fast_disk_gets_at_most_five_megabytes_a_second():
    assert SIZE * len(writes(0.3)) <= 5e6 * HOURS


def test_a_small_state_is_written_after_every_long_round():
    assert len(writes(0.01, size=1000)) > 0.99 * HOURS / 4.0
