"""A validator without a miner of its own, and the remote miners that its `--axons` lists."""

from fedgpt2.config import Model
from tests.platforms import needs_world
from tests.world.machines import kind_of
from tests.world.test_groups import works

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
