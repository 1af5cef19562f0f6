"""A validator without a miner of its own, and the remote miners that its `--axons` lists."""

import pytest

from fedgpt2.config import Model
from tests.support.platforms import needs_world
from tests.world import invariants
from tests.world.machines import kind_of
from tests.world.test_exact_checks import start
from tests.world.test_groups import together, why_idle, works

pytestmark = needs_world


def listed(world, flags, miners):
    """Start a validator for these miners, which are not started yet."""
    validator = world.machine("validator", 1e4, link=10)
    validator.link.set_result("")  # it invites nobody
    return validator.validate(flags | {"axons": [each.hotkey for each in miners]})


def call(miner, validator, flags=None):
    """Start a miner that connects to the validator."""
    miner.join(validator, {"validator": f"{validator.hotkey}@127.0.0.1:{validator.port}"} | (flags or {}))


def test_home_links_stream_from_round_2_on_and_no_round_waits_for_a_download(run, flags):
    async def scene(world):
        miners = [world.machine(f"miner{number}", 128) for number in range(3)]
        slow = world.machine("slow", 128, link=0.02)
        validator = listed(world, flags, [*miners, slow])
        for miner in (*miners, slow):
            call(miner, validator)
        assert await validator.until(lambda: len(validator.records) >= 3, 100)
        return validator, miners, slow

    validator, miners, slow = run(scene)
    first, *later = validator.records
    assert [kind_of(record) for record in (first, *later[:2])] == ["gradients", "streaming", "streaming"]
    assert not first.plan.transfers
    assert all(works(miner, first) for miner in miners)
    assert slow.hotkey in {miner.hotkey for miner in first.miners if miner.sent is None}
    weights = 4 * Model(flags["model.preset"]).shape.spec().parameters  # bytes in fp32
    assert max(miner.bytes_down for miner in first.miners) < 0.7 * weights


@pytest.mark.slow
@pytest.mark.parametrize("away", [0, 10], ids=["at once", "later"])
def test_a_miner_that_has_handed_in_its_steps_and_left_works_again_when_it_is_started_again(run, streaming, away):
    async def scene(world):
        validator, miner, _, own = start(world, streaming | {"round.min_miners": 1})
        await together(validator, miner, 3)
        await miner.end()
        assert not invariants.unsent_tokens(validator.records)[miner.hotkey]
        await validator.wait(away)
        assert not away or any("has left" in line for line in validator.lines)
        first = len(validator.records) + 1
        miner.mine(own)
        assert await validator.until(lambda: any(works(miner, record) for record in validator.records[first:]), 30)
        return validator

    assert all(miner.admitted for record in run(scene).records for miner in record.miners)


@pytest.mark.slow
def test_rounds_do_not_grow_for_one_of_two_miners_that_has_stopped_answering(run, streaming):
    async def scene(world):
        validator, miner, other, _ = start(world, streaming | {"round.min_miners": 1})
        await together(validator, miner, 6)
        miner.device.rate /= 10_000
        assert await validator.until(lambda: why_idle(miner), 60)
        await validator.wait(10)
        return validator, other

    validator, other = run(scene)
    assert all(record.applied and works(other, record) for record in validator.records)
    assert not [*invariants.steady_steps(validator)]


UNLOGGED = {"gradient.log": "off"}


@pytest.mark.slow
def test_miners_without_a_log_wait_while_the_others_stream_and_work_when_these_have_left(run, flags):
    async def scene(world):
        able = [world.machine(f"able{number}", 256) for number in range(2)]
        weak = [world.machine(f"weak{number}", 16) for number in range(3)]
        validator = listed(world, flags, able + weak)
        for miner in able + weak:
            call(miner, validator, UNLOGGED if miner in weak else None)
        assert await validator.until(lambda: len(validator.records) >= 12, 200)
        together = list(validator.records)
        for miner in able:
            await miner.end()
        assert await validator.until(lambda: all(works(miner, validator.records[-1]) for miner in weak), 200)
        return validator, able, weak, together

    validator, able, weak, together = run(scene)
    assert all(works(miner, record) for record in together[:5] for miner in weak)
    for record in together[7:]:
        assert kind_of(record) == "streaming"
        assert record.applied
        assert {miner.hotkey for miner in record.miners} == {miner.hotkey for miner in able}
    assert all("no work log" in why_idle(miner) for miner in weak)
    assert sum("waits meanwhile" in line for line in validator.lines) == len(weak)
    assert kind_of(validator.records[-1]) == "gradients"


@pytest.mark.slow
def test_miners_without_a_log_that_do_most_of_the_work_keep_gradients_and_the_operator_is_told(run, flags):
    async def scene(world):
        stranger = world.machine("stranger", 128, link=0.2)
        weak = [world.machine(f"weak{number}", 128, link=0.2) for number in range(3)]
        validator = listed(world, flags, [stranger, *weak])
        for miner in (stranger, *weak):
            call(miner, validator, UNLOGGED if miner in weak else None)
        assert await validator.until(lambda: len(validator.records) >= 12, 200)
        return validator, weak

    validator, weak = run(scene)
    assert {kind_of(record) for record in validator.records} == {"gradients"}
    assert all(works(miner, validator.records[-1]) for miner in weak)
    assert sum("keep it from Streaming DiLoCo" in line for line in validator.lines) == 1
