"""Several validators on the same miners."""

import pytest

from tests.support.platforms import needs_loopback_range

from .sharing import share


@pytest.mark.slow(ci=False)
@needs_loopback_range
def test_two_validators_both_get_rounds_and_send_their_complete_weights_once(federation):
    found = share(federation, (2, 1), miners=2, rounds=6, seconds=0.3)
    assert all(found["rounds"])
    assert found["longest_wait"] > 0
    assert (found["blamed"], found["left_out"], found["with_complete_weights"]) == (0, 0, 4)


@pytest.mark.slow(ci=False)
@needs_loopback_range
def test_three_validators_get_their_shares_of_the_rounds(federation):
    found = share(federation, (4, 2, 1), miners=6, rounds=70, seconds=2.0)
    assert found["worst_deviation"] <= 0.2
    assert (found["not_admitted"], found["left_out"]) == (0, 0)
