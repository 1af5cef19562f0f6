"""After streaming, a leader and its followers agree on the steps that Adam's bias correction counts."""

import pytest

from .stage import follower, leader, settings
from .test_streaming import STREAMING

GRADIENTS = STREAMING | {"round.streaming": "off"}


@pytest.mark.slow(ci=False)
async def test_a_follower_that_joins_after_streaming_takes_the_leaders_steps(tmp_path):
    async with leader(settings(tmp_path / "a", **STREAMING)) as first:
        await first.rounds(3)  # the first one has gradients
        first.ctx.directory.save_last(first.ctx.training, 2)
    async with (
        leader(settings(tmp_path / "a", **GRADIENTS)) as resumed,
        follower(settings(tmp_path / "b"), resumed.address) as second,
    ):
        await resumed.rounds(2, second)
        followed = await second.end()
    assert (followed.round, followed.reports) == (5, [])
    assert resumed.ctx.training.optimizer.rule_steps == 3


@pytest.mark.slow
async def test_a_leader_that_invents_outer_steps_is_reported(tmp_path):
    async with (
        leader(settings(tmp_path / "a", **GRADIENTS)) as first,
        follower(settings(tmp_path / "b"), first.address) as second,
    ):
        await first.rounds(1, second)
        first.ctx.training.optimizer.outer_steps = 1
        await first.rounds(1)
        await second.says("outer steps")
