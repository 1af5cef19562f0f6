"""Friends that leave, return after an outage, or arrive near the end of a run."""

import pytest

from tests.support.platforms import needs_world
from tests.world.test_groups import together, why_idle, works

pytestmark = [needs_world, pytest.mark.slow]


def left_out(host):
    return {hotkey for record in host.records if record.plan for hotkey in record.plan.left_out}


@pytest.mark.parametrize("leaves", ["kill", "end"])
def test_a_friend_that_was_left_out_gets_a_trial_when_a_working_one_leaves(run, flags, leaves):
    async def scene(world):
        host = world.machine("host", 128).train(flags)
        fast = world.machine("fast", 128).join(host)
        slow = world.machine("slow", 2).join(host)
        assert await host.until(lambda: slow.hotkey in left_out(host), 150)
        await host.wait(3)
        first = len(host.records)
        await getattr(fast, leaves)()

        def has_an_order():
            return any(miner.hotkey == slow.hotkey for record in host.records[first:] for miner in record.miners)

        assert await host.until(has_an_order, 40)

    run(scene)


def test_a_friend_that_is_briefly_offline_late_in_a_run_works_until_its_end(run, flags):
    async def scene(world):
        world.network.inflation = 10
        host = world.machine("host", 64).train(flags | {"tokens": 24_000})
        friend = world.machine("friend", 64).join(host)
        assert await host.until(lambda: host.records, 100)
        progress = host.view.progress
        for left in (8000, 2500):
            assert await host.until(lambda most=left: progress.length - progress.tokens <= most, 400)
            friend.site.is_cut_off = True
            friend.site.reset()
            await host.wait(5)
            friend.site.is_cut_off = False
        await host.wait(150)
        assert not host.runs
        assert not left_out(host)
        assert works(friend, host.records[-1])

    run(scene)


def test_the_first_friend_is_too_late_on_a_slow_link_and_a_later_one_helps_on_a_fast_one(run, flags):
    async def scene(world):
        world.network.inflation = 3
        world.network.buffer_bytes = 64_000  # Weights that fit into the buffers show nothing of the link.
        host = world.machine("host", 64, 100).train(flags | {"model.preset": "1x1x96x16x300", "tokens": 8000})
        slow = world.machine("slow", 64, 0.1).join(host)
        assert await host.until(lambda: why_idle(slow), 40)
        assert "ends too soon" in why_idle(slow)
        await together(host, world.machine("fast", 64, 100).join(host), 2)

    run(scene)
