"""Groups that people form with the README's lines, and machines whose speed or presence changes."""

from itertools import pairwise
from unittest import mock

import pytest

import fedgpt2
from fedgpt2.network.link.axon_client import AxonClient
from tests.support.platforms import needs_world
from tests.world import invariants
from tests.world.machines import kind_of
from tests.world.test_groups import speed_since, together, why_idle, works

pytestmark = needs_world


@pytest.fixture
def typed(library):
    """Returns the flags of a README's line, on a base that is quickly made."""

    def flags(kind, **length):
        source = library.text(50_000)
        shared = {
            "data.source": source,
            "model.init": library.base(),
            "data.share": True,
            "validator.share_model": True,
        }
        return shared | length | ({"lora.rank": 16} if kind == "lora" else {})

    return flags


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["lora", "tune"])
def test_an_equal_friend_on_a_home_link_works_in_a_run_without_a_length(run, typed, kind):
    flags = typed(kind)

    async def scene(world):
        host = world.machine("host", 1024).train(flags)
        friend = world.machine("friend", 1024).join(host, {"base.allow": [flags["model.init"]]})
        await together(host, friend, 16)
        await host.end()
        return host, friend

    host, friend = run(scene)
    assert not why_idle(friend)
    assert speed_since(host, len(host.records) - 8) > 1.2 * 1024
    assert not [*invariants.all_have_the_model([friend])]


@pytest.mark.slow
@pytest.mark.parametrize("restarts", [False, True])
def test_a_group_makes_up_for_what_it_learns_less_from_each_token(run, typed, restarts):
    flags = typed("tune", epochs=6)

    async def scene(world):
        host = world.machine("host", 1024, link=3).train(flags)
        friends = [world.machine(f"friend{number}", 1024, link=3).join(host) for number in range(3)]
        assert await host.until(lambda: any("learns less from each token, so" in line for line in host.lines), 100)
        answers = [sum(works(friend, record) for record in host.records) for friend in friends]
        if restarts:
            await host.kill()
            host.train(flags)
        await host.wait()
        return host, answers

    host, answers = run(scene)
    assert max(answers) <= 3
    stored = fedgpt2.open_run(host.folder)
    trained = sum(record.progress for record in stored.records())
    assert stored.finished
    assert trained > 1.05 * stored.facts["settings"]["tokens"]
    assert f"took {trained:,} tokens" in host.view.state
    assert not [*invariants.safety(host, 6)]


@pytest.mark.slow
def test_a_validator_keeps_its_typed_length_and_advises_a_longer_one(run, flags):
    streaming = {"validator.invite": True, "round.streaming": "on", "round.min_miners": 3, "tokens": 20_000}

    async def scene(world):
        validator = world.machine("validator", 1e4).validate(flags | streaming)
        for number in range(3):
            world.machine(f"friend{number}", 128).join(validator)
        await validator.wait()
        return validator

    validator = run(scene)
    assert any("worse model" in line and "--tokens" in line for line in validator.lines)
    assert validator.view.progress.length == 20_000


@pytest.mark.slow
def test_the_host_has_a_slot_however_many_friends_come_first(run, flags):
    async def scene(world):
        host = world.machine("host", 128, link=10).train(flags | {"data.max_slots": 4})
        friends = [world.machine(f"friend{number}", 128, link=10).join(host) for number in range(4)]
        assert await host.until(lambda: host.records and len(host.records[-1].miners) == 4, 60)
        return host, friends

    host, friends = run(scene)
    assert host.miner_hotkey in {miner.hotkey for miner in host.records[-1].miners}
    assert sum("slots" in (why_idle(friend) or "") for friend in friends) == 1
    assert not [*invariants.steady_steps(host)]


@pytest.mark.slow
def test_a_host_sends_the_weights_to_few_friends_at_a_time_so_that_the_first_work_soon(run, flags):
    async def scene(world):
        host = world.machine("host", 128).train(flags)
        friends = [world.machine(f"friend{number}", 128).join(host) for number in range(6)]
        assert await host.until(lambda: any(works(each, record) for record in host.records for each in friends), 100)
        first = world.now
        assert await host.until(
            lambda: all(any(works(each, record) for record in host.records) for each in friends), 200
        )
        return first, world.now

    first, last = run(scene)
    assert first < last / 2


@pytest.mark.slow
def test_a_host_that_slows_down_keeps_the_friend_that_now_does_most_of_the_work(run, flags):
    async def scene(world):
        host = world.machine("host", 64).train(flags)
        friend = world.machine("friend", 38).join(host)
        await together(host, friend, 16)
        host.device.rate /= 4
        first = len(host.records)
        await together(host, friend, 50)
        return host, friend, first

    host, friend, first = run(scene)
    assert not why_idle(friend)
    assert speed_since(host, first) > 2 * 16


