"""A follower takes over; `benchmarks/reliability/takeover.py` does the same more often, and with the default lease."""

import asyncio
import shlex

import pytest

from tests.support.platforms import needs_loopback_range

from .takeovers import open_pair, takeovers

pytestmark = needs_loopback_range


@pytest.mark.slow(ci=False)
async def test_the_leader_dies_for_good_twice_and_is_cut_off_once(federation):
    found = await takeovers(federation, 2, 1, 0, "--takeover.lease", 4)
    assert max(kill["repeated"] for kill in found["kills"]) <= 1
    assert found["partitions"] == [{"leaders": 1}]
    assert (found["not_in_ledger"], found["undelivered"]) == (0, 0)


@pytest.mark.slow
async def test_the_follower_says_how_to_promote_it_and_the_old_leader_follows(federation):
    async with open_pair(federation, "--takeover.lease", 2, etcd=False) as pair:
        leader, follower = await pair.in_step()
        leader.program.kill()
        leader.program = None
        advice = await pair.until(lambda: follower.program.lines("is silent"), "advice")
        command = [*shlex.split(advice[-1].partition("fedgpt2 ")[2]), "--wallet.path", federation.wallets]
        other = federation.start("promote", [*command, "--wallet.name", leader.name])
        assert "--wallet.name" in await asyncio.to_thread(other.complaint, 2)
        own = federation.start("promote", [*command, "--wallet.name", follower.name])
        await asyncio.to_thread(own.ended)
        assert "leads in term 2" in own.out
        pair.start(leader)
        assert await pair.in_step() == (follower, leader)
        found = await pair.receipts()
    assert (found["not_in_ledger"], found["undelivered"]) == (0, 0)
