"""A LoRA run of real processes, each with an empty home, and a hub on loopback. `pytest -s` prints the figures."""

# ruff: noqa: T201

import shlex
import sys
from collections import Counter
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pytest

import fedgpt2
from benchmarks.chaos.relay import DOWN, Relay
from fedgpt2.api.background_loop import Background
from fedgpt2.config import Wallet
from fedgpt2.protocol.identity.wallet import open_hotkey
from fedgpt2.system.free_ports import free_ports
from tests.federation.federation import Federation, write_corpus
from tests.federation.program import MAIN, SRC, Spawned, wait_until
from tests.model.lora.bases import save_base
from tests.model.pretrained.bases.hub import NAME, serving

pytestmark = [pytest.mark.slow(ci=False), pytest.mark.timeout(1800)]

HALF = str(Path(__file__).with_name("half_miner.py"))
AUDITED_ROUNDS = 60


class Python(Spawned):
    def command(self):
        return [sys.executable, *self.argv]


class Homes(ExitStack):
    """Starts programs, each in a home of its own."""

    def __init__(self, folder):
        super().__init__()
        self.folder = folder
        self.text = write_corpus(folder / "corpus.txt")
        self.base = save_base(folder / "base", hidden_size=128, intermediate_size=512, head_dim=32)
        self.hub = self.enter_context(serving(self.base))

    def start(self, name, *words, program=("-m", "fedgpt2")):
        environment = {"HF_ENDPOINT": self.hub.url, "PYTHONPATH": str(SRC), "FEDGPT2_RUN__THREADS": "1"}
        started = Python(name, [*program, *words], self.folder / name, environment, MAIN)
        self.callback(started.kill)
        return started

    def key(self, name):
        wallet = Wallet(path=str(self.folder / name / ".bittensor" / "wallets"))
        return open_hotkey(wallet, create=True, notice=str).ss58_address

    def rows(self, name):
        return Federation(self.folder / name, self.text).rows()

    def admitted(self, name, after=0):
        """Count each miner's admitted answers in the rounds after `after`."""
        miners = (each for row in self.rows(name)[after:] for each in row["miners"])
        return Counter(each["hotkey"] for each in miners if each["status"] == "admitted")

    def count_bytes(self, port, target):
        """Relay `port` to the host's; returns a list that gets the size of all that the host sends."""
        sizes = []

        async def count(data):
            sizes.append(len(data))
            return data

        async def relay(stop):
            link = Relay(port, target, miner_connects=True)
            await link.listen(True)
            with link.altered(count, DOWN):
                await stop.wait()
            await link.close()

        self.callback(Background(relay).stop)
        return sizes


@pytest.fixture
def homes(tmp_path):
    with Homes(tmp_path) as opened:
        yield opened


def test_friends_join_by_one_line_are_credited_and_outlive_the_host(homes):
    port, public = free_ports(2)
    crossed = homes.count_bytes(public, port)
    train = ["train", "--run.dir", "run", "--validator.share_model", "--validator.host", "127.0.0.1"]
    train += ["--validator.port", port, "--validator.address", f"127.0.0.1:{public}"]
    model = ["--model.init", NAME, "--lora.rank", 4, "--data.source", homes.text, "--data.share"]
    host = homes.start("host", *train, *model, "--data.windows", 4, "--run.patience", 0, "--checkpoint.every", 5)
    line = shlex.split(host.wait_for("joins with").partition("fedgpt2 ")[2])

    # The run goes on while the hub keeps the friends waiting.
    homes.hub.flowing.clear()
    friends = [homes.start("ada", *line), homes.start("half", *line, program=[HALF])]
    ada, half = (each.wait_for("key is").split()[-1] for each in friends)
    host.wait_for("from the hub", times=2)
    before = len(homes.rows("host"))
    wait_until(lambda: len(homes.rows("host")) > before + 1, "rounds during the download", [host])
    homes.hub.flowing.set()
    wait_until(lambda: any(each.lines("is loaded") for each in friends), "a loaded base", friends)
    size = (homes.base / "model.safetensors").stat().st_size
    print(f"base {size:,} bytes; {sum(crossed):,} left the host until a friend had it")
    assert sum(crossed) < size

    wait_until(lambda: homes.admitted("host").keys() >= {ada, half}, "answers of both", [host, *friends])
    host.kill()
    killed = len(homes.rows("host"))
    # The planner would rightly leave both out: one cheats, and so small a model is fastest alone.
    host = homes.start("host", *train, "--rounds", killed + AUDITED_ROUNDS + 10, "--round.min_miners", 3)
    host.wait_for("saved the adapter")
    assert host.exit_code(300) == 0
    assert homes.admitted("host", after=killed)[ada]
    assert homes.admitted("host")[half] >= AUDITED_ROUNDS
    friends[0].ended()
    (kept,) = (homes.folder / "ada").glob("models/*/adapter_model.safetensors")
    assert kept.stat().st_size < size / 10
    assert len(homes.hub.downloads) == 3

    assigned = Counter()
    for row in homes.rows("host"):
        assigned.update({each["hotkey"]: each["tokens"] for each in row["miners"] if each["status"] == "admitted"})
    ranking = fedgpt2.open_run(homes.folder / "host" / "run").ranking()
    credit = {each.hotkey: each.total / assigned[each.hotkey] for each in ranking}
    print(f"credited: honest {credit[ada]:.1%}, half of the work {credit[half]:.1%}")
    assert credit[ada] >= 0.99
    assert credit[half] <= 0.55


def test_a_follower_gets_a_shared_base_and_takes_over(homes):
    ports = dict(zip(("first", "second"), free_ports(2), strict=True))
    listed = [f"{homes.key(name)}@127.0.0.1:{port}" for name, port in ports.items()]
    common = ["--device", "cpu", "--data.source", homes.text]
    (axon,) = free_ports(1)
    miner = homes.start("miner", "miner", *common, "--axon.port", axon)

    def validator(name, *more):
        flags = ["--run.dir", "run", "--axons", axon, "--takeover.validators", *listed, "--followers.host", "127.0.0.1"]
        return homes.start(name, "validator", *common, *flags, "--followers.port", *free_ports(1), *more)

    first = validator("first", "--model.init", homes.base, "--lora.rank", 4, "--base.share", "--data.windows", 4)
    strict = validator("second", "--base.max_gb", 0.0001)
    assert "--base.max_gb" in strict.complaint()
    first.wait_for("--base.max_gb")
    second = validator("second")
    second.wait_for("receiving the base model")
    joined = len(wait_until(partial(homes.rows, "second"), "the history", [first, second]))
    joined = max(joined, len(homes.rows("first")))
    wait_until(lambda: len(homes.rows("second")) > joined + 3, "followed rounds", [first, second])

    first.kill()
    homes.base.rename(homes.folder / "gone")
    promote = shlex.split(second.wait_for("is silent").partition("fedgpt2 ")[2])
    homes.start("second", *promote).ended()
    wait_until(lambda: sum(row["term"] == 2 and row["applied"] for row in homes.rows("second")) > 3, "steps", [second])

    # A restarted miner still has the base, and may use it for the successor.
    miner.kill()
    restarted = homes.start("miner", "miner", *common, "--axon.port", axon)
    restarted.wait_for("answered in", times=2)
    assert [len(each.lines("receiving the base")) for each in (miner, restarted)] == [1, 0]
    second.interrupt()
    homes.start("second", "export", "--run.dir", "run", "--out", "merged").ended()
    assert not homes.hub.downloads
