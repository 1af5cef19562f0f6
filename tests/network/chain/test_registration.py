"""How a miner keeps its published address and its list of validators current."""

from dataclasses import replace

import pytest

from fedgpt2.config import Axon, MinerChain, MinerConfig
from fedgpt2.errors import ChainError, UsageError
from fedgpt2.miner.program import check_network
from fedgpt2.miner.registration import Registration, public_address
from fedgpt2.miner.time_sharing import Turns
from fedgpt2.protocol.identity.signing import Authenticator
from fedgpt2.validator.subnet.polling import too_little_stake

from .fake_chain import NETUID, OWNER

CONFIG = MinerConfig(axon=Axon(host="0.0.0.0"), chain=MinerChain(netuid=NETUID, network="test", axon="5.6.7.8:80"))


def registration(config, subnet, signer, said, turns=None):
    """The registration of a miner, and its list of accepted callers."""
    authenticator = Authenticator(signer.hotkey, allowed=frozenset(), proxies=False)
    return Registration(config, subnet, signer, authenticator, turns or Turns(), 8091, said.append), authenticator


async def test_an_address_is_published_when_it_differs(subnet, chain, signers):
    said = []
    registered, _ = registration(CONFIG, subnet, signers[1], said)
    for _ in range(3):
        await registered.update(await subnet.neurons())
    assert said == [f"subnet {NETUID} of test: published 5.6.7.8:80 as the address of this miner"]
    chain.neuron(signers[1].hotkey).port = 81  # by another program with this hotkey
    chain.block += chain.serving_rate_limit
    await registered.update(await subnet.neurons())
    assert (await subnet.neurons())[1].axon == "5.6.7.8:80"
    assert not chain.refused


async def test_the_subnets_validators_are_accepted_while_they_have_a_permit(subnet, chain, signers):
    registered, authenticator = registration(CONFIG, subnet, signers[1], [])
    await registered.update(await subnet.neurons())
    assert authenticator.allowed == {signers[0].hotkey}
    chain.neuron(signers[0].hotkey).permit, chain.neuron(signers[2].hotkey).permit = False, True
    await registered.update(await subnet.neurons())
    assert authenticator.allowed == {signers[2].hotkey}


async def test_validators_above_the_floor_share_the_miner_by_stake(subnet, chain, signers):
    turns, hotkeys = Turns(), [signers[number].hotkey for number in (0, 2, 3)]
    registered, authenticator = registration(CONFIG, subnet, signers[1], [], turns)
    for hotkey, stake in zip(hotkeys, (700.0, 291.0, 9.0), strict=True):
        chain.neuron(hotkey).permit, chain.neuron(hotkey).stake = True, stake
    chain.neuron(signers[4].hotkey).stake = 5000.0  # without a permit
    await registered.update(await subnet.neurons())
    assert turns.stakes == pytest.approx({hotkeys[0]: 0.7, hotkeys[1]: 0.291})
    assert authenticator.allowed == set(hotkeys[:2])
    assert "add stake" in too_little_stake(await subnet.neurons(), hotkeys[2])
    chain.neuron(hotkeys[2]).stake = 11.0
    await registered.update(await subnet.neurons())
    assert authenticator.allowed == set(hotkeys)
    assert too_little_stake(await subnet.neurons(), hotkeys[2]) is None


async def test_named_validators_are_the_only_ones(subnet, signers):
    chosen = replace(CONFIG, axon=replace(CONFIG.axon, validators=(signers[3].hotkey,)))
    registered, authenticator = registration(chosen, subnet, signers[1], [])
    authenticator.allowed = frozenset(chosen.axon.validators)
    await registered.update(await subnet.neurons())
    assert authenticator.allowed == {signers[3].hotkey}


async def test_a_miner_of_the_owner_says_once_that_it_earns_nothing(subnet, chain, signers):
    chain.neuron(signers[1].hotkey).coldkey, said = OWNER, []
    registered, _ = registration(CONFIG, subnet, signers[1], said)
    for _ in range(2):
        await registered.update(await subnet.neurons())
    assert sum("earns nothing" in line for line in said) == 1


async def test_a_miner_that_is_not_registered(subnet, chain, signers):
    chain.deregister(signers[1].hotkey)
    registered, _ = registration(CONFIG, subnet, signers[1], [])
    with pytest.raises(ChainError, match=f"{signers[1].hotkey} is not registered"):
        await registered.update(await subnet.neurons())


def test_what_is_published():
    here = replace(CONFIG, chain=replace(CONFIG.chain, axon=""))
    address = public_address(here, 8091)
    assert (address.port, address.host in ("0.0.0.0", "127.0.0.1")) == (8091, False)


def test_an_address_that_nobody_can_reach(signers):
    local = replace(CONFIG, axon=Axon(), chain=replace(CONFIG.chain, axon=""))
    with pytest.raises(UsageError, match=r"--axon\.host 0\.0\.0\.0"):
        check_network(local)
    with pytest.raises(UsageError, match=r"--chain\.axon .*not HOST:PORT"):
        check_network(replace(CONFIG, chain=replace(CONFIG.chain, axon=signers[0].hotkey)))
    with pytest.raises(UsageError, match="--validator"):
        check_network(replace(CONFIG, validator=f"{signers[0].hotkey}@5.6.7.8:8089"))
    check_network(CONFIG)
