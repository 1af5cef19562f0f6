"""Validators and miners that know each other only from a chain, and what it pays."""

import asyncio
from collections import Counter, defaultdict
from functools import partial

import pytest

from fedgpt2.system.free_ports import free_ports
from tests.support.platforms import needs_world
from tests.world.machines import kind_of
from tests.world.subnet import WorldSubnet

pytestmark = needs_world


@pytest.fixture
def data(library):
    return {"data.source": library.text()}


def says(machine, words):
    return any(words in line for line in machine.lines)


def tokens_of(records):
    tokens = Counter()
    for record in records:
        tokens.update({miner.hotkey: miner.tokens for miner in record.miners if miner.admitted})
    return tokens


def test_pay_follows_the_tokens_also_for_a_miner_that_works_only_before_the_chain_pays(run, data):
    flags = data | {"model.preset": "1x1x32x16x300"}

    async def scene(world):
        subnet = WorldSubnet(world, tempo=10)
        honest = [subnet.mine(world.machine(name, speed), data) for name, speed in (("fast", 10), ("slow", 5))]
        validator = subnet.validate(world.machine("validator", 1e4, link=4), flags)
        timer = world.machine("timer", 10)
        for _ in range(2):
            await validator.wait(subnet.seconds_left - 0.4 * subnet.epoch_seconds)
            subnet.mine(timer, data)
            await validator.wait(subnet.seconds_left)
            await timer.end()
        await validator.end()
        await subnet.validate(validator, flags | {"tokens": 1}).wait(3 * subnet.epoch_seconds)  # pays the rest
        assert not validator.runs
        assert not subnet.chain.pay()
        return subnet, validator, [each.hotkey for each in honest], timer.hotkey

    subnet, validator, honest, timer = run(scene)
    by_period = defaultdict(list)
    for record in validator.records:
        by_period[record.evidence.period.number].append(record)
    earned = [tokens_of(records) for records in by_period.values()]
    assert not subnet.epochs[0].pay
    for epoch, tokens in zip(subnet.epochs[1:], earned, strict=True):
        assert epoch.pay == pytest.approx({key: count / tokens.total() for key, count in tokens.items()}, abs=1e-3)
    paid, tokens = subnet.paid(), tokens_of(validator.records)
    assert paid[honest[0]] / paid[honest[1]] == pytest.approx(tokens[honest[0]] / tokens[honest[1]], rel=0.05)
    assert 0 < paid[timer] / paid.total() <= 1.02 * tokens[timer] / tokens.total()  # the epochs differ a little
    assert any("the run has ended; staying" in line for line in validator.lines)


@pytest.mark.slow(ci=False)
def test_the_same_command_pays_the_rest_also_for_a_follower_whose_leader_is_gone(run, data):
    (port,) = free_ports(1)
    flags = data | {"model.preset": "1x1x32x16x300", "tokens": 1000, "followers.port": port}

    async def scene(world):
        subnet = WorldSubnet(world, tempo=20, commit_reveal=True)
        subnet.chain.register(subnet.chain.owner_hotkey)
        miners = [subnet.mine(world.machine(name, 10), data) for name in ("first", "second")]
        leader, follower = world.machine("leader", 1e4, link=4), world.machine("follower", 1e4, link=4)
        follows = data | {"follow": f"{leader.hotkey}@127.0.0.1:{port}"}
        commands = [(leader, flags), (follower, follows)]
        subnet.register(follower, permit=True)
        for command in commands:
            subnet.validate(*command)
        for machine, _ in commands:
            assert await machine.until(partial(says, machine, "the run has ended"), subnet.epoch_seconds)
        await leader.kill()
        await follower.end()
        await asyncio.sleep(2 * subnet.epoch_seconds)
        assert not subnet.paid()
        for command in commands:
            subnet.validate(*command)
            assert await command[0].until(partial(says, command[0], "all credit is paid"), 5 * subnet.epoch_seconds)
        return subnet.epochs, {each.hotkey for each in miners}, leader.hotkey, follower.hotkey

    epochs, miners, *validators = run(scene)
    for validator in validators:
        assert [epoch.weights.get(validator, {}).keys() for epoch in epochs].count(miners) == 1


@pytest.mark.slow(ci=False)
def test_miners_on_home_links_stream_and_one_that_is_deregistered_is_dropped(run, data):
    async def scene(world):
        subnet = WorldSubnet(world, tempo=10)
        miners = [subnet.mine(world.machine(name, 128), data) for name in ("first", "second", "third")]
        validator = subnet.validate(world.machine("validator", 1e4, link=4), data | {"model.preset": "1x2x96x16x512"})
        assert await validator.until(lambda: "streaming" in map(kind_of, validator.records), 300)
        subnet.deregister(miners[2])
        assert await validator.until(partial(says, validator, "no longer listed"), 60)

    run(scene)
