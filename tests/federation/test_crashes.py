"""A validator killed at random instants loses nothing; `tests_integration/stress/crash.py` does the same 200 times."""

import pytest

from .crashes import crash


@pytest.mark.slow(ci=False)
def test_a_validator_killed_ten_times_has_the_weights_and_ratings_of_one_that_was_not(federation, miners):
    found = crash(federation, 10, miners=miners)
    assert found.differences == []
    assert len(found.order_sizes) > 1
