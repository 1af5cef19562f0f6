"""A miner that is stopped stays for its exact check, and so keeps all its credit."""

import asyncio
from functools import partial

import pytest

from tests.support.platforms import needs_world
from tests.world import invariants
from tests.world.checked import add_follower, draw, draws, rounds, slow_uploads, steer_draws
from tests.world.subnet import WorldSubnet
from tests.world.test_exact_checks import credited, is_just_drawn, openings, start, uploads_held

pytestmark = [needs_world, pytest.mark.slow]


def has_passed_its_last_draw(validator, miner):
    drawn = [record.round for record in validator.records if record.evidence.draws]
    return any(each.round == drawn[-1] and (each.cosine or 0) > 0.999 for each in openings(validator, miner))


def test_a_miner_that_is_stopped_just_after_a_draw_and_stays_away_keeps_its_credit(run, streaming):
    """The seed decides the draws, and a state takes the miner's link several seconds."""

    async def scene(world):
        flags = streaming | {"round.min_miners": 1, "rounds": 20, "model.preset": "1x1x96x16x300"}
        validator, miner, _, _ = start(world, flags)
        miner.site.up.rate /= 2
        assert await validator.until(lambda: len(validator.records) > 2 and is_just_drawn(validator, miner))
        await miner.end()
        await validator.wait()
        return validator, miner

    validator, miner = run(scene)
    assert credited(validator, miner) == 1
    assert not [*invariants.safety(validator, epochs=None)]


@pytest.mark.parametrize("kind", ["listed", "joined", "subnet", "followed"])
def test_a_miner_stays_for_a_long_upload_even_if_its_very_last_answer_is_drawn(run, streaming, kind):
    async def scene(world):
        wanted = steer_draws(world)
        slow_uploads(world, 70 if kind == "listed" else 15)
        flags = streaming | {"round.min_miners": 1, "ranking.proof": "exact"}
        follow = add_follower(world, flags) if kind == "followed" else None
        if kind == "subnet":
            subnet = WorldSubnet(world, tempo=30)
            validator = subnet.validate(world.machine("validator", 1e4, link=4), flags)
            miner, _ = (subnet.mine(world.machine(name, 64), {"data.source": flags["data.source"]}) for name in "ab")
        elif kind == "joined":
            validator = world.machine("validator", 1e4, link=4)
            validator.validate(flags | {"validator.invite": True, "data.share": True})
            miner, _ = (world.machine(name, 64).join(validator) for name in "ab")
        else:
            validator, miner, _, _ = start(world, flags)
        judges = [validator, follow(validator)] if follow else [validator]
        await rounds(validator, 8)
        wanted += [miner.hotkey] * 100
        await miner.end()
        left = world.now
        await rounds(validator, 4)
        return judges, miner, left

    judges, miner, left = run(scene)
    validator = judges[0]
    assert 1 <= len(draws(validator)) <= 4
    assert all(has_passed_its_last_draw(each, miner) for each in judges)
    assert credited(validator, miner) == 1
    assert any(line.startswith("uploading the weights for an exact check: ") for line in miner.lines)
    assert not any("still open" in line for line in miner.lines)
    assert not any(record.is_void for record in validator.records)
    timed = zip(validator.times, validator.records, strict=True)
    assert left < max(time for time, record in timed if record.evidence.openings) + 2


@pytest.mark.parametrize("min_miners", [1, 2], ids=["the only miner", "too few miners"])
def test_the_upload_needs_no_rounds(run, streaming, min_miners):
    async def scene(world):
        wanted = steer_draws(world)
        slow_uploads(world, 40)
        validator, miner, other, own = start(world, streaming | {"round.min_miners": min_miners})
        await draw(validator, wanted, miner)
        await other.kill()
        await validator.wait(10)
        await miner.end()
        assert not openings(validator, miner)
        await validator.end()
        other.mine(own)
        validator.validate(streaming | {"round.min_miners": 1, "axons": {"addresses": [other.axon]}})
        await rounds(validator, 2)
        return validator, miner

    validator, miner = run(scene)
    assert has_passed_its_last_draw(validator, miner)
    assert credited(validator, miner) == 1


def test_a_validator_that_is_stopped_with_its_miners_fetches_their_states_first(run, streaming):
    async def scene(world):
        wanted = steer_draws(world)
        slow_uploads(world, 30)
        validator, miner, other, own = start(world, streaming)
        await draw(validator, wanted, miner)
        await asyncio.gather(validator.end(), miner.end(), other.end())
        other.mine(own)
        validator.validate(streaming | {"round.min_miners": 1})
        assert await validator.until(partial(openings, validator, miner), 100)
        return validator, miner

    assert has_passed_its_last_draw(*run(scene))


def test_a_miner_saves_its_states_first_and_leaves_when_the_upload_stalls(run, streaming):
    async def scene(world):
        wanted = steer_draws(world)
        validator, miner, _, _ = start(world, streaming)
        with uploads_held():
            await draw(validator, wanted, miner)
            await validator.wait(0.2)
            validator.sleep(200)
            await miner.wait(5)
            began = world.now
            miner.press_ctrl_c()
            await miner.wait(0.1)
            assert miner.runs
            assert any(".open." not in path.name for path in miner.folder.glob("*/states/*"))
            await miner.gone()
            assert 30 < world.now - began < 90
            await validator.kill()
        return miner

    assert any("an exact check is still open" in line for line in run(scene).lines)
