"""The measures of tests_integration/stress/followers.py, and a small run of it: followers compute their own pay."""

import pytest
from tests_integration.stress import followers


def test_yuma_cuts_each_weight_to_the_median_by_stake():
    rows = [{"a": 0.5, "b": 0.5}, {"a": 0.6, "b": 0.4}, {"a": 0.7, "c": 0.3}]
    assert followers.clipped(rows, [1, 1, 1]) == pytest.approx([0.1, 0.0, 0.4])
    assert followers.clipped(rows, [4, 1, 1]) == pytest.approx([0.0, 0.1, 0.5])
    assert followers.variation(rows[0], rows[2]) == pytest.approx(0.5)


@pytest.mark.slow(ci=False)
async def test_three_validators_compute_their_own_pay(tmp_path):
    found = await followers.agreement(tmp_path, rounds=6)
    assert (found["same_digests"], found["reports"]) == (True, [])
    assert [sum(row) for row in found["weights"]] == pytest.approx([1, 1, 1], abs=1e-3)
