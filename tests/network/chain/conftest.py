"""A subnet in memory, and keys."""

import bittensor_core
import pytest
from bittensor_core import Keypair

from fedgpt2.config import Chain
from fedgpt2.network.chain.subnet import Subnet
from fedgpt2.protocol.identity.signing import Signer

from .fake_chain import NETUID, PLAINTEXTS, FakeChain


@pytest.fixture(autouse=True)
def _home(tmp_path, monkeypatch):
    """bittensor stores the symbols of tokens in the home directory."""
    monkeypatch.setenv("BTCLI_TOKEN_SYMBOLS_CACHE", str(tmp_path / "symbols.json"))


@pytest.fixture(autouse=True)
def _drand(monkeypatch):
    """The fake chain learns what bittensor encrypts, so that it can reveal it."""
    encrypt = bittensor_core.get_encrypted_commit_v2

    def watched(**given):
        commit, reveal_round = encrypt(**given)
        PLAINTEXTS[bytes(commit)] = given["uids"], given["weights"], given["version_key"]
        return commit, reveal_round

    monkeypatch.setattr(bittensor_core, "get_encrypted_commit_v2", watched)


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
