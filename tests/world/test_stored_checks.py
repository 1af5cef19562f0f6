"""Open exact checks survive a restart of a validator, and no miner can get one cancelled."""

import asyncio
import shutil
from functools import partial
from unittest import mock

import pytest

import fedgpt2
from fedgpt2.training.gradient.work_log_writer import LogWriter
from fedgpt2.validator.audit.stored_checks import CheckFiles
from tests.support.platforms import needs_world
from tests.world.checked import add_follower, draw, draws, rounds, steer_draws
from tests.world.test_exact_checks import credited, openings, start, uploads_held

pytestmark = [needs_world, pytest.mark.slow]


@pytest.fixture
def rarely_saved(streaming):
    """Only a stop writes a checkpoint."""
    return streaming | {"checkpoint.every": 1000, "round.min_miners": 1}


async def stopped_with_a_check(world, flags):
    """Return a stopped validator, a miner whose state it has yet to fetch, and the list of `steer_draws`."""
    wanted = steer_draws(world)
    validator, miner, _, _ = start(world, flags)
    with uploads_held():
        await draw(validator, wanted, miner)
        await validator.end()
    validator.records.clear()
    return validator, miner, wanted


async def outcome(validator, miner):
    assert await validator.until(partial(openings, validator, miner), 100)
    first = openings(validator, miner)[0]
    return "passed" if (first.cosine or 0) > 0.999 else first.outcome


@pytest.mark.parametrize("from_backup", [False, True])
def test_a_check_goes_on_after_a_restart_and_its_files_go_afterwards(run, rarely_saved, from_backup):
    async def scene(world):
        validator, miner, _ = await stopped_with_a_check(world, rarely_saved)
        folder = world.folder / "copy" if from_backup else validator.folder
        if from_backup:
            fedgpt2.backup(validator.folder, folder)
        assert await outcome(validator.validate(rarely_saved | {"run.dir": str(folder)}), miner) == "passed"
        await validator.end()
        assert not [*folder.glob("checks/*")]
        assert credited(validator, miner) == 1

    run(scene)


@pytest.mark.parametrize("since", ["uploaded", "replaced", "replaced and uploaded"])
def test_a_crash_reopens_a_check_whose_state_the_miner_can_no_longer_send(run, rarely_saved, since):
    async def scene(world):
        validator, miner, wanted = await stopped_with_a_check(world, rarely_saved)
        validator.validate(rarely_saved)
        if "replaced" in since:
            with uploads_held():
                await draw(validator, wanted, miner)
                await rounds(validator, 1)
        if "uploaded" in since:
            assert await outcome(validator, miner) == "passed"
            await miner.end()
        await validator.kill()
        validator.records.clear()
        assert await outcome(validator.validate(rarely_saved), miner) == "passed"
        assert any("no checkpoint" in line for line in validator.lines)
        await validator.end()
        assert credited(validator, miner) == 1
        assert not any(line.at_stake for line in fedgpt2.open_run(validator.folder).ranking())

    run(scene)


@pytest.mark.parametrize("files", ["none", "damaged"])
def test_a_check_without_usable_files_is_cancelled_at_no_cost(run, rarely_saved, files):
    async def scene(world):
        validator, miner, _ = await stopped_with_a_check(world, rarely_saved)
        if files == "none":
            shutil.rmtree(validator.folder / "checks")
        for path in validator.folder.glob("checks/" + "?" * 64):
            path.write_bytes(path.read_bytes()[::-1])
        assert await outcome(validator.validate(rarely_saved), miner) == "cancelled"
        await validator.end()
        assert credited(validator, miner) == 1

    run(scene)


def test_another_leader_takes_over_no_check(run, rarely_saved):
    validator, miner, _ = run(partial(stopped_with_a_check, flags=rarely_saved))
    (number,) = (each.round for each in fedgpt2.open_run(validator.folder).records() if each.evidence.draws)
    load = partial(CheckFiles(validator.folder / "checks").load, allocate=lambda size: memoryview(bytearray(size)))
    assert load({miner.hotkey: number}, validator.hotkey)
    assert not load({miner.hotkey: number}, "another")


