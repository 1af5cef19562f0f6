"""A miner behind a router with address translation, which nothing reaches from outside, trains with a validator.

The namespaces are four machines. The validator is outside, and dials a second miner in the office:

    home (10.0.9.2) - router (10.0.9.1, 192.0.2.1) - outside (192.0.2.2, 198.51.100.1) - office (198.51.100.2)
"""

import json
import os
import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest
import trustme

from fedgpt2.config import Wallet
from fedgpt2.protocol.identity.wallet import open_hotkey

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="only root may create network namespaces")

SETUP = """
ip link add home0 netns fed-home type veth peer name router0 netns fed-router
ip link add outside0 netns fed-outside type veth peer name router1 netns fed-router
ip link add office0 netns fed-office type veth peer name outside1 netns fed-outside
ip -n fed-home addr add 10.0.9.2/24 dev home0
ip -n fed-router addr add 10.0.9.1/24 dev router0
ip -n fed-router addr add 192.0.2.1/24 dev router1
ip -n fed-outside addr add 192.0.2.2/24 dev outside0
ip -n fed-outside addr add 198.51.100.1/24 dev outside1
ip -n fed-office addr add 198.51.100.2/24 dev office0
ip -n fed-office link set office0 up
ip -n fed-outside link set outside1 up
ip -n fed-home link set home0 up
ip -n fed-router link set router0 up
ip -n fed-router link set router1 up
ip -n fed-outside link set outside0 up
ip -n fed-outside link set lo up
ip -n fed-home route add default via 10.0.9.1
ip netns exec fed-router sysctl -q -w net.ipv4.ip_forward=1
ip netns exec fed-router nft add table ip nat
ip netns exec fed-router nft add chain ip nat leaving { type nat hook postrouting priority 100 ; }
ip netns exec fed-router nft add rule ip nat leaving oifname router1 masquerade
"""
NGINX = """
daemon off; pid {folder}/nginx.pid; error_log {folder}/error.log;
events {{}}
http {{
  access_log off;
  server {{
    listen 8080; listen 8443 ssl;
    ssl_certificate {folder}/server.pem; ssl_certificate_key {folder}/server.pem;
    location /training/ {{
      proxy_pass http://127.0.0.1:8089/;
      proxy_http_version 1.1; proxy_set_header Upgrade $http_upgrade; proxy_set_header Connection "upgrade";
      proxy_buffering {buffering}; proxy_request_buffering {buffering};
    }}
  }}
}}
"""


@pytest.fixture(scope="module")
def network():
    names = ("fed-home", "fed-router", "fed-outside", "fed-office")
    with ExitStack() as stack:
        for name in names:
            subprocess.run(["ip", "netns", "add", name], check=True)
            stack.callback(subprocess.run, ["ip", "netns", "del", name], check=True)
        for line in SETUP.strip().splitlines():
            subprocess.run(line.split(), check=True)
        yield


class Machines:
    """Starts programs in the namespaces. `miner` is the hotkey at home, `dialled` the one in the office."""

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        self.folder = folder
        self._stack = stack
        self.validator, self.miner, self.dialled = (
            open_hotkey(Wallet(name, "default", str(folder / "wallets")), create=True, notice=str).ss58_address
            for name in ("validator", "miner", "dialled")
        )

    def start(self, where: str, *command: str) -> subprocess.Popen:
        process = subprocess.Popen(["ip", "netns", "exec", f"fed-{where}", *command], cwd=self.folder)
        self._stack.callback(process.wait, 30)
        self._stack.callback(process.terminate)
        return process

    def fedgpt2(self, where: str, command: str, wallet: str) -> subprocess.Popen:
        common = f"--device cpu --data.source sample --run.threads 1 --wallet.path {self.folder}/wallets"
        words = f"{sys.executable} -m fedgpt2 {command} {common} --wallet.name {wallet}".split()
        return self.start(where, *words)

    def train(self, *flags: str) -> subprocess.Popen:
        listening = f"--axon.host 0.0.0.0 --axon.port 8091 --axon.validators {self.validator}"
        self.fedgpt2("office", f"miner {listening} --run.dir {self.folder}/office", "dialled")
        axons = f"{self.miner} {self.dialled}@198.51.100.2:8091"
        run = f"validator --axons {axons} --validator.port 8089 --run.dir {self.folder}/run"
        tiny = "--model.preset tiny --data.windows 2 --dashboard.port 0"
        return self.fedgpt2("outside", f"{run} {tiny} {' '.join(flags)}", "validator")

    def rows(self) -> list[dict]:
        path = self.folder / "run" / "rounds.jsonl"
        return [json.loads(line) for line in path.read_text().splitlines()] if path.exists() else []

    def admitted(self, hotkey: str) -> list[bool]:
        """For each round, whether the gradient of this miner was used."""
        return [
            any(each["hotkey"] == hotkey and each["status"] == "admitted" for each in row["miners"])
            for row in self.rows()
        ]

    def wait(self, condition, seconds: float = 120.0) -> None:
        end = time.monotonic() + seconds
        while not condition():
            assert time.monotonic() < end, (self.admitted(self.miner), self.admitted(self.dialled))
            time.sleep(0.2)


