"""A validator and real miners find and pay each other on a subnet whose chain fails in the middle of the run."""

import asyncio
import time
from dataclasses import replace
from itertools import pairwise

import pytest
import torch

from fedgpt2.config import (
    Axon,
    Chain,
    Codec,
    Data,
    Gradient,
    MinerChain,
    MinerConfig,
    MinerRun,
    MinerSource,
    Model,
    Ranking,
    Run,
    ValidatorConfig,
    Wallet,
)
from fedgpt2.event_loop import Stop
from fedgpt2.miner import program as miner_program
from fedgpt2.network.chain.subnet import Subnet
from fedgpt2.protocol.identity.wallet import open_hotkey
from fedgpt2.reporting.observe.observer import Observer
from fedgpt2.system.free_ports import free_ports
from fedgpt2.training.gradient import registry
from fedgpt2.validator import program as validator_program
from fedgpt2.validator import role_choice
from fedgpt2.validator.ranking.rank import to_u16
from fedgpt2.validator.ranking.replay import replay
from fedgpt2.validator.ranking.table import ranks
from tests.support.platforms import needs_loopback_range
from tests.support.waiting import TIMEOUT

from .fake_chain import NETUID, FakeChain

SPEED = 120.0  # a minute of the chain, the time between two polls, takes half a second
POLL = {"netuid": NETUID, "network": "test", "poll_seconds": 60 / SPEED, "request_seconds": 30.0}
pytestmark = needs_loopback_range

HOST = "127.0.0.2"  # a chain refuses 127.0.0.1
EXACT = registry.build(Gradient(precision="fp32"), torch.device("cpu"))


def unhurried(*args, **more):
    """A gradient that takes a while, so that the test needs less of the CPU."""
    time.sleep(0.2)
    return EXACT(*args, **more)


class CountedSubnet(Subnet):
    """Counts how often the list of neurons was read. While `outage` is set, the chain hangs from the next poll on."""

    polls, unanswered, outage = 0, 0, False

    def __init__(self, config, chain):
        super().__init__(config, chain)
        self._chain = chain

    async def standing(self, validator):
        self._chain.hangs = self.outage
        self.unanswered += self.outage
        # only a request that will not be answered has a limit that a busy machine could exceed
        self.config = replace(self.config, request_seconds=60 / SPEED if self.outage else POLL["request_seconds"])
        found = await super().standing(validator)
        self.polls += 1
        return found


class Watcher(Observer):
    """What the validator reports."""

    def __init__(self, subnet):
        self.records, self.notices = [], []  # each notice with the number of polls before it
        self._subnet = subnet
        self._news = asyncio.Event()

    def round_done(self, record):
        self.records.append(record)
        self._news.set()

    def notice(self, line):
        self.notices.append((self._subnet.polls, line))
        self._news.set()

    async def until(self, condition, seconds=TIMEOUT):
        """Wait until `condition()` is true; it is checked after each round and notice."""
        async with asyncio.timeout(seconds):
            while not condition():
                self._news.clear()
                await self._news.wait()

    def at_work(self):
        """The miners whose gradients were admitted in the last round: hotkey -> address."""
        return {miner.hotkey: miner.axon for miner in self.records[-1].miners if miner.admitted} if self.records else {}

    def last(self, words):
        """The last notice with these words."""
        return [line for _, line in self.notices if words in line][-1]

    def said(self, words):
        """The notices with these words: how many polls there were before each."""
        return [polls for polls, line in self.notices if words in line]


class Miners:
    """Real miners in this process, each with a port and a hotkey of its own."""

    def __init__(self, chain, words, folder):
        self._chain, self._words, self._folder = chain, words, folder
        self._running, self._ports = {}, iter(free_ports(9))

    def start(self, name):
        """Start a miner on a free port; returns its address."""
        port, stop = next(self._ports), Stop()
        config = MinerConfig(
            wallet=Wallet("miners", name, str(self._folder / "wallets")),
            axon=Axon(host=HOST, port=port),
            chain=MinerChain(**POLL, axon=f"{HOST}:{port}"),
            data=MinerSource(source=f"text:{self._words}", cache=str(self._words.parent)),
            run=MinerRun(dir=str(self._folder / "miner")),
            device="cpu",
        )
        subnet = Subnet(config.chain, self._chain)
        running = miner_program.run_miner(config, stop, lambda _line: None, strategy=unhurried, subnet=subnet)
        self._running[name] = stop, asyncio.create_task(running)
        return config.chain.axon

    async def stop(self, *names):
        """Stop miners."""
        for name in names:
            self._running[name][0].set()
        assert {await self._running.pop(name)[1] for name in names} == {0}

    @property
    def names(self):
        """The running miners."""
        return list(self._running)


def create_key(folder, name, wallet):
    """Create a hotkey; returns its address."""
    return open_hotkey(Wallet(wallet, name, str(folder / "wallets")), create=True, notice=lambda _: None).ss58_address


@pytest.fixture
def _one_process(monkeypatch):
    """The arithmetic of this process stays as it is."""
    for prepared in (validator_program, miner_program.selection):
        monkeypatch.setattr(prepared, "prepare", lambda _device, _threads: torch.device("cpu"))


@pytest.fixture
def keys(tmp_path):
    """Hotkeys of eight miners, by name."""
    return {f"M{number}": create_key(tmp_path, f"M{number}", "miners") for number in range(8)}


