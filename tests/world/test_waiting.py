"""Where the time of a run goes besides training: into its start, its evaluations, and its stop."""

import pytest

from tests.support.platforms import needs_world
from tests.world import invariants
from tests.world.machines import kind_of
from tests.world.test_groups import together

pytestmark = [needs_world, pytest.mark.slow]


@pytest.fixture
def open_ended(flags):
    """A run without a length, which averages its weights and keeps the best."""
    del flags["tokens"]
    return flags | {"run.patience": 3, "run.eval_windows": 16}


def test_a_friend_on_a_slow_link_downloads_the_weights_only_once(run, flags):
    """At 20 Mbit/s, these weights would take a quarter of the host's step. On this link, they take several steps."""

    async def scene(world):
        host = world.machine("host", 128, link=2).train(flags | {"model.preset": "1x1x96x16x300"})
        friend = world.machine("friend", 128).join(host)
        await together(host, friend, 1)
        return list(host.records), friend.hotkey

    records, hotkey = run(scene)
    assert {kind_of(record) for record in records} == {"direct", "streaming"}
    downloads = [miner for record in records for miner in record.miners if miner.hotkey == hotkey]
    assert sum(not miner.admitted for miner in downloads) <= 2


@pytest.mark.parametrize(
    ("friends", "typed"),
    [(0, {}), (0, {"codec.profile": "lan"}), (1, {}), (1, {"codec.profile": "lan"})],
    ids=["direct", "alone with a codec", "pair", "pair with a codec"],
)
def test_evaluations_begin_soon_and_take_about_a_twentieth_of_the_hosts_time(run, open_ended, friends, typed):
    async def scene(world):
        batch = {"optimizer.batch": 512, "optimizer.first_batch": 512}
        host = world.machine("host", 128, link=8).train(open_ended | batch | typed)
        for number in range(friends):
            world.machine(f"friend{number}", 128, link=8).join(host)
        await host.wait(120)
        return [time for time, _ in host.best_losses]

    times = run(scene)
    seconds_of_one = 2 * 16 * 16 / 3 / 128  # both kinds of weights
    assert times[0] < 30
    assert 0.02 < len(times) * seconds_of_one / 120 < 0.06


def test_a_stop_measures_only_the_average_once_that_has_won(run, open_ended):
    async def scene(world):
        host = world.machine("host", 128).train(open_ended | {"optimizer.lr": 0.03, "run.eval_windows": 32})
        assert await host.until(lambda: len(host.best_losses) == 2, 400)
        await host.wait(8)
        began = world.now
        await host.end()
        return host.lines, world.now - began

    lines, seconds = run(scene)
    seconds_of_a_pass = 32 * 16 / 3 / 128
    assert any("the averaged weights" in line and "have a validation loss" in line for line in lines)
    assert seconds_of_a_pass <= seconds < 2 * seconds_of_a_pass


def test_a_stop_collects_the_steps_of_machines_whose_rounds_take_most_of_a_minute(run, flags):
    flags |= {"optimizer.batch": 640, "optimizer.first_batch": 640, "round.streaming": "on"}

    async def scene(world):
        host = world.machine("host", 8).train(flags)
        friend = world.machine("friend", 8).join(host)
        await together(host, friend, 7)
        await host.wait(2)
        began = world.now
        host.press_ctrl_c()
        await host.gone()
        return list(host.records), world.now - began

    records, seconds = run(scene)
    assert records[-2].seconds.total > 30
    assert not invariants.unsent_tokens(records).total()
    assert seconds < 60
