"""On a subnet, the chain chooses the leader."""

import pytest

from fedgpt2.config import Chain
from fedgpt2.network.chain.subnet import Subnet
from fedgpt2.protocol.following import Mandate
from fedgpt2.validator.followers.takeover.chain import ChainElection
from tests.network.chain.fake_chain import NETUID, FakeChain

from .conftest import Node, at_round, until

pytestmark = pytest.mark.usefixtures("virtual_clock")


def subnet_of(*nodes):
    chain = FakeChain()
    for node in nodes:
        chain.register(node.hotkey, permit=True)
    return chain, Subnet(Chain(NETUID, "test", poll_seconds=0.2), chain)


async def test_a_follower_in_step_takes_over_and_the_old_leader_follows(nodes):
    async with nodes(2) as (config, a, b):
        _, subnet = subnet_of(a, b)
        for node in (a, b):
            node.start(config, subnet=subnet, lease=1.0)
        await until(lambda: a.leads(1) and b.follows(a, 1))
        await at_round(5, 1, a, b)
        await a.die()
        await until(lambda: b.leads(2))
        await b.die()
        a.start(config, (1, 5), subnet, lease=0.4)  # only the chain can tell it that it was replaced
        await until(lambda: a.says("may have trained beyond"))
        assert a.role is None
        b.start(config, (2, 7), subnet, lease=1.0)
        await until(lambda: b.leads(2) and a.follows(b, 2))


async def test_the_earlier_claim_wins_and_only_listed_validators_with_a_permit_count(tmp_path):
    a, b, c, stranger = everyone = [Node(name, 1, tmp_path) for name in "ABCD"]
    chain, subnet = subnet_of(*everyone)
    chain.neuron(c.hotkey).permit = False
    for node, term in ((b, 2), (a, 2), (c, 8), (stranger, 9)):
        chain.block += 1
        await subnet.commit(node.signer, f"fedgpt2 leads default in term {term}")
    elections = [ChainElection(subnet, node.signer, "default", [a.hotkey, b.hotkey, c.hotkey]) for node in (a, b)]
    assert await elections[0].read() == Mandate(2, b.hotkey)
    assert not await elections[0].claim(Mandate(2, a.hotkey))
    claims = [election.claim(Mandate(3, node.hotkey)) for election, node in zip(elections, (a, b), strict=True)]
    assert sorted([await claim for claim in claims]) == [False, True]
