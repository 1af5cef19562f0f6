"""Followers check rounds of streaming local steps, and can lead them on."""

import pytest
import torch
from msgspec.structs import replace

from fedgpt2.training.optim.diloco import OuterStep
from fedgpt2.validator.step.training_state import Training

from .stage import SMALL, VALIDATORS, follower, leader, models_of, settings

STREAMING = SMALL | {"data.windows": 0, "optimizer.batch": 64, "round.streaming": "on"}


@pytest.mark.slow
@pytest.mark.parametrize("state", [pytest.param("fp32", marks=pytest.mark.slow(ci=False)), "bf16"])
async def test_a_follower_goes_along_into_streaming_and_leads_on(tmp_path, state):
    async with (
        leader(settings(tmp_path / "a", **STREAMING | {"codec.state": state})) as first,
        follower(settings(tmp_path / "b"), first.address) as second,
    ):
        await first.rounds(3, second)
        first.ctx.listener.ask_for_checkpoint(VALIDATORS[1].hotkey)
        last = await first.rounds(3, second)
        followed = await second.end()
    assert (followed.round, followed.reports) == (6, [])
    assert last.plan.streaming.momentum > 0
    assert models_of(tmp_path / "b") == models_of(tmp_path / "a")
    async with leader(followed.config, signer=VALIDATORS[1], term=1) as successor:
        torch.testing.assert_close(
            successor.ctx.training.optimizer.velocity.flat, first.ctx.training.optimizer.velocity.flat
        )
        record = await successor.rounds(1)
    assert (record.parent, record.applied, bool(record.plan.streaming)) == (last.model, True, True)


@pytest.mark.slow
async def test_a_leader_that_takes_another_outer_step_is_reported(tmp_path, monkeypatch):
    async with (
        leader(settings(tmp_path / "a", **STREAMING)) as first,
        follower(settings(tmp_path / "b"), first.address) as second,
    ):
        await first.rounds(3, second)
        honest = Training.step
        monkeypatch.setattr(Training, "step", lambda training, lr: honest(training, 1.5 * lr))
        await first.rounds(1)
        await second.says("wrong_step")


@pytest.mark.slow(ci=False)
async def test_a_leader_that_changes_its_outer_momentum_is_reported(tmp_path):
    async with (
        leader(settings(tmp_path / "a", **STREAMING)) as first,
        follower(settings(tmp_path / "b"), first.address) as second,
    ):
        last = await first.rounds(3, second)
        stream = replace(last.plan.streaming, fragment=0)
        training = first.ctx.training
        OuterStep(training.weights, training.optimizer.velocity, stream.update, 0.0, 1.0).take(0.0, training.weights)
        first.ctx.listener.ask_for_checkpoint(VALIDATORS[1].hotkey)
        await first.rounds(2)
        await second.says("wrong_step")


@pytest.mark.slow
async def test_a_follower_that_joins_a_streaming_run_gets_the_leaders_deck(tmp_path):
    async with leader(settings(tmp_path / "a", **STREAMING)) as first:
        await first.rounds(2)
        first.ctx.listener.ask_for_checkpoint(VALIDATORS[1].hotkey)
        assert (await first.rounds(1)).plan.streaming
        async with follower(settings(tmp_path / "b"), first.address) as second:
            assert (await first.rounds(1, second)).plan.streaming
            followed = await second.end()
    assert ([record.round for record in second.seen.records], followed.reports) == ([4], [])
    async with leader(followed.config, signer=VALIDATORS[1], term=1) as successor:
        assert successor.ctx.workload.deck == first.ctx.workload.deck
