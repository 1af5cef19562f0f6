"""Several devices are never slower than the first one alone, once their speeds are known."""

import numpy as np
import pytest

from fedgpt2.training.gradient.load_balance import Balance


def step(balance, sequences, paces, exchange):
    """Compute a gradient; returns its seconds."""
    sizes = balance.divide(sequences)
    assert sum(sizes) == sequences
    seconds = [size * pace for size, pace in zip(sizes, paces, strict=True)]
    whole = max(seconds) + exchange * any(sizes[1:])
    balance.note(sizes, seconds, whole)
    return whole


@pytest.mark.parametrize("seed", range(20))
def test_no_gradient_takes_longer_than_on_the_first_device(seed):
    rng = np.random.default_rng(seed)
    paces = rng.lognormal(size=rng.integers(2, 6))
    exchange = rng.lognormal()
    balance = Balance(len(paces))
    for _ in range(3):
        step(balance, 8, paces, exchange)
    for sequences in rng.integers(1, 64, 20).tolist():
        assert step(balance, sequences, paces, exchange) <= sequences * paces[0] * (1 + 1e-9)


def test_a_device_that_was_busy_at_first_gets_its_half_later():
    balance = Balance(2)
    for _ in range(10):
        step(balance, 8, [1.0, 50.0], 0.1)
    seconds = [step(balance, 8, [1.0, 1.0], 0.1) for _ in range(250)]
    assert seconds[0] == 8
    assert seconds[-1] == pytest.approx(4.1)
