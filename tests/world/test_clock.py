"""Nothing in the world may depend on the real clock or on the past of its process, or a seed would not repeat a run."""

import asyncio

import aiohttp

from tests.world.machines import play


def test_timers_for_the_same_time_fire_in_the_order_in_which_they_were_set(tmp_path):
    fired = []

    async def scene(_world):
        for number in range(20):
            asyncio.get_running_loop().call_at(1.0, fired.append, number)
        await asyncio.sleep(2)

    play(scene, tmp_path)
    assert fired == list(range(20))


def test_an_idle_connection_is_closed_after_virtual_seconds(tmp_path):
    open_ends = []

    async def scene(world):
        machine = world.machine("caller")
        url = (await world.mirror(machine))["mirror.url"]

        async def call(_stop):
            async with aiohttp.ClientSession() as session:
                async with session.get(url) as response:
                    await response.read()
                for seconds in (1, 60):
                    await asyncio.sleep(seconds)
                    open_ends.append(len(machine.site.connections))

        await machine.start(call).wait()

    play(scene, tmp_path)
    assert open_ends == [2, 0]
