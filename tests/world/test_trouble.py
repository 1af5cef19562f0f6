"""Groups with hostile or failing miners."""

import pytest

import fedgpt2
from fedgpt2.errors import SetupError
from fedgpt2.system.free_ports import free_ports
from tests.support.platforms import needs_world
from tests.world import invariants
from tests.world.test_groups import together, why_idle

pytestmark = needs_world


@pytest.mark.slow
@pytest.mark.parametrize("honest_rounds", [0, 12])
@pytest.mark.parametrize(("speed", "link"), [(128, 1), (32, 100)], ids=["streaming", "gradients"])
def test_a_lone_friend_that_answers_at_once_with_junk_never_displaces_the_host(run, flags, honest_rounds, speed, link):
    async def scene(world):
        host = world.machine("host", speed, link).train(flags | {"tokens": 10**7 if link == 1 else 20_000})
        friend = world.machine("friend", speed, link).join(host)
        await together(host, friend, honest_rounds)
        friend.sends_junk = True
        first = len(host.records)
        assert await host.until(lambda: why_idle(friend) and host.records[-1].is_direct, 200)
        return host, friend, host.records[first + 2 :]

    host, friend, rounds = run(scene)
    own = [next(miner for miner in record.miners if miner.hotkey == host.miner_hotkey) for record in rounds]
    junk = [miner for record in rounds for miner in record.miners if miner.hotkey == friend.hotkey]
    assert all(miner.admitted and miner.tokens >= 32 for miner in own)
    assert sum(miner.weight > 0 for miner in junk) <= 6
    assert sum(miner.tokens for miner in junk) < 3 * sum(miner.tokens for miner in own)
    assert "audits" in why_idle(friend)


@pytest.mark.slow
@pytest.mark.parametrize("is_mended", [True, False])
@pytest.mark.parametrize(("speed", "link"), [(128, 1), (32, 100)], ids=["streaming", "gradients"])
def test_a_friend_that_failed_its_checks_is_judged_by_fresh_ones_when_it_returns(
    run, flags, monkeypatch, speed, link, is_mended
):
    monkeypatch.setattr("fedgpt2.validator.plan.membership._FIRST_PAUSE", 50.0)

    async def scene(world):
        host = world.machine("host", speed, link).train(flags | {"tokens": 10**7 if link == 1 else 20_000})
        friend = world.machine("friend", speed, link).join(host)
        friend.sends_junk = True
        assert await host.until(lambda: why_idle(friend) and host.records[-1].is_direct, 200)
        friend.sends_junk = not is_mended
        first = len(host.records)

        def answers():
            return [miner for each in host.records[first:] for miner in each.miners if miner.hotkey == friend.hotkey]

        assert await host.until(lambda: len(answers()) >= 16 or (answers() and host.records[-1].is_direct), 200)
        return friend, host.records[first:], answers()

    friend, rounds, answers = run(scene)
    assert any(check.hotkey == friend.hotkey for record in rounds for check in record.evidence.checks or ())
    assert rounds[-1].is_direct is not is_mended
    assert answers[-1].weight > 0 if is_mended else not any(miner.weight for miner in answers)
    assert is_mended or sum(miner.admitted for miner in answers) <= 4


@pytest.mark.slow
def test_rounds_without_a_quorum_are_an_outage_that_ends_the_run_in_time(run, flags):
    async def scene(world):
        given = {"validator.invite": True, "round.min_miners": 4, "round.deadline": 10, "run.give_up_seconds": 30}
        validator = world.machine("validator", 1e4).validate(flags | given | {"round.streaming": "off"})
        miners = [world.machine(f"miner{number}", 32, link=100).join(validator) for number in range(4)]
        await together(validator, miners[0], 2)
        began = world.now
        for miner in miners[2:]:
            miner.device.rate = 0.01
        with pytest.raises(SetupError, match="outage"):
            await validator.wait(100)
        return validator, world.now - began

    validator, seconds = run(scene)
    assert 30 < seconds < 60
    assert sum("outage" in line for line in validator.lines) == 1
    assert validator.records[-1].is_void
    assert fedgpt2.open_run(validator.folder).checkpoints


@pytest.mark.slow
def test_a_follower_that_joins_while_a_miner_is_late_does_not_accuse_its_leader(run, flags):
    async def scene(world):
        leader = world.machine("leader", 1e4)
        follower = world.machine("follower", 1e4, site=leader.site)
        (port,) = free_ports(1)
        leader.validate(
            flags | {"validator.invite": True, "followers.port": port, "followers.hotkeys": [follower.hotkey]}
        )
        miners = [world.machine(f"miner{number}", 128).join(leader) for number in range(2)]
        await together(leader, miners[1], 5)
        miners[1].device.rate = 0.01
        await leader.until(lambda: not all(miner.admitted for miner in leader.records[-1].miners))
        assert leader.records[-1].plan.streaming
        follower.validate({"follow": f"{leader.hotkey}@127.0.0.1:{port}", "data.source": flags["data.source"]})
        assert await follower.until(lambda: len(follower.records) >= 2, 100)
        return follower

    assert not [*invariants.no_accusation(run(scene))]


@pytest.mark.slow
def test_the_last_sequences_of_an_epoch_need_no_more_miners_than_can_get_one(library):
    """With 26 sequences, six of eight miners work, and the last round has orders for only two."""
    settings = {"model.preset": "1x1x16x32x300", "data.source": library.text(), "run.eval_windows": 1}
    for sequences in (25, 26):
        seen = fedgpt2.run_simulation(
            miners=8, byzantine=2, attack="late", epochs=1, tokens=sequences * 32, rounds=12, **settings
        )
        assert len(seen.rounds) < 12


@pytest.mark.slow
@pytest.mark.parametrize(("speed", "link"), [(128, 10), (32, 100)], ids=["streaming", "gradients"])
def test_steps_go_on_when_most_friends_suddenly_crawl(run, flags, speed, link):
    async def scene(world):
        host = world.machine("host", speed, link).train(flags | {"tokens": 10**7 if link == 10 else 20_000})
        friends = [world.machine(f"friend{number}", speed, link).join(host) for number in range(3)]
        await together(host, friends[-1], 7)
        first = len(host.records)
        for friend in friends[1:]:
            friend.device.rate /= 1000
        assert await host.until(lambda: len(host.records) > first + 8, 100)
        return host, host.records[first:]

    host, rounds = run(scene)
    assert all(record.applied for record in rounds)
    assert not [*invariants.steady_steps(host)]


@pytest.mark.slow
def test_a_friend_that_is_there_before_the_first_round_does_not_hold_it_up(run, flags):
    async def scene(world):
        host = world.machine("host", 128).train(flags | {"direct": "off"})
        world.machine("laptop", 0.1, link=0.1).join(host)
        assert await host.until(lambda: len(host.records) >= 4, 30)
        return host

    host = run(scene)
    assert [miner.hotkey for miner in host.records[0].miners] == [host.miner_hotkey]
    assert all(record.applied for record in host.records)
