"""Steer the exact checks of a scene: who is drawn, and how long an upload takes."""

import asyncio
from unittest import mock

from fedgpt2.protocol.pay import Draw
from fedgpt2.system.free_ports import free_ports
from fedgpt2.validator.audit.open_checks import Upload


def steer_draws(world):
    """Return a list of hotkeys. Each entry draws the first step of one answer of its miner; nobody else is drawn."""
    wanted = []

    def draw_steps(admitted, _collateral, _seed):
        drawn = [each for each in admitted if each.steps and each.hotkey in wanted]
        for each in drawn:
            wanted.remove(each.hotkey)
        return tuple(Draw(each.hotkey, 0, each.steps.steps[0].state) for each in drawn)

    world.patches.enter_context(mock.patch("fedgpt2.validator.exact_checks.draw_steps", draw_steps))
    return wanted


def slow_uploads(world, seconds):
    """Let each upload take about so many seconds, in steady pieces."""
    pull = Upload.pull

    async def slowly(upload, read, _max_bytes):
        await asyncio.sleep(1)
        await pull(upload, read, upload.buffer.nbytes // seconds + 1)

    world.patches.enter_context(mock.patch.object(Upload, "pull", slowly))


def draws(validator):
    return [each for record in validator.records for each in record.evidence.draws or ()]


async def rounds(validator, count):
    """Wait for so many further rounds."""
    until = len(validator.records) + count
    assert await validator.until(lambda: len(validator.records) >= until, 300)


async def draw(validator, wanted, miner):
    """Draw `miner` once, when it has taken some steps, and wait until that is committed."""
    assert await validator.until(lambda: len(validator.records) >= 4, 300)
    before = len(draws(validator))
    wanted.append(miner.hotkey)
    assert await validator.until(lambda: len(draws(validator)) > before, 100)


def add_follower(world, flags):
    """Add a follower to a validator's `flags`; return a function that starts it, given that validator."""
    follower = world.machine("follower", 1e4, link=4)
    (port,) = free_ports(1)
    flags |= {"followers.port": port, "followers.hotkeys": [follower.hotkey]}
    data = {"data.source": flags["data.source"]}
    return lambda leader: follower.validate(data | {"follow": f"{leader.hotkey}@127.0.0.1:{port}"})
