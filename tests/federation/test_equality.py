"""N miners over real sockets are one big batch; tests/federation/equality.py says how the two are compared."""

from dataclasses import replace

import pytest

from fedgpt2.config import Data

from . import equality
from .test_planned_orders import miner


@pytest.fixture
def setting(federation):
    """Small and quick: `tiny` on the session's text."""
    data = Data(source=federation.source, seq_len=16, windows=2, span=4, max_slots=4, max_pages=4)
    return equality.Setting("tiny", 20, data)


@pytest.fixture(scope="module")
def precise(shared):
    """Four miners that compute in fp32."""
    return [shared.miner(name) for name in ("P1", "P2", "P3", "P4")]


def _train(federation, precise, setting, optimizer, miners):
    run = f"{optimizer.name}-{miners}"
    flags = (*setting.flags(optimizer), "--round.min_miners", miners)
    federation.validator(precise[:miners], *flags, rounds=setting.rounds, run=run).ended()
    return federation.folder / run


@pytest.mark.slow(ci=False)  # the next test compares the same way
@pytest.mark.parametrize("miners", [1, 2, 4])
def test_sgd_is_the_big_batch_parameter_by_parameter(federation, precise, setting, miners):
    run = _train(federation, precise, setting, equality.SGD, miners)
    found = equality.compare(run, setting, equality.SGD, miners)
    assert found.largest_difference <= equality.LARGEST_DIFFERENCE
    assert found.moved >= equality.LEAST_MOVED
    assert found.holds


@pytest.mark.slow(ci=False)
def test_unequal_orders_are_the_big_batch_too(federation, setting):
    miners = [miner(federation, f"U{speed}", "paced", speed) for speed in (40, 160, 640)]
    planned = replace(setting, rounds=10, data=replace(setting.data, windows=0, span=1))
    optimizer = replace(equality.SGD, batch=42 * 16)
    found = equality.compare(_train(federation, miners, planned, optimizer, 3), planned, optimizer, 3)
    assert found.inequality >= 3
    assert found.largest_difference <= equality.LARGEST_DIFFERENCE
    assert found.holds


@pytest.mark.slow(ci=False)
@pytest.mark.parametrize("name", ["ADAMW", "MUON"])
def test_others_reach_the_big_batch_s_loss(federation, precise, setting, name):
    optimizer = getattr(equality, name)
    found = equality.compare(_train(federation, precise, setting, optimizer, 2), setting, optimizer, 2)
    assert abs(found.val_loss - found.val_loss_big_batch) <= equality.LARGEST_LOSS_DIFFERENCE[optimizer.name]
    assert found.holds
