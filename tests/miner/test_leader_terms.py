"""A miner works for the validator with the highest term, but only a validator's own choice can replace it."""

import asyncio
import threading

import pytest

from fedgpt2.errors import Reason, Refused
from tests.support.waiting import TIMEOUT

from .conftest import EXACT

pytestmark = pytest.mark.usefixtures("virtual_clock")


def order(validator, number, names, round=1, **changes):
    term = {"number": number, "validators": [each.signer.hotkey for each in names]}
    return validator.order(round, ext={"term": term}, **changes)


async def refusal(request):
    with pytest.raises(Refused) as caught:
        await request
    return caught.value.reason


async def finish(validator, order):
    """Post an order, and end it with a receipt."""
    work, _ = await validator.post(order)
    await validator.client.deliver_receipt(validator.receipt(work, order))


async def test_a_replaced_leader_is_refused_also_after_a_restart_until_it_leads_again(rig):
    async with rig() as miner:
        both = old, new = miner.validator(1), miner.validator(2)
        assert (await old.client.introduce()).knows_terms
        await finish(old, order(old, 1, both, 5, attempt=3))
        await finish(new, order(new, 2, both, 6))
    async with rig() as miner:
        both = old, new = miner.validator(1), miner.validator(2)
        late = order(old, 1, both, 6, attempt=3)
        assert await refusal(old.post(late)) is Reason.STALE_TERM
        assert await refusal(old.client.deliver_receipt(old.receipt("1" * 64, late))) is Reason.STALE_TERM
        await finish(old, order(old, 3, both, 2))  # a new term outweighs attempt and round
        assert await refusal(old.post(order(old, 3, both, 1))) is Reason.STALE_ORDER
        assert await refusal(old.post(order(old, 1, both, 9))) is Reason.STALE_TERM
        assert await refusal(new.post(order(new, 2, both, 7))) is Reason.STALE_TERM


async def test_the_first_of_two_validators_with_the_same_term_wins(rig):
    async with rig() as miner:
        both = first, second = miner.validator(1), miner.validator(2)
        await finish(first, order(first, 2, both))
        assert await refusal(second.post(order(second, 2, both))) is Reason.STALE_TERM
        await finish(first, order(first, 2, both, 2))


@pytest.mark.parametrize("with_term", [True, False])
async def test_a_validator_that_the_leader_has_not_named_cannot_replace_it(rig, with_term):
    async with rig() as miner:
        both = leader, other = miner.validator(1), miner.validator(2)
        await finish(other, order(other, 99, both))
        own = order(leader, 1, [leader]) if with_term else leader.order(1)
        await finish(leader, own)
        assert not order(other, 100, both).succeeds(own)


async def test_a_malformed_term_is_refused(rig):
    async with rig() as miner:
        validator = miner.validator()
        assert await refusal(validator.post(validator.order(ext={"term": 2}))) is Reason.BAD_MESSAGE


class Gated:
    """Computes true gradients, but only while `gate` is set."""

    def __init__(self):
        self.gate, self.begun, self.calls = threading.Event(), threading.Event(), 0

    def __call__(self, *arguments, **more):
        self.calls += 1
        self.begun.set()
        assert self.gate.wait(TIMEOUT)
        return EXACT(*arguments, **more)


@pytest.mark.slow
@pytest.mark.parametrize("finished", [False, True])
async def test_a_successor_that_orders_the_same_work_gets_it_without_a_second_computation(rig, finished):
    strategy = Gated()
    async with rig(strategy) as miner:
        both = old, new = miner.validator(1), miner.validator(2)
        first = await old.ask(order(old, 1, both))
        assert await asyncio.to_thread(strategy.begun.wait, TIMEOUT)
        if finished:
            strategy.gate.set()
            await old.answer(first)
        work, accepted = await new.post(order(new, 2, both, attempt=1))
        strategy.gate.set()
        answer = await new.answer(work)
        assert (accepted.lacks, answer.work_id, answer.receiver, strategy.calls) == ((), work, new.signer.hotkey, 1)
        assert (await new.fetch(answer)).any()
        assert await refusal(old.client.wait(first, 0)) is Reason.UNKNOWN_WORK
        other = await old.answer(await old.ask(order(old, 3, both, slot=1)))
        assert (other.blob != answer.blob, strategy.calls) == (True, 2)
