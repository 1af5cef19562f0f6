"""A leader with simulated miners that sign their answers, and real followers, on loopback in one process."""

import asyncio
import json
from contextlib import asynccontextmanager, closing
from dataclasses import dataclass, field, fields, replace

import torch
from bittensor_core import Keypair

from fedgpt2.config import Followers, SimulationConfig, ValidatorConfig
from fedgpt2.config.flags import replace_values
from fedgpt2.event_loop import Stop
from fedgpt2.network.link.axon_address import Address
from fedgpt2.network.link.connected_miner import ConnectedMiner
from fedgpt2.protocol.identity.signing import Signer
from fedgpt2.protocol.leadership import Term
from fedgpt2.protocol.messages import Envelope, Receipt, decode, encode
from fedgpt2.reporting.observe.observer import Observer
from fedgpt2.run.directory import open_run_directory
from fedgpt2.run.ledger.ledger import Ledger
from fedgpt2.run.settings import resolve_for_run
from fedgpt2.system.storage.buffer_pools import MemoryPool
from fedgpt2.tools.simulate.memory_link import Answer, MemoryLink
from fedgpt2.tools.simulate.miners import SimulatedMiners
from fedgpt2.tools.simulate.participants import Participants
from fedgpt2.validator.context import build_context
from fedgpt2.validator.followers.program import follow
from fedgpt2.validator.followers.roles import publishing
from fedgpt2.validator.followers.server import FollowerPort, serving
from fedgpt2.validator.miners.collector import Collector
from fedgpt2.validator.miners.orders import OrderBook
from fedgpt2.validator.startup import open_text
from fedgpt2.validator.step.training_state import Buffers, Training
from tests.validator.rounds import run_whole_round

CPU = torch.device("cpu")
VALIDATORS = [Signer(Keypair.create_from_uri(f"//Validator{number}")) for number in range(3)]
MINERS = [Signer(Keypair.create_from_uri(f"//Miner{number}")) for number in range(12)]
SMALL = {
    "model.preset": "1x1x8x16",
    "data.windows": 2,
    "data.seq_len": 16,
    "data.max_slots": 4,
    "data.max_pages": 2,
    "optimizer.lr": 0.02,
    "optimizer.warmup": 0,
    "run.eval_every": 1000,
    "run.eval_windows": 1,
    "run.score_windows": 1,
    "aggregation.gate": False,
}


def settings(folder, **values):
    """The settings of a validator that has named nothing but its folder and text, changed by `values`."""
    own = {"run.dir": str(folder), "data.source": "sample", "device": "cpu"}
    return replace_values(ValidatorConfig(), own | values)


class Seen(Observer):
    """What a validator reports."""

    def __init__(self):
        self.records, self.lines, self._news = [], [], asyncio.Event()
        self.when = {}  # line -> the last round that was done before it

    def round_done(self, record):
        self.records.append(record)
        self._news.set()

    def notice(self, line):
        self.lines.append(line)
        self.when[line] = self.records[-1].round if self.records else 0
        self._news.set()

    async def until(self, holds):
        while not holds():
            self._news.clear()
            await self._news.wait()


class Signing:
    """A simulated miner with a key. It keeps its receipts."""

    def __init__(self, miners, signer):
        self.signer, self.receipts, self._miners = signer, [], miners

    @asynccontextmanager
    async def work(self, order, blobs):
        async with self._miners.work(order, blobs) as answer:
            unsigned = decode(answer.envelope, Envelope)
            yield Answer(encode(self.signer.seal_text(unsigned.kind, unsigned.payload)), answer.body)

    def take_receipt(self, receipt):
        self.receipts.append(decode(decode(receipt, Envelope).payload, Receipt))
        self._miners.take_receipt(receipt)


class Timed(MemoryLink):
    """A link on which every order takes a second, so that the planner has a speed."""

    async def offer(self, issued, blobs, traffic, lease):
        received = await super().offer(issued, blobs, traffic, lease)
        traffic.sent, traffic.described, traffic.received = 0.1, 1.1, 1.2
        return received


