"""A streaming run has the same weights with simulated miners as with real ones behind sockets.

Both runs take their times from the same timetable, so the miners have fixed speeds and links.
"""

import asyncio
from contextlib import AsyncExitStack
from dataclasses import replace
from functools import partial

import pytest
import torch
from bittensor_core import Keypair

from fedgpt2.config import Axon, Limits, MinerConfig, MinerLimits
from fedgpt2.event_loop import Stop
from fedgpt2.miner.answer_encoding import HonestEncoder
from fedgpt2.miner.corpus import RecentData
from fedgpt2.miner.job import MinerContext
from fedgpt2.miner.journal import OrderJournal
from fedgpt2.miner.program import serve
from fedgpt2.miner.trainer import Trainer
from fedgpt2.miner.work_ahead import WorkAhead
from fedgpt2.network.link.axon_address import Address
from fedgpt2.network.link.axon_client import AxonClient, open_session
from fedgpt2.network.link.http_link import DialLink
from fedgpt2.network.link.interface import Traffic
from fedgpt2.network.link.mirror_download import Downloader
from fedgpt2.protocol.identity.signing import Signer
from fedgpt2.setting_fields import auto
from fedgpt2.system.storage.buffer_pools import MemoryPool
from fedgpt2.tools.simulate import miners, program
from fedgpt2.tools.simulate.emulated_links import EmulatedLink, Timetable
from fedgpt2.tools.simulate.participants import Participants, validator_signer
from fedgpt2.training.gradient.exact import Exact
from fedgpt2.validator.plan.workload import Workload

from .test_streaming import AUDITED, LINK, Told

CPU = torch.device("cpu")
EXACT = Exact(8, "fp32")
SIGNERS = [Signer(Keypair.create_from_uri(f"//Miner{i}")) for i in range(2)]


class TimedWorkAhead(WorkAhead):
    """Gets as far as the timetable says, however fast this machine is."""

    def __init__(self, timetable, shares):
        super().__init__()
        self.timetable = timetable
        self.shares = shares  # of each order, computed ahead
        self.windows = None

    def begin(self, order):
        self.overtaking = self.timetable.overtaking(order)
        self.update_due = asyncio.Event()
        if not self.overtaking:
            self.update_due.set()

    def start(self, head, reading, run, update):
        self.windows = asyncio.Future()
        self.ended = asyncio.Event()

        async def timed(windows):
            head.most = await self.windows
            try:
                await run(windows)
            finally:
                self.ended.set()

        async def before_update(windows):
            head.most = self.overtaking.windows
            await update.run_before(windows)
            self.update_due.set()

        super().start(head, reading, timed, update and replace(update, run_before=before_update))

    async def completes(self, order):
        if not self.overtaking:
            return False
        await self.catch_up(order)
        return await super().completes(order)

    async def catch_up(self, order):
        if self.windows and not self.windows.done():
            self.windows.set_result(self.timetable.head_start(order))
            await self.ended.wait()

    async def finish(self, order):
        await self.catch_up(order)
        head = await super().finish(order)
        self.shares.append(head.early / order.n_windows if head else 0.0)
        return head


class TimedClient(AxonClient):
    """Holds an update back for as long as the timetable says."""

    async def put_blob(self, blob, have):
        await self.ahead.update_due.wait()
        await super().put_blob(blob, have)


class SocketLink:
    """The link to a real miner, which starts with the first order. The timetable gets only the bytes of the blobs."""

    def __init__(self, miner, signer, group):
        self.miner = miner
        self.signer = signer
        self.group = group
        self.ahead = TimedWorkAhead(group.timetable, group.shares)
        self.link = None
        self.held = None

    async def offer(self, issued, blobs, traffic, lease):
        await self.group.begin(issued.order.round)
        self.ahead.begin(issued.order)
        self.link = self.link or DialLink(await self.group.start(self.signer, self.ahead), self.miner, Limits(), print)
        received = await self.link.offer(issued, blobs, Traffic(), lease)
        traffic.bytes_down = sum(ref.length for ref in issued.order.needed_state(self.held))
        traffic.bytes_up = received.contribution.blob.length
        self.held = issued.order.parent
        return received

    async def cancel(self, work_id):
        await self.link.cancel(work_id)

    async def deliver(self, receipt):
        await self.link.deliver(receipt)

    async def read_state(self, digest, start, length):
        return await self.link.read_state(digest, start, length)


