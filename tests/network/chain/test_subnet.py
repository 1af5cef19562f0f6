"""The requests to a subnet, through bittensor's own client."""

import asyncio
from dataclasses import replace

import pytest
from bittensor import Client
from bittensor.result import RpcConnectionError

from fedgpt2.config import Chain
from fedgpt2.errors import ChainError, TooEarlyError, UsageError
from fedgpt2.network.chain.neurons import Neuron, check_permit
from fedgpt2.network.chain.subnet import Subnet, open_subnet, poll

from .fake_chain import NETUID


async def test_a_published_address_is_listed(subnet, chain, signers):
    await subnet.publish(signers[1], "203.0.113.5", 8091)
    listed = await subnet.neurons()
    assert listed[:2] == [
        Neuron(0, signers[0].hotkey, None, True, stake=1000.0, permit_at=1080),
        Neuron(1, signers[1].hotkey, "203.0.113.5:8091", False),
    ]
    with pytest.raises(TooEarlyError):
        await subnet.publish(signers[1], "203.0.113.6", 8091)
    chain.block += chain.serving_rate_limit
    await subnet.publish(signers[1], "203.0.113.6", 8091)
    assert (await subnet.neurons())[1].axon == "203.0.113.6:8091"


async def test_weights_arrive_as_integers_and_not_too_often(subnet, chain, signers):
    await subnet.set_weights(signers[0], {1: 0.5, 2: 0.3, 4: 0.2})
    ((_, hotkey, arrived),) = chain.weights
    assert hotkey == signers[0].hotkey
    assert arrived == {signers[1].hotkey: 65535, signers[2].hotkey: 39321, signers[4].hotkey: 26214}
    async with Client("test", substrate=chain) as client:  # how consensus uses them
        assert (await client.read("weights", netuid=NETUID))[0] == pytest.approx({1: 0.5, 2: 0.3, 4: 0.2})
    chain.block += chain.weights_rate_limit - 1
    with pytest.raises(TooEarlyError):
        await subnet.set_weights(signers[0], {1: 1.0})
    chain.block += 1
    await subnet.set_weights(signers[0], {1: 1.0})
    assert len(chain.weights) == 2


async def test_weights_are_encrypted_if_the_subnet_requires_it(subnet, chain, signers):
    chain.commit_reveal = True
    await subnet.set_weights(signers[0], {1: 0.5, 2: 0.5})
    assert not chain.weights
    (commit,) = chain.commits
    assert len(commit[2]) > 100


async def test_a_hotkey_publishes_a_few_texts_in_an_epoch(subnet, chain, signers):
    await subnet.commit(signers[0], "older")
    chain.block += 1
    await subnet.commit(signers[0], "term 2 ü")
    assert await subnet.commitments() == {signers[0].hotkey: (chain.block, "term 2 ü")}
    chain.neuron(signers[0].hotkey).space = chain.block // chain.tempo, 3001
    with pytest.raises(ChainError, match="SpaceLimitExceeded"):
        await subnet.commit(signers[0], "one too many")


async def test_errors_are_one_line(subnet, chain, signers):
    with pytest.raises(ChainError, match=r"^NeuronNoValidatorPermit$"):
        await subnet.set_weights(signers[1], {2: 1.0})
    with pytest.raises(ChainError, match="no validator permit"):
        check_permit(await subnet.neurons(), signers[1].hotkey)
    with pytest.raises(ChainError, match="is not registered"):
        check_permit([], signers[0].hotkey)
    with pytest.raises(ChainError, match="no such subnet"):
        await Subnet(Chain(netuid=NETUID + 1, network="test"), chain).neurons()
    for failure in (RpcConnectionError("connection refused"), KeyError("tempo"), ConnectionResetError("reset")):
        chain.failure = failure
        with pytest.raises(ChainError, match=r"connection refused|tempo|reset"):
            await subnet.neurons()


async def test_the_event_loop_never_waits_for_the_chain(subnet, chain):
    chain.unblocked.clear()
    with pytest.raises(ChainError, match=r"no answer within 0\.5 s"):
        await Subnet(replace(subnet.config, request_seconds=0.5), chain).neurons()
    assert chain.calls == 0  # its thread is still blocked
    chain.unblocked.set()


async def test_an_outage_is_two_lines(subnet, chain):
    said, updates = [], asyncio.Queue()

    async def update(neurons):
        await updates.put(neurons)

    chain.failure = RpcConnectionError("connection refused")
    polling = asyncio.create_task(poll(subnet, update, said.append))
    while chain.calls < 4:  # noqa: ASYNC110  (counted in other threads)
        await asyncio.sleep(0.02)
    assert updates.empty()
    chain.failure = None
    for _ in range(2):
        await updates.get()
    await asyncio.sleep(0.05)
    polling.cancel()
    name = f"subnet {NETUID} of test"
    assert said == [f"{name}: connection refused; trying again every 0.1 s", f"{name}: works again"]


def test_the_main_chain_is_never_used_by_accident():
    assert open_subnet(Chain()) is None
    with pytest.raises(UsageError, match=r"--chain\.network"):
        Chain(netuid=3)
    with pytest.raises(UsageError, match=r"--chain\.netuid"):
        Chain(network="finney")
    with pytest.raises(UsageError, match="Unknown network 'tets'"):
        open_subnet(Chain(netuid=3, network="tets"))
