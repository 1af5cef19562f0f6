"""A miner that works for two validators, over real sockets: turns, and what it keeps of each run."""

import asyncio
from types import SimpleNamespace

import pytest

from fedgpt2.config import Limits, MinerLimits
from fedgpt2.errors import Reason
from fedgpt2.network.link.connected_miner import ConnectedMiner
from fedgpt2.network.link.http_link import DialLink
from fedgpt2.network.link.interface import IssuedOrder, Traffic
from fedgpt2.protocol.digests import work_id
from tests.support.waiting import TIMEOUT

from .test_jobs import refused, slow, started  # noqa: F401

pytestmark = pytest.mark.usefixtures("virtual_clock")


def offer(validator, order):
    """Begin to send an order as a validator does; returns its `task` and `traffic`."""
    envelope, miner = validator.signer.seal("order", order), ConnectedMiner(validator.miner.hotkey, "axon")
    issued, traffic = IssuedOrder(miner, order, envelope, work_id(envelope.payload), 64), Traffic()
    link = DialLink(validator.client, miner, Limits())
    sending = link.offer(issued, validator.blobs, traffic, lambda size: memoryview(bytearray(size)))
    return SimpleNamespace(task=asyncio.create_task(sending), traffic=traffic)


async def until(condition):
    async with asyncio.timeout(TIMEOUT):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.01)


async def test_an_order_waits_until_the_answer_before_it_is_fetched_and_not_for_its_receipt(rig, slow):  # noqa: F811
    async with rig(slow) as miner:
        first, second = miner.validator(1), miner.validator(2)
        work = await first.ask(first.order(0))
        waiting = offer(second, second.order(0))
        await until(lambda: waiting.traffic.queued)
        slow.let_go.set()
        contribution, answered = await first.answer(work), waiting.traffic.elapsed()
        assert waiting.traffic.queued
        await first.fetch(contribution)
        assert (await waiting.task).contribution.receiver == second.signer.hotkey
        assert answered < waiting.traffic.waited < waiting.traffic.sent
        assert not waiting.traffic.queued


async def test_new_orders_do_not_lengthen_a_turn(rig, slow):  # noqa: F811
    async with rig(slow) as miner:
        first, second = miner.validator(1), miner.validator(2)
        await first.post(first.order(0))
        waiting = offer(second, second.order(0))
        await until(lambda: waiting.traffic.queued)
        await refused(first.post(first.order(1)), Reason.BUSY)
        slow.let_go.set()
        await waiting.task


async def test_a_turn_that_is_too_long_ends_only_if_another_validator_waits(rig, slow):  # noqa: F811
    async with rig(slow, limits=MinerLimits(turn_seconds=0.1)) as miner:
        first, second = miner.validator(1), miner.validator(2)
        large = offer(first, first.order(0, budget_seconds=86_400.0))
        await started(slow)
        await asyncio.sleep(0.2)
        assert not slow.stopped
        waiting = offer(second, second.order(0))
        await until(lambda: slow.stopped)
        slow.let_go.set()
        await waiting.task
        await asyncio.wait({large.task})  # it fails as late, or has its next turn
        assert large.task.exception() is None or large.task.exception().reason is Reason.LATE


@pytest.mark.slow
@pytest.mark.parametrize(("memory", "sent_again"), [(1 << 40, False), (1 << 20, True)])
async def test_each_run_finds_its_weights_again_if_the_memory_allows(rig, monkeypatch, memory, sent_again):
    monkeypatch.setattr("fedgpt2.miner.workspace.physical_memory", lambda: memory)
    async with rig() as miner:
        validators = miner.validator(1), miner.validator(2)  # with the same run id
        for number in (0, 1):
            for seed, validator in enumerate(validators):
                order = validator.order(number, seed=seed)
                sending = offer(validator, order)
                await sending.task
                assert (sending.traffic.bytes_down > order.state[0].length) is (sent_again or not number)


async def test_a_validator_that_takes_over_a_run_gets_its_turn_and_its_weights(rig, slow, signers):  # noqa: F811
    def term(number):
        return {"term": {"number": number, "validators": [signer.hotkey for signer in signers[1:]]}}

    async with rig(slow) as miner:
        old, new = miner.validator(1), miner.validator(2)
        await old.ask(old.order(0, ext=term(1)))
        await started(slow)
        work, accepted = await new.post(new.order(0, ext=term(2)))
        assert accepted.lacks == ()
        slow.let_go.set()
        assert (await new.answer(work)).receiver == new.signer.hotkey