@dataclass
class Lead:
    """A leader whose rounds the caller starts."""

    ctx: object
    port: FollowerPort
    miners: list
    seen: Seen

    @property
    def address(self):
        return Address("127.0.0.1", self.port.port, self.ctx.orders.signer.hotkey)

    async def rounds(self, count, *followers):
        """Run rounds, each when the `followers` have the one before; returns the last record."""
        ledger = self.ctx.directory.ledger
        for _ in range(count):
            record = await run_whole_round(self.ctx, ledger.last_round() + 1, ledger.attempt())
            self.seen.round_done(record)
            for follower in followers:
                await follower.has(record)
        return record


@asynccontextmanager
async def listening(signer, port=0):
    served = FollowerPort(signer, [each.hotkey for each in VALIDATORS], lambda _line: None, encrypts=True)
    async with serving(served, Followers(port=port, host="127.0.0.1"), None, print):
        yield served


@asynccontextmanager
async def leader(config, *, signer=VALIDATORS[0], port=0, term=0, miners=2, hostile=(), attack=None, behaviours=()):
    """Lead the run in the folder of `config`, which is resumed if it exists. At the end, nothing more is saved."""
    config, seen = resolve_for_run(config), Seen()
    shared = {each.name for each in fields(ValidatorConfig)} & {each.name for each in fields(SimulationConfig)}
    simulated = SimulationConfig(**{name: getattr(config, name) for name in shared})
    simulated = replace_values(simulated, {"run.dir": "", "gradient.precision": "fp32"})
    participants = Participants(tuple(each.hotkey for each in MINERS[:miners]), frozenset(hostile))
    with closing(open_text(config)) as corpus, open_run_directory(config, corpus) as directory:
        training = Training(config, CPU)
        directory.resume(config, training, seen.notice)
        crowd = SimulatedMiners(simulated, participants, corpus, CPU, attack, dict(behaviours))
        signing = [Signing(crowd, each) for each in MINERS[:miners]]
        collector = Collector(signer, directory.outbox, MemoryPool().lease, seen.notice, deadlines=False)
        for number, each in enumerate(signing):
            abilities = dict.fromkeys(("computes_ahead", "writes_log", "streams"), config.round.streaming == "on")
            miner = ConnectedMiner(each.signer.hotkey, f"miner-{number}", **abilities)
            collector.connect((Timed if miner.streams else MemoryLink)(each, miner, 1 << 20))
        report = corpus.report_batch(directory.key, config.run.eval_windows)
        ctx = build_context(
            config,
            directory=directory,
            buffers=Buffers(training),
            corpus=corpus,
            signer=signer,
            collector=collector,
            report=report,
            stop=Stop(),
        )
        ctx = replace(ctx, orders=OrderBook(config, corpus, signer, directory.run_id, Term(term, ())), timed=False)
        try:
            async with listening(signer, port) as served, publishing(ctx, served, seen.notice) as publisher:
                yield Lead(replace(ctx, listener=publisher), served, signing, seen)
        finally:
            await collector.close()


@dataclass
class Following:
    """A running follower."""

    seen: Seen = field(default_factory=Seen)
    stop: Stop = field(default_factory=Stop)
    task: asyncio.Task = None

    async def until(self, holds):
        """Wait for a condition on what the follower has reported; fail at once if it ends before."""
        waiting = asyncio.create_task(self.seen.until(holds))
        await asyncio.wait({waiting, self.task}, return_when=asyncio.FIRST_COMPLETED)
        waiting.cancel()
        assert holds(), (self.task.result(), self.seen.lines)

    async def says(self, words, times=1):
        await self.until(lambda: sum(words in line for line in self.seen.lines) >= times)

    async def has(self, record):
        place = (record.round, record.attempt)
        await self.until(lambda: any((each.round, each.attempt) == place for each in self.seen.records[-3:]))

    async def end(self):
        self.stop.set()
        return await self.task


@asynccontextmanager
async def follower(config, address, *, signer=VALIDATORS[1], joined=True, **more):
    """Follow; unless `joined` is false, the block begins when the follower has the leader's checkpoint."""
    following = Following()
    following.task = asyncio.create_task(follow(config, address, signer, CPU, following.stop, following.seen, **more))
    try:
        if joined:
            await following.says("following")
        yield following
    finally:
        await following.end()


def ledger_of(folder):
    return closing(Ledger(folder / "ledger.sqlite", reading=True))


def models_of(folder):
    """The digest of the weights after each round in rounds.jsonl."""
    return [json.loads(line)["model"] for line in (folder / "rounds.jsonl").read_text().splitlines()]
