"""A link of this file's own, without HTTP and in the other direction, takes part in rounds next to a dialled miner."""

import asyncio
import threading
from contextlib import asynccontextmanager, suppress

import pytest
import torch
from bittensor_core import Keypair

from fedgpt2.config import Axon, Axons, Gradient, MinerConfig, MinerLimits
from fedgpt2.data.slot_assignment import Assignment
from fedgpt2.event_loop import Stop
from fedgpt2.miner.answer_encoding import ComputeResult, HonestEncoder
from fedgpt2.miner.corpus import RecentData
from fedgpt2.miner.job import MinerContext
from fedgpt2.miner.journal import OrderJournal
from fedgpt2.miner.program import serve
from fedgpt2.miner.trainer import Trainer
from fedgpt2.model.flat_state import FlatState
from fedgpt2.model.gpt2 import GPT2
from fedgpt2.network.link.axon_address import parse
from fedgpt2.network.link.axon_client import open_session
from fedgpt2.network.link.connected_miner import ConnectedMiner
from fedgpt2.network.link.contribution_checks import Receiver
from fedgpt2.network.link.mirror_download import Downloader
from fedgpt2.protocol.identity.signing import Signer, open_envelope
from fedgpt2.protocol.identity.trusted_keys import KeyBook
from fedgpt2.protocol.messages import Order
from fedgpt2.system.storage.buffer_pools import MemoryPool
from fedgpt2.training.gradient import registry
from fedgpt2.types import Hotkey
from fedgpt2.validator.audit.stored_checks import KeptChecks
from fedgpt2.validator.context import RunContext
from fedgpt2.validator.miners.collector import Collector
from fedgpt2.validator.miners.discovery import Discovery
from fedgpt2.validator.step.training_state import Buffers
from tests.validator.rounds import run_whole_round

from .conftest import SIGNER, order_book, with_settings

pytestmark = pytest.mark.usefixtures("virtual_clock")

CPU = torch.device("cpu")
DIALLED, POSTED = (Signer(Keypair.create_from_uri(f"//{name}")) for name in ("Dialled", "Posted"))
EXACT = registry.build(Gradient(precision="fp32"), CPU)


class PostboxLink:
    """The miner fetches its orders and brings the answers: nothing calls it."""

    def __init__(self):
        self.miner = ConnectedMiner(Hotkey(POSTED.hotkey), "postbox", knows_epochs=False)
        self.orders, self.answers, self.receipts = asyncio.Queue(), {}, []

    async def offer(self, issued, blobs, traffic, lease):
        receiver = Receiver(issued, 1 << 20, traffic, lease)
        answer = self.answers[issued.work_id] = asyncio.get_running_loop().create_future()
        await self.orders.put((issued, blobs))
        envelope, body = await answer
        incoming = receiver.answer(envelope)
        for part in body.slices():
            incoming.feed(part)
        return receiver.contribution(await incoming.finish())

    async def cancel(self, work_id):
        self.answers.pop(work_id, None)

    async def deliver(self, receipt):
        self.receipts.append(receipt)


async def work(link, corpus):
    """A miner at the postbox: it computes each order's gradient."""
    while True:
        issued, blobs = await link.orders.get()
        order = open_envelope(issued.envelope, "order", Order, signer=SIGNER.hotkey)
        schema = order.model.schema()
        weights = FlatState(schema, torch.frombuffer(blobs[order.state[0].digest].data, dtype=torch.float32))
        stated = order.assignment
        windows = corpus.batch(Assignment(stated.manifest, stated.slot, stated.pages, stated.windows)).tokens
        gradient = FlatState(schema)
        result = EXACT(GPT2(order.model, weights), windows, out=gradient, stop=threading.Event())
        computed = ComputeResult(result.loss, result.tokens, 0.1)
        contribution, body = HonestEncoder().encode(order, issued.work_id, computed, gradient)
        link.answers[issued.work_id].set_result((POSTED.seal("contribution", contribution), body))


@asynccontextmanager
async def dialled_miner(folder, corpus):
    """A miner of this package behind a socket; its port."""
    stop, listening = Stop(), asyncio.get_running_loop().create_future()
    tools = MinerContext(
        DIALLED,
        RecentData(corpus.source),
        Trainer(CPU, EXACT, writes_log=True),
        HonestEncoder(),
        Downloader(MinerLimits(), print),
    )
    config = MinerConfig(axon=Axon(port=0), device="cpu")

    def say(line):
        if not listening.done():
            listening.set_result(line.split(":")[1].split()[0])

    serving = asyncio.create_task(serve(config, tools, OrderJournal(folder), stop, say))
    yield await listening
    stop.set()
    await serving


@pytest.fixture
def postbox(corpus):
    """`async with postbox() as link`: with a miner at work."""

    @asynccontextmanager
    async def start():
        link = PostboxLink()
        worker = asyncio.create_task(work(link, corpus))
        yield link
        worker.cancel()
        with suppress(asyncio.CancelledError):
            await worker

    return start


@pytest.mark.slow
async def test_it_takes_part_in_rounds_next_to_a_dialled_miner(opened, corpus, config, postbox, tmp_path):
    config = with_settings(config, aggregation={"rule": "mean"})
    with opened(config) as (directory, training, _):
        collector = Collector(SIGNER, directory.outbox, MemoryPool().lease, lambda _: None, wait_seconds=30.0)
        async with (
            dialled_miner(tmp_path / "miner", corpus) as port,
            postbox() as link,
            open_session(config.limits) as session,
        ):
            discovery = Discovery(
                session,
                SIGNER,
                Axons(),
                config.limits,
                KeyBook({}),
                collector,
                codecs=config.codec,
                notice=pytest.fail,
                record=directory.ledger.record_axon,
                check_miner=lambda *_: None,
            )
            discovery.follow([parse(port)])
            collector.connect(link)
            orders = order_book(corpus, config, directory.run_id)
            report = corpus.report_batch(directory.key, config.run.eval_windows)
            ctx = RunContext(
                config=config,
                directory=directory,
                buffers=Buffers(training),
                corpus=corpus,
                orders=orders,
                collector=collector,
                report=report,
                kept_checks=KeptChecks(directory),
            )
            records = [await run_whole_round(ctx, number, 0) for number in (1, 2)]
            await collector.close()
    for record in records:
        assert [miner.hotkey for miner in record.miners] == [DIALLED.hotkey, POSTED.hotkey]
        assert [(miner.status, miner.weight) for miner in record.miners] == [("admitted", 0.5)] * 2
        assert record.applied
    assert [receipt.kind for receipt in link.receipts] == ["receipt"] * 2
    assert not directory.outbox
