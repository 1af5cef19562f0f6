"""Streaming miners that show their weights when they are checked."""

import asyncio
import threading
from dataclasses import dataclass
from functools import partial
from unittest import mock

import pytest

import fedgpt2
from fedgpt2.batch import Batch
from fedgpt2.system.free_ports import free_ports
from fedgpt2.training.codec.distance import round_distance
from fedgpt2.training.gradient.exact import Exact
from fedgpt2.training.gradient.strategy import Result
from fedgpt2.training.optim.diloco import OwnWeights
from fedgpt2.validator.audit.open_checks import Upload
from tests.support.platforms import needs_world
from tests.world import invariants
from tests.world.checked import slow_uploads
from tests.world.machines import present_machine

pytestmark = needs_world


@dataclass
class Skipping:
    """Computes only three quarters of each sequence, once `is_on` is set."""

    is_on: threading.Event

    def __call__(self, model, windows, *, out, stop):
        batch = Batch.of(windows)
        used = batch.prefix(3 * batch.seq_len // 4) if self.is_on.is_set() else batch
        return Result(Exact(8, "fp32")(model, used, out=out, stop=stop).loss, batch.n_tokens)


def start(world, flags, **parts):
    """Start a validator and two miners, the second with these `parts`."""
    validator = world.machine("validator", 1e4, link=4)
    own = {"data.source": flags["data.source"], "axon.validators": [validator.hotkey], "gradient.log": "on"}
    first = world.machine("first", 64).mine(own)
    second = world.machine("second", 64).mine(own, **parts)
    flags["axons"] = {"addresses": [first.axon, second.axon]}
    return validator.validate(flags), first, second, own


def openings(validator, miner):
    ended = (each for record in validator.records for each in record.evidence.openings or ())
    return [each for each in ended if each.hotkey == miner.hotkey]


def uploads_held():
    """Let no state arrive. So small a one would be complete before a stopped program has handed in its steps."""

    async def nothing(*_):
        await asyncio.sleep(0.5)

    return mock.patch.object(Upload, "pull", nothing)


def is_just_drawn(validator, miner):
    draws = validator.records[-1].evidence.draws if validator.records else ()
    return any(each.hotkey == miner.hotkey for each in draws or ())


def credited(validator, miner):
    """Return the share of its admitted tokens that a miner is credited with."""
    run = fedgpt2.open_run(validator.folder)
    orders = [each for record in run.records() for each in record.miners if each.hotkey == miner.hotkey]
    total = next(line.total for line in run.ranking() if line.hotkey == miner.hotkey)
    return total / sum(each.tokens for each in orders if each.admitted)


def test_leader_and_follower_find_who_skips_work_and_the_run_ends_without_an_open_check(run, streaming):
    (port,) = free_ports(1)
    is_on = threading.Event()

    async def scene(world):
        slow_uploads(world, 5)  # two rounds
        follower = world.machine("follower", 1e4, link=4)
        served = {"followers.port": port, "followers.hotkeys": [follower.hotkey], "rounds": 14}
        validator, honest, cheat, _ = start(world, streaming | served, strategy=Skipping(is_on))
        follower.validate({"follow": f"{validator.hotkey}@127.0.0.1:{port}", "data.source": streaming["data.source"]})
        await validator.until(lambda: validator.records)
        is_on.set()
        await validator.wait(600)
        await follower.wait(600)
        return validator, follower, honest, cheat

    validator, follower, honest, cheat = run(scene)
    assert not [*invariants.no_accusation(follower)]
    for each in (validator, follower):
        assert min(found.cosine for found in openings(each, honest) if found.cosine) > 0.999
        assert max(found.cosine for found in openings(each, cheat) if found.cosine) < 0.97
        assert credited(each, honest) == 1
        assert credited(each, cheat) < 0.75
        assert not any(line.at_stake for line in fedgpt2.open_run(each.folder).ranking())


@pytest.mark.slow
def test_a_miner_that_computes_at_weights_of_its_own_choice_earns_nothing(run, streaming):
    """It makes the network ignore its input, as a cheat would to save most of the computing."""
    round_off = OwnWeights.round_off

    def flooding(own, broadcast, reach):
        if present_machine().name != "second":
            return round_off(own, broadcast, reach)
        chosen = broadcast.clone()
        for view in chosen.views.values():
            view.view(-1)[0] += reach * view.numel() ** 0.5  # all of the reach, in one value
        return round_distance(chosen, broadcast, reach, own.rounded)

    async def scene(world):
        world.patches.enter_context(mock.patch.object(OwnWeights, "round_off", flooding))
        validator, honest, cheat, _ = start(
            world, streaming | {"rounds": 10, "optimizer.lr": 0.03, "optimizer.warmup": 0}
        )
        await validator.wait(600)
        return validator, honest, cheat

    validator, honest, cheat = run(scene)
    assert min(found.cosine for found in openings(validator, cheat)) > 0.99
    assert max(found.rise for found in openings(validator, cheat)) > 1
    # By the last round, the rate and so the reach have decayed, and its weights are as good as any.
    last = next(miner for miner in validator.records[-1].miners if miner.hotkey == cheat.hotkey)
    assert last.verified_tokens == (last.tokens if openings(validator, cheat)[-1].rise < 0.1 else 0)
    assert credited(validator, honest) == 1


@pytest.mark.slow
def test_a_miner_that_is_stopped_or_killed_after_its_draw_uploads_when_it_returns(run, streaming):
    async def scene(world):
        validator, first, second, own = start(world, streaming)
        with uploads_held():
            assert await validator.until(partial(is_just_drawn, validator, first), 100)
            await first.until(lambda: any(first.folder.glob("*/states/*.open.*")))
            await first.end()
        assert any("an exact check is still open" in line for line in first.lines)
        first.mine(own)
        assert await second.until(lambda: any(second.folder.glob("*/states/*.open.*")))
        await second.kill()
        second.mine(own)
        assert await validator.until(lambda: openings(validator, first) and openings(validator, second), 300)
        await validator.end()
        return validator, first, second

    validator, *miners = run(scene)
    assert [credited(validator, miner) for miner in miners] == [1, 1]


@pytest.mark.slow
def test_a_miner_gains_nothing_by_withholding_its_upload_until_a_restart(run, streaming, monkeypatch):
    monkeypatch.setattr("fedgpt2.validator.audit.open_checks.DEADLINE", 12)

    async def scene(world):
        flags = streaming | {"round.min_miners": 1}
        validator, first, _, _ = start(world, flags)
        with uploads_held():
            assert await validator.until(partial(is_just_drawn, validator, first), 100)
            await first.kill()
        drawn_in = len(validator.records)
        assert await validator.until(lambda: len(validator.records) > drawn_in + 3, 100)
        await validator.end()
        assert await validator.validate(flags).until(partial(openings, validator, first), 300)
        await validator.end()
        return validator, first

    validator, miner = run(scene)
    assert openings(validator, miner)[0].outcome == "missing"


@pytest.mark.slow
def test_friends_of_train_upload_no_weights(run, flags):
    async def scene(world):
        host = world.machine("host", 64).train(flags | {"round.streaming": "on"})
        world.machine("friend", 64).join(host)
        assert await host.until(lambda: sum(bool(each.evidence.weak) for each in host.records) >= 3, 300)
        return host.records

    assert not any(record.evidence.draws for record in run(scene))


@pytest.mark.slow
def test_of_two_miners_without_a_log_only_the_one_that_came_by_a_link_earns_in_full(run, streaming):
    async def scene(world):
        host = world.machine("host", 64, link=4)
        own = {"data.source": streaming["data.source"], "axon.validators": [host.hotkey], "gradient.log": "off"}
        stranger = world.machine("stranger", 256).mine(own)
        flags = {"round.streaming": "off", "round.min_miners": 3, "data.share": True}
        host.train(streaming | flags | {"axons": {"addresses": [stranger.axon]}})
        friend = world.machine("friend", 256).join(host, {"gradient.log": "off"})

        def both_admitted():
            return [each.evidence for each in host.records if len(each.evidence.weak or ()) == 2]

        assert await host.until(lambda: len(both_admitted()) >= 3, 300)
        assert {each.invited for each in both_admitted()} == {(friend.hotkey,)}
        assert any("earns 2%" in line for line in stranger.lines)
        assert not any("earns 2%" in line for line in friend.lines)

    run(scene)


@pytest.mark.slow
def test_a_miner_without_a_log_is_told_once_how_to_earn_in_full(run, streaming):
    async def scene(world):
        validator = world.machine("validator", 1e4, link=4)
        own = {"data.source": streaming["data.source"], "axon.validators": [validator.hotkey], "gradient.log": "off"}
        miner = world.machine("miner", 64).mine(own)
        flags = {"round.streaming": "off", "round.min_miners": 1, "rounds": 3, "ranking.no_log_discount": 0.9}
        await validator.validate(streaming | flags | {"axons": {"addresses": [miner.axon]}}).wait()
        advice, *receipts = [line for line in miner.lines if "--gradient.log on" in line]
        assert "pays less" in advice
        assert "round 1" in receipts[0]
        assert all("earns 10%" in line for line in receipts)

    run(scene)