@pytest.fixture
def machines(network, tmp_path):
    with ExitStack() as stack:
        yield Machines(tmp_path, stack)


@contextmanager
def outage(where: str, device: str):
    """Take a network device down; the miner at the other end of its cable keeps its routes."""
    switch = ["ip", "-n", f"fed-{where}", "link", "set", device]
    subprocess.run([*switch, "down"], check=True)
    try:
        yield
    finally:
        subprocess.run([*switch, "up"], check=True)


@pytest.mark.parametrize("cut", [("router", "router0"), ("outside", "outside1")], ids=["home", "office"])
def test_an_outage_costs_only_the_share_of_its_miner(machines, cut):
    away, other = (machines.miner, machines.dialled) if "router" in cut else (machines.dialled, machines.miner)
    machines.train("--round.deadline", "20")
    home = f"miner --validator {machines.validator}@192.0.2.2:8089 --run.dir {machines.folder}/home"
    machines.fedgpt2("home", home, "miner")
    machines.wait(lambda: min(sum(machines.admitted(each)) for each in (away, other)) >= 20)
    knock = "import socket; socket.create_connection(('10.0.9.2', 8091), 2)"
    assert machines.start("outside", sys.executable, "-c", knock).wait(30) != 0
    first = len(machines.rows())
    with outage(*cut):
        time.sleep(60)
        last = len(machines.rows())
    assert machines.admitted(away)[first:last].count(False) >= 10  # the training went on without it
    machines.wait(lambda: machines.admitted(away)[-5:] == [True] * 5, seconds=60)
    assert all(machines.admitted(other)[first:])
    skipped = {row["reason"] for row in machines.rows() if not row["applied"]}
    assert skipped <= {"loss_gate"}  # a step on so little text can raise the loss, with or without an outage
    assert "MINER" not in {each["fault"] for row in machines.rows() for each in row["miners"]}


@pytest.mark.parametrize(("buffering", "place"), [("off", ""), ("on", ""), ("off", "https://")])
def test_through_nginx_under_a_path(machines, monkeypatch, buffering, place):
    config, authority = machines.folder / "nginx.conf", trustme.CA()
    authority.issue_cert("192.0.2.2").private_key_and_cert_chain_pem.write_to_path(machines.folder / "server.pem")
    authority.cert_pem.write_to_path(machines.folder / "authority.pem")
    monkeypatch.setenv("SSL_CERT_FILE", str(machines.folder / "authority.pem"))
    config.write_text(NGINX.format(folder=machines.folder, buffering=buffering))
    machines.start("outside", "nginx", "-c", str(config), "-p", str(machines.folder))
    validator = machines.train("--rounds", "5", "--round.min_miners", "2")
    port = 8443 if place else 8080
    home = f"miner --validator {machines.validator}@{place}192.0.2.2:{port}/training --run.dir {machines.folder}/home"
    machines.fedgpt2("home", home, "miner")
    assert validator.wait(200) == 0
    assert machines.admitted(machines.miner) == machines.admitted(machines.dialled) == [True] * 5