def test_a_cheat_that_names_unknown_weights_after_a_restart_gets_no_check_cancelled(run, rarely_saved):
    name_weights = LogWriter.name_weights

    def unknown(log, _base, *more):
        name_weights(log, "ab" * 32, *more)

    async def scene(world):
        validator, cheat, wanted = await stopped_with_a_check(world, rarely_saved)
        wanted += [cheat.hotkey] * 3
        with uploads_held(), mock.patch.object(LogWriter, "name_weights", unknown):
            assert await outcome(validator.validate(rarely_saved), cheat) == "missing"

    run(scene)


def test_a_cheat_that_comes_just_for_a_restart_is_checked_at_once(run, rarely_saved):
    name_weights = LogWriter.name_weights

    def unknown(log, _base, *more):
        name_weights(log, "ab" * 32, *more)

    async def scene(world):
        wanted = steer_draws(world)
        validator, cheat, _, own = start(world, rarely_saved)
        await rounds(validator, 4)
        await cheat.end()
        await rounds(validator, 5)
        await validator.end()
        validator.records.clear()
        wanted.append(cheat.hotkey)
        with mock.patch.object(LogWriter, "name_weights", unknown):
            cheat.mine(own)
            await asyncio.sleep(10)
            assert await outcome(validator.validate(rarely_saved), cheat) == "missing"
        assert openings(validator, cheat)[0].round <= validator.records[1].round

    run(scene)


def test_an_honest_miner_whose_steps_began_before_a_crash_loses_nothing(run, streaming):
    async def never(*_):
        await asyncio.Event().wait()

    async def scene(world):
        wanted = steer_draws(world)
        flags = streaming | {"checkpoint.every": 1}
        validator, miner, _, _ = start(world, flags)
        await rounds(validator, 6)
        with mock.patch("fedgpt2.network.link.http_link.DialLink.offer", never):
            await validator.wait(5)  # the miner has worked ahead for an order that never leaves
            await validator.kill()
        wanted += [miner.hotkey] * 4
        await rounds(validator.validate(flags), 7)
        assert 0 < len(draws(validator)) < 4
        assert all(each.cosine > 0.999 for each in openings(validator, miner))
        await validator.end()
        assert credited(validator, miner) == 1

    run(scene)


@pytest.mark.parametrize(("misses_the_end", "expected"), [(False, "passed"), (True, "cancelled")])
def test_a_follower_keeps_a_check_across_its_restart(run, streaming, misses_the_end, expected):
    async def scene(world):
        wanted = steer_draws(world)
        follow = add_follower(world, streaming)
        validator, miner, _, _ = start(world, streaming)
        follower = follow(validator)
        await rounds(follower, 4)
        with uploads_held():
            await draw(follower, wanted, miner)
            await follower.kill()
            if not misses_the_end:
                await rounds(follow(validator), 2)
        assert await outcome(validator, miner) == "passed"
        if misses_the_end:
            await rounds(validator, 3)
            follow(validator)
        assert await outcome(follower, miner) == expected

    run(scene)


def test_stalling_until_the_end_of_the_run_counts_as_missing_for_a_follower_too(run, streaming):
    async def scene(world):
        wanted = steer_draws(world)
        flags = streaming | {"rounds": 12, "round.deadline": 30}
        follow = add_follower(world, flags)
        validator, miner, _, _ = start(world, flags)
        follower = follow(validator)
        with uploads_held():
            await draw(follower, wanted, miner)
            assert await outcome(validator, miner) == await outcome(follower, miner) == "missing"

    run(scene)


@pytest.mark.parametrize("drawn_in", [6, 8])
def test_a_stop_during_the_last_round_cancels_nothing(run, streaming, drawn_in):
    async def scene(world):
        wanted = steer_draws(world)
        flags = streaming | {"rounds": 8}
        validator, miner, _, _ = start(world, flags)
        with uploads_held():
            await rounds(validator, drawn_in - 1)
            wanted.append(miner.hotkey)
            await validator.wait(30)
            await validator.end()
        assert not openings(validator, miner)
        assert await outcome(validator.validate(flags | {"rounds": 10}), miner) == "passed"

    run(scene)
