"""A subnet in memory, and keys."""

import pytest
from bittensor_core import Keypair

from fedgpt2.config import Chain
from fedgpt2.network.chain.subnet import Subnet
from fedgpt2.protocol.identity.signing import Signer

from .fake_chain import NETUID, FakeChain, offline_client


@pytest.fixture(autouse=True)
def _offline(tmp_path):
    with offline_client(tmp_path):
        yield


@pytest.fixture(scope="session")
def signers():
    """Five keys; the first is the validator's."""
    return [Signer(Keypair.create_from_uri(f"//Neuron{number}")) for number in range(5)]


@pytest.fixture
def chain(signers):
    """A subnet on which all keys are registered; the first has a validator permit."""
    chain = FakeChain()
    for number, signer in enumerate(signers):
        chain.register(signer.hotkey, permit=number == 0)
    return chain


@pytest.fixture
def subnet(chain):
    """The program's view of it."""
    return Subnet(Chain(netuid=NETUID, network="test", poll_seconds=0.1, request_seconds=30.0), chain)
