"""Miners, validators and followers as people start them, for tests that mix them with other programs."""

import os
import sys
from contextlib import closing

import pytest
from tests.federation.federation import Federation, free_port
from tests.federation.program import SRC, Spawned

from fedgpt2.config import Wallet
from fedgpt2.protocol.identity.wallet import open_hotkey


class Command(Spawned):
    """Any program; `argv` is its whole command line."""

    def command(self):
        return self.argv


class Peers(Federation):
    """Starts each program as `python -m fedgpt2`. A miner that connects itself counts as remote."""

    def __init__(self, folder):
        super().__init__(folder, None)
        self.source = "sample"
        self.environment = {}  # of all programs
        self._port = free_port()
        self._validator = self.hotkey("validator")

    def hotkey(self, name):
        return open_hotkey(Wallet(name, "default", str(self.wallets)), create=True, notice=str).ss58_address

    def run(self, name, *argv):
        paths = os.pathsep.join(filter(None, [str(SRC), os.environ.get("PYTHONPATH")]))
        environment = {"PYTHONPATH": paths, "OMP_NUM_THREADS": "1", **self.environment}
        return self.start(name, [sys.executable, "-m", "fedgpt2", *argv], kind=Command, environment=environment)

    def miner(self, name, *, connects=False):
        """A miner with `.hotkey`, and with `.axon` for `--axons`."""
        hotkey = self.hotkey(name)
        where = ("--validator", f"{self._validator}@127.0.0.1:{self._port}") if connects else ("--axon.port", 0)
        flags = ("--wallet.name", name, "--gradient.precision", "fp32", "--run.dir", self.folder / name)
        started = self.run(name, "miner", *where, *flags, *self.common())
        if not connects:
            return listening(started)
        started.wait_for("--axons")
        started.axon = started.hotkey = hotkey
        return started

    def train(self, miners, *flags, rounds, needed=None):
        """Run a validator to its end. `needed`: the number of miners for which it waits, by default all."""
        argv = ["--wallet.name", "validator", "--axons", *(miner.axon for miner in miners), "--rounds", rounds]
        argv += ["--round.min_miners", needed or len(miners), "--run.dir", self.folder / "run"]
        argv += ["--model.preset", "tiny", "--data.seq_len", 16, "--data.windows", 6, "--run.eval_windows", 4]
        if any(miner.axon == miner.hotkey for miner in miners):
            argv += ["--validator.host", "127.0.0.1", "--validator.port", self._port]
        validator = self.run("validator", "validator", *argv, *self.common(), *flags)
        validator.ended()
        return validator

    def follower(self, miners):
        """A follower that waits for its leader; `.serving` has the flags that the leader needs for it."""
        hotkey, port = self.hotkey("follower"), free_port()
        argv = ["--wallet.name", "follower", "--follow", f"{self._validator}@127.0.0.1:{port}"]
        argv += ["--axons", *(miner.axon for miner in miners), "--run.dir", self.folder / "copy"]
        started = self.run("follower", "validator", *argv, *self.common())
        started.wait_for("looking for the leader")
        started.serving = ("--followers.host", "127.0.0.1", "--followers.port", port, "--followers.hotkeys", hotkey)
        return started


def listening(miner):
    """Wait until a miner listens, and give it `.hotkey` and `.axon`."""
    *_, place, _, miner.hotkey = miner.wait_for("listening on").split()
    miner.axon = f"{miner.hotkey}@{place}"
    return miner


@pytest.fixture
def peers(tmp_path):
    with closing(Peers(tmp_path)) as federation:
        yield federation