@pytest.fixture
def chain(tmp_path, keys):
    """A subnet on which a validator and these miners are registered."""
    chain = FakeChain(speed=SPEED, weights_rate_limit=15, serving_rate_limit=10)
    chain.register(create_key(tmp_path, "default", "validator"), permit=True)
    for key in keys.values():
        chain.register(key)
    return chain


@pytest.fixture
def config(tmp_path, words, preset):
    """A validator that knows its miners only from the chain, and whose rule, as a plugin, does not pay by epochs."""
    return ValidatorConfig(
        wallet=Wallet("validator", path=str(tmp_path / "wallets")),
        chain=Chain(**POLL),
        model=Model(preset=preset),
        data=Data(source=f"text:{words}", cache=str(words.parent), max_slots=12, max_pages=1, windows=2, seq_len=16),
        ranking=Ranking(rule="fedgpt2.validator.ranking.verified.rule:Verified", tokens=128),
        run=Run(dir=str(tmp_path / "run"), eval_every=100, eval_windows=2, score_windows=2),
        device="cpu",
    )


@pytest.mark.slow
@pytest.mark.usefixtures("_one_process", "short_samples")
async def test_miners_are_found_on_the_chain_and_their_pay_is_set_as_weights(chain, keys, config, words, tmp_path):
    miners, subnet, stop = Miners(chain, words, tmp_path), CountedSubnet(config.chain, chain), Stop()
    seen = Watcher(subnet)
    working = {keys[name] for name in ("M0", "M1")}
    for name in ("M0", "M1"):
        miners.start(name)
    running = asyncio.create_task(role_choice.run_validator(config, stop, seen, subnet=subnet))
    await seen.until(lambda: any(sent.keys() == working for _, _, sent in chain.weights))
    stop.set()
    assert await running == 0
    await miners.stop(*miners.names)
    assert all(sent.keys() <= working and max(sent.values()) == 65535 for _, _, sent in chain.weights)


@pytest.mark.slow(ci=False)
@pytest.mark.usefixtures("_one_process")
async def test_miners_come_and_go_and_the_chain_hangs_in_the_middle_of_a_run(chain, keys, config, words, tmp_path):
    """8 miners register, two leave, one changes its address, and the chain hangs for some minutes."""
    miners, subnet, stop = Miners(chain, words, tmp_path), CountedSubnet(config.chain, chain), Stop()
    seen = Watcher(subnet)
    for name in keys:
        miners.start(name)
    running = asyncio.create_task(role_choice.run_validator(config, stop, seen, subnet=subnet))
    await seen.until(lambda: seen.at_work().keys() == set(keys.values()))

    # two leave, and one changes its address
    polls = subnet.polls
    for name in ("M0", "M1"):
        chain.deregister(keys.pop(name))
    await seen.until(lambda: len(seen.said("no longer listed")) == 2)
    assert seen.said("no longer listed")[1] <= polls + 2  # the first of them may have begun before
    await miners.stop("M2")
    address = miners.start("M2")
    await seen.until(lambda: seen.at_work().keys() == set(keys.values()) and seen.at_work()[keys["M2"]] == address)

    # the chain hangs for some minutes, but rounds go on
    await seen.until(lambda: chain.weights)
    subnet.outage = True
    await seen.until(lambda: seen.said("no answer within"))
    before = len(seen.records)
    await seen.until(lambda: subnet.unanswered >= 3 and len(seen.records) >= before + 2)
    assert len(seen.said("no answer within")) == 1  # not a line for each request
    known, subnet.outage = len(seen.said("set the weights")), False
    await seen.until(lambda: seen.said("works again"))

    # then new weights follow
    await seen.until(lambda: len(seen.said("set the weights")) >= known + 2)
    stop.set()
    assert await running == 0
    await miners.stop(*miners.names)
    blocks = [block for block, _, _ in chain.weights]
    assert all(later - earlier >= chain.weights_rate_limit for earlier, later in pairwise(blocks))
    assert not [error for call, error in chain.refused if "weights" in call]

    # they are the pay in `fedgpt2 ranking` after the round that the notice names
    number = int(seen.last("set the weights").rpartition(" ")[2])
    *_, (table, _) = replay(record for record in seen.records if record.round <= number)
    paid = [line for line in ranks(table) if line.weight and line.hotkey in keys.values()]
    expected = to_u16([line.weight for line in paid])
    # without a notice, weights may have arrived while the chain hung, or while the validator ended
    assert dict(zip([line.hotkey for line in paid], expected, strict=True)) in [sent for _, _, sent in chain.weights]
    assert len(paid) >= 2
    assert max(expected) == 65535


@pytest.mark.slow(ci=False)
@pytest.mark.usefixtures("_one_process")
async def test_eight_miners_on_four_slots_all_get_work_and_pay(chain, keys, config, words, tmp_path):
    miners, subnet, stop = Miners(chain, words, tmp_path), CountedSubnet(config.chain, chain), Stop()
    seen, config = Watcher(subnet), replace(config, data=replace(config.data, max_slots=4), codec=Codec(update="int4"))
    for name in keys:
        miners.start(name)
    running = asyncio.create_task(role_choice.run_validator(config, stop, seen, subnet=subnet))
    await seen.until(lambda: {hotkey for _, _, row in chain.weights for hotkey in row} == set(keys.values()), 120)
    stop.set()
    assert await running == 0
    await miners.stop(*miners.names)
    assert all(len(record.miners) <= 4 and not any(each.at_fault for each in record.miners) for record in seen.records)
