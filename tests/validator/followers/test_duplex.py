"""Followers check duplex rounds with updates in one bit."""

from functools import partial

import pytest
from msgspec import UNSET

from fedgpt2.network.link.connected_miner import ConnectedMiner
from fedgpt2.validator.plan import forecast

from . import stage
from .stage import follower, leader, models_of, settings
from .test_streaming import STREAMING


@pytest.fixture(autouse=True)
def slow_uplink(monkeypatch):
    """Let the planner choose one bit, and duplex rounds whenever it may."""
    usual = forecast.estimates

    def estimates(run, machines, *, duplex):
        yield next(usual(run, machines))  # that of gradients
        yield forecast.streaming_estimate(run, machines, forecast.Exchange(6, 1, 1, duplex))

    monkeypatch.setattr(forecast, "estimates", estimates)
    monkeypatch.setattr(stage, "ConnectedMiner", partial(ConnectedMiner, duplex=True))


@pytest.mark.slow(ci=False)
async def test_a_stored_duplex_plan_is_repeated_with_a_follower(tmp_path):
    config = settings(tmp_path / "a", **STREAMING | {"checkpoint.every": 100})  # so that rounds are lost
    async with leader(config) as first:
        assert (await first.rounds(3)).plan.streaming.patience is not UNSET
    async with leader(config) as first, follower(settings(tmp_path / "b"), first.address) as second:
        repeated = await first.rounds(3 - first.ctx.directory.ledger.last_round(), second)
        followed = await second.end()
    assert (followed.round, followed.reports) == (3, [])
    assert repeated.plan.streaming.update_bits == 1
    assert repeated.plan.streaming.patience is not UNSET
    assert models_of(tmp_path / "b") == models_of(tmp_path / "a")
