"""What `fedgpt2 doctor` says about a subnet."""

import json

import pytest

from fedgpt2.cli.main import main
from fedgpt2.network.chain.subnet import Subnet
from fedgpt2.system.free_ports import free_ports
from fedgpt2.tools.doctor import miner, validator

from .fake_chain import NETUID, OWNER, FakeChain
from .test_run import HOST, create_key


@pytest.mark.slow
def test_the_pay_of_the_owners_hotkeys_is_burned_and_the_doctor_says_so(tmp_path, capsys, monkeypatch):
    chain, keys = FakeChain(), {role: create_key(tmp_path, role, "wallet") for role in ("validator", "miner")}
    chain.register(keys["validator"], permit=True, coldkey=OWNER, row={1: 65535}, updated=chain.block)
    chain.register(keys["miner"], coldkey=OWNER, ip=0x7F000002, port=free_ports(1)[0])
    for module in (miner, validator):
        monkeypatch.setattr(module, "open_subnet", lambda config: Subnet(config, chain))
    own = {"miner": ["--axon.host", HOST, "--axon.port", "0", "--chain.axon", f"{HOST}:1"], "validator": []}

    def about_pay(role):
        flags = ["--chain.netuid", str(NETUID), "--chain.network", "test", "--device", "cpu", "--model.preset", "tiny"]
        flags += ["--wallet.path", str(tmp_path / "wallets"), "--wallet.name", "wallet", "--wallet.hotkey", role]
        flags += ["--data.source", "sample", "--run.dir", str(tmp_path / role), "--run.threads", "1"]
        main(["doctor", role, "--json", *flags, *own[role]])
        return " ".join(
            each["text"] for each in json.loads(capsys.readouterr().out)["findings"] if each["check"] == "pay"
        )

    assert not chain.pay()
    assert all("with another coldkey" in about_pay(role) for role in keys)
    chain.neuron(keys["miner"]).coldkey = "another"
    assert chain.pay() == {keys["miner"]: 1.0}
    assert not any(about_pay(role) for role in keys)
