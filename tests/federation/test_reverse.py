"""Miners that connect themselves, because the validator cannot reach them."""

import pytest

from fedgpt2.config import Wallet
from fedgpt2.protocol.identity.wallet import open_hotkey

from .federation import free_port


@pytest.fixture
def hotkeys(federation):
    """The hotkeys of the validator and of the miner R1; both must exist, because the miner may be anywhere."""
    wallets = (Wallet("validator", "default", str(federation.wallets)), Wallet("miners", "R1", str(federation.wallets)))
    return [open_hotkey(wallet, create=True, notice=str).ss58_address for wallet in wallets]


def connecting(federation, validator, port, **how):
    """A miner that connects to the validator."""
    flags = [
        "miner",
        "--wallet.name",
        "miners",
        "--wallet.hotkey",
        "R1",
        "--validator",
        f"{validator}@127.0.0.1:{port}",
    ]
    flags += [*federation.common(), "--gradient.precision", "fp32", "--run.dir", federation.folder / "R1"]
    return federation.start("R1", flags, **how)


@pytest.mark.slow(ci=False)
def test_it_trains_beside_one_that_the_validator_reaches(federation, miners, hotkeys):
    port = free_port()
    miner = connecting(federation, hotkeys[0], port)
    miner.wait_for("cannot connect: ")  # the validator has not started yet
    both = ("--round.min_miners", 2)
    validator = federation.validator([hotkeys[1], miners[0]], "--validator.port", port, *both, rounds=4)
    validator.ended()
    for row in federation.rows():
        assert {each["status"] for each in row["miners"]} == {"admitted"}
        assert hotkeys[1] in {each["axon"] for each in row["miners"]}
    miner.interrupt()


@pytest.mark.slow
def test_only_the_named_miners_may_connect(federation, miners, hotkeys):
    port = free_port()
    stranger = miners[1].hotkey
    validator = federation.validator([stranger, miners[0]], "--validator.port", port, rounds=0)
    refused = connecting(federation, hotkeys[0], port)
    assert "cannot connect" in refused.wait_for("is not among the callers")
    refused.interrupt()
    validator.interrupt()