@pytest.mark.slow
def test_a_friend_that_was_too_slow_returns_when_the_host_slows_down(run, flags):
    async def scene(world):
        host = world.machine("host", 256, link=10).train(flags)
        friend = world.machine("friend", 8, link=10).join(host)
        assert await host.until(lambda: why_idle(friend) and host.records[-1].is_direct, 100)
        host.device.rate = 8
        first = len(host.records)
        assert await host.until(lambda: sum(works(friend, each) for each in host.records[first:]) >= 3, 200)

    run(scene)


@pytest.mark.slow
def test_a_friend_that_comes_and_goes_streams_each_time_and_costs_nothing(run, flags):
    async def scene(world):
        host = world.machine("host", 64).train(flags)
        friend = world.machine("friend", 64)
        for _ in range(3):
            friend.join(host)
            await host.wait(30)
            await friend.end()
            await host.wait(20)
        return host, friend

    host, friend = run(scene)
    assert {kind_of(record) for record in host.records if works(friend, record)} == {"streaming"}
    assert speed_since(host, 0) > 64
    assert not invariants.unsent_tokens(host.records).total()


@pytest.mark.slow
def test_slow_miners_that_cannot_be_spared_cost_a_listed_fast_one_little(run, flags):
    async def scene(world):
        validator = world.machine("validator", 1e4)
        local = world.machine("local", 64, site=validator.site)
        slow = [world.machine(f"miner{number}", 2, link=0.1) for number in range(3)]
        text = {"data.source": flags["data.source"]}
        local.mine(text | {"axon.host": "127.0.0.1"})
        for each in slow:
            each.mine(text | {"axon.validators": [validator.hotkey]})
        validator.validate(flags | {"axons": [str(local.port), *(each.axon for each in slow)], "data.share": False})
        assert await validator.until(lambda: len(validator.records) >= 24, 400)
        return validator

    validator = run(scene)
    assert speed_since(validator, 16) > 0.9 * 64


@pytest.mark.slow
@pytest.mark.parametrize("is_tunnel", [True, False])
def test_a_loopback_address_that_leads_to_another_machine_is_remote(run, flags, is_tunnel):
    async def scene(world):
        validator = world.machine("validator", 1e4)
        miners = [world.machine(name, 128, site=None if is_tunnel else validator.site) for name in "ab"]
        for each in miners:
            each.mine({"axon.host": "127.0.0.1", "data.source": flags["data.source"]})
        validator.validate(flags | {"axons": [str(each.port) for each in miners], "data.share": False})
        assert await validator.until(lambda: len(validator.records) >= 4, 100)
        return validator.records[-1]

    assert kind_of(run(scene)) == ("streaming" if is_tunnel else "gradients")


@pytest.mark.slow
def test_short_rounds_do_not_wait_for_a_newcomer_that_catches_up(run, flags):
    """A friend that is eight times as fast makes the rounds short; a second one, on a poor link, arrives late."""

    async def scene(world):
        host = world.machine("host", 128, link=10).train(flags)
        fast = world.machine("fast", 1024, link=10).join(host)
        await together(host, fast, 20)
        first = len(host.records)
        late = world.machine("late", 128, link=0.2).join(host)
        assert await host.until(lambda: why_idle(late) or sum(works(late, each) for each in host.records) >= 4, 200)
        return host, first

    host, first = run(scene)
    assert all(record.applied for record in host.records[first:])
    assert max(later - earlier for earlier, later in pairwise(host.times[first:])) < 10
    assert not [*invariants.steady_steps(host)]


@pytest.mark.parametrize("is_shared", [False, True])
def test_a_host_is_told_beside_its_link_if_friends_cannot_get_the_base(run, typed, is_shared):
    flags = typed("lora", tokens=1000) | {"base.share": is_shared}

    async def scene(world):
        host = world.machine("host", 1024).train(flags)
        await host.wait()
        return host

    assert any("--base.share" in line for line in run(scene).lines) != is_shared


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "codec"), [("lora", "bf16"), ("tune", "fp32")])
def test_the_first_download_is_rounded_unless_that_would_undo_a_fine_tuning(run, typed, kind, codec):
    flags = typed(kind) | {"round.streaming": "on", "direct": "on"}

    async def scene(world):
        codecs = set()
        put_blob = AxonClient.put_blob

        async def noting(client, blob, have):
            codecs.add(blob.ref.codec)
            await put_blob(client, blob, have)

        world.patches.enter_context(mock.patch.object(AxonClient, "put_blob", noting))
        host = world.machine("host", 1024).train(flags)
        friend = world.machine("friend", 1024).join(host, {"base.allow": [flags["model.init"]]})
        await together(host, friend, 1)
        return host, codecs

    host, codecs = run(scene)
    assert codecs & {"bf16", "fp32"} == {codec}
    assert not [*invariants.safety(host, epochs=0)]


@pytest.mark.slow
def test_the_screen_charges_a_pair_further_tokens_in_a_run_without_a_length(run, flags):
    del flags["tokens"]

    async def scene(world):
        host = world.machine("host", 128).train(flags)
        world.machine("friend", 128).join(host)
        assert await host.until(lambda: host.records and host.records[-1].gain, 200)
        return host.records[-1].gain

    assert run(scene).token_factor == pytest.approx(1.2, abs=0.05)