class RealMiners(miners.SimulatedMiners):
    """Takes the place of the simulated miners; none of these gets an order."""

    def __init__(self, stack, folder, shares, config, participants, corpus, *others):
        super().__init__(config, participants, corpus, *others)
        self.stack = stack
        self.folder = folder
        self.shares = shares
        self.source = corpus.source
        self.round = 0
        self.lease = MemoryPool().lease
        self.timetable = Timetable(config.emulate, corpus.manifest.seq_len, participants.hotkeys)
        sockets = [SocketLink(link.miner, signer, self) for link, signer in zip(self.links, SIGNERS, strict=True)]
        self.links = [EmulatedLink(link, self.timetable, hostile=False) for link in sockets]

    async def begin(self, number):
        await asyncio.sleep(0)  # until all orders of the round have left
        if number != self.round:
            self.round = number
            self.timetable.begin(len(SIGNERS))

    async def start(self, signer, ahead):
        context = MinerContext(
            signer,
            RecentData(self.source),
            Trainer(CPU, EXACT, writes_log=True),
            HonestEncoder(),
            Downloader(MinerLimits(), print),
            ahead=ahead,
        )
        stop = Stop()
        said = asyncio.Queue()
        config = MinerConfig(axon=Axon(port=0), device="cpu")
        journal = OrderJournal(self.folder / signer.hotkey)
        serving = asyncio.create_task(serve(config, context, journal, stop, said.put_nowait))
        self.stack.push_async_callback(lambda: serving)
        self.stack.callback(stop.set)
        port = int((await said.get()).split(":")[1].split()[0])
        session = await self.stack.enter_async_context(open_session(Limits()))
        client = TimedClient(session, validator_signer(self.config.run.seed), Address("127.0.0.1", port), Limits())
        client.receiver = signer.hotkey
        client.ahead = ahead
        return client


@pytest.mark.slow(ci=False)
@pytest.mark.parametrize("duplex", [False, True])
async def test_a_streaming_run_has_the_same_weights_over_sockets(small, tmp_path, monkeypatch, duplex):
    with_keys = Participants(tuple(each.hotkey for each in SIGNERS), frozenset())
    monkeypatch.setattr(program, "draw_participants", lambda *_: with_keys)
    monkeypatch.setattr(miners, "_strategy", lambda *_: EXACT)  # passes that several miners share round differently
    monkeypatch.setattr(Workload, "pause", 0.5)  # longer than the real one, so that updates arrive early
    links = {"down": 2.0, "up": 2.0} if duplex else {}
    config = small(
        miners=2,
        rounds=8,
        model={"preset": "1x1x16x16x257"},
        data={"windows": auto(2), "max_pages": 0},
        optimizer={"name": "muon", "batch": 64, "lr": 0.01, "clip": 0.5},
        ranking=AUDITED,
        round={"streaming": "on", "min_miners": 2},
        emulate=LINK | links | {"speed": 60_000.0, "speeds": ("1", "2")},
        run={"eval_every": 1000},
    )
    simulated = Told()
    await program.run_simulation(config, observer=simulated)

    real = Told()
    shares = []
    async with AsyncExitStack() as stack:
        monkeypatch.setattr(program, "SimulatedMiners", partial(RealMiners, stack, tmp_path, shares))
        await program.run_simulation(config, observer=real)

    assert [record.model for record in real.records] == [record.model for record in simulated.records]
    assert all(record.applied and record.plan.streaming for record in real.records[1:])
    assert len(shares) == 2 * 8
    if duplex:
        assert all(miner.committed < miner.sent for record in real.records[2:5] for miner in record.miners)
    else:
        assert any(0 < share < 1 for share in shares)  # an update has arrived in the middle of an order
