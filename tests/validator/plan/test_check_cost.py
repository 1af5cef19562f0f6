"""What `fedgpt2 plan` says that exact checks cost."""

import pytest

import fedgpt2
from fedgpt2.errors import UsageError

EIGHT = {"speeds": ["110000"] * 8}


@pytest.mark.slow
@pytest.mark.parametrize("link", [{}, {"down": 1000, "up": 1000}], ids=["at home", "1 Gbit/s"])
def test_exact_checks_add_less_than_a_twentieth_for_eight_miners(link):
    cheap = fedgpt2.forecast(**EIGHT, validator=link)
    exact = fedgpt2.forecast(**EIGHT, validator=link, ranking={"proof": "exact"})
    assert cheap.hours_of_checks == 0
    assert exact.hours == pytest.approx(cheap.hours + exact.hours_of_checks)
    assert 0 < exact.hours_of_checks < 0.05 * exact.hours


def test_an_unknown_proof_is_refused():
    with pytest.raises(UsageError, match="exact, cheap"):
        fedgpt2.forecast(**EIGHT, ranking={"proof": "strong"})
