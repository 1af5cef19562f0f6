"""A real miner answers while its update is on the way, and applies that between two steps of its next order."""

import asyncio
from contextlib import asynccontextmanager, suppress

import pytest
from msgspec import structs, to_builtins

from fedgpt2.config import Limits
from fedgpt2.errors import Reason, Refused
from fedgpt2.network.link.axon_address import Address
from fedgpt2.network.link.connected_miner import ConnectedMiner
from fedgpt2.network.link.http_link import DialLink
from fedgpt2.network.link.interface import IssuedOrder, Traffic
from fedgpt2.protocol.digests import work_id
from fedgpt2.protocol.messages import Contribution
from fedgpt2.protocol.streaming import StreamRequest
from tests.support.waiting import FOREVER, TIMEOUT

from .test_mirror_downloads import open_bucket
from .test_work_ahead import AHEAD, Run, Watched

STEPS = 2
STREAM = StreamRequest(
    steps=STEPS, next_steps=STEPS, lr=0.01, optimizer="adamw", momentum=0.9, beta2=0.9, weight_decay=0.0
)


class DuplexRun(Run):
    def __init__(self, running, strategy):
        super().__init__(running.validator())
        self.running = running
        self.strategy = strategy

    def next(self, number, windows=AHEAD, patience=0.0):
        """Take a step, and return the order of the next round."""
        if number > 1:
            self.step()
        order = self.order(number, windows)
        stream = to_builtins(structs.replace(STREAM, patience=patience))
        term = {"number": 1, "validators": [each.hotkey for each in self.running.signers[1:]]}
        return structs.replace(order, ext=order.ext | {"stream": stream, "term": term})

    async def overtake(self, order):
        """Fetch the answer without sending anything; return the response to the order."""
        work, accepted = await self.validator.post(order)
        await self.validator.fetch(await self.validator.answer(work))
        return accepted

    def offer(self, order, traffic, mirror=None):
        validator = self.validator
        miner = ConnectedMiner(validator.miner.hotkey, "friend", downloads=True, duplex=True)
        envelope = validator.signer.seal("order", order)
        issued = IssuedOrder(miner, order, envelope, work_id(envelope.payload), 64, mirror=mirror)
        link = DialLink(validator.client, miner, Limits())
        offer = link.offer(issued, validator.blobs, traffic, lambda size: memoryview(bytearray(size)))
        return asyncio.create_task(offer)


@pytest.fixture
def after_round_one(rig):
    @asynccontextmanager
    async def start(held=0):
        strategy = Watched(held)
        async with asyncio.timeout(TIMEOUT), rig(strategy) as running:
            run = DuplexRun(running, strategy)
            run.validator.run_id = f"{held + 1:064}"  # the miner keeps its journal from one start to the next
            await run.answer(run.next(1))
            yield run

    return start


def lacking(accepted):
    return [lack.digest for lack in accepted.lacks]


async def fetched(traffic):
    while not traffic.received:  # noqa: ASYNC110
        await asyncio.sleep(0.005)


@asynccontextmanager
async def throttled(address, resume, *, cut):
    """Yield the address of a proxy. A connection stalls after 100 kB to the miner until `resume`; it may be `cut`."""

    async def forward(reader, writer, allowed):
        while data := await reader.read(1 << 14):
            allowed -= len(data)
            if allowed < 0 and not resume.is_set():
                await resume.wait()
                if cut:
                    break
            writer.write(data)
        writer.close()

    async def connect(reader, writer):
        from_miner, to_miner = await asyncio.open_connection(address.host, address.port)
        writers.extend([writer, to_miner])
        await asyncio.gather(forward(reader, to_miner, 100_000), forward(from_miner, writer, 1 << 30))

    writers = []
    async with await asyncio.start_server(connect, "127.0.0.1", 0) as server:
        try:
            yield Address(*server.sockets[0].getsockname())
        finally:
            for writer in writers:
                writer.close()


@pytest.mark.slow
@pytest.mark.parametrize("cut", [False, True])
async def test_on_a_throttled_link_the_answer_arrives_before_the_update_ends(after_round_one, cut):
    resume = asyncio.Event()
    async with after_round_one() as run, throttled(run.running.address, resume, cut=cut) as proxy:
        run.validator.client.address = proxy
        assert (await run.validator.client.introduce()).duplex
        traffic = Traffic()
        offer = run.offer(run.next(2), traffic)
        await fetched(traffic)
        await run.strategy.called(3 * STEPS)  # the device has gone on with round 3
        assert not offer.done()
        resume.set()
        received = await offer
        assert traffic.described < traffic.sent
        assert traffic.bytes_up < 2 * received.contribution.blob.length
        third = run.next(3)
        assert lacking(await run.overtake(third)) == [third.state[-1].digest]


@pytest.mark.slow
async def test_a_download_from_the_mirror_outlasts_the_answer(after_round_one):
    async with open_bucket() as bucket, after_round_one(held=2 * STEPS) as run:
        bucket.delayed = "GET"
        mirror = bucket.mirror()
        order = run.next(2)
        traffic = Traffic()
        with mirror.serving(order.state, lasting=False):
            offer = run.offer(order, traffic, mirror)
            await bucket.waiting.wait()
            run.strategy.go.set()
            await fetched(traffic)
            bucket.resume.set()
            await offer
        assert traffic.bytes_mirrored == order.state[-1].length
        assert len(bucket.downloads) == 1


@pytest.mark.slow
async def test_an_update_counts_from_the_next_step_also_if_the_next_order_is_there_first(after_round_one):
    async def loss(*, in_step):
        async with after_round_one(held=2 * STEPS + in_step) as run:
            accepted = await run.overtake(run.next(2))
            await run.strategy.called(2 * STEPS + in_step)
            await run.validator.send(accepted)
            third = run.next(3)
            work, accepted = await run.validator.post(third)
            assert lacking(accepted) == [third.state[-1].digest]
            run.strategy.go.set()
            return (await run.validator.answer(work)).claimed_loss

    assert await loss(in_step=1) != await loss(in_step=STEPS)


@pytest.mark.slow
@pytest.mark.parametrize("changes", [{"patience": FOREVER}, {"windows": AHEAD + 1}])
async def test_a_miner_waits_for_the_update_while_it_has_patience_or_steps_left(after_round_one, changes):
    async with after_round_one() as run:
        await run.strategy.called(2 * STEPS)
        work, accepted = await run.validator.post(run.next(2, **changes))
        assert (await run.validator.client.wait(work, 1)).state == "pending"
        await run.validator.send(accepted)
        assert isinstance(await run.validator.answer(work), Contribution)


@pytest.mark.slow
@pytest.mark.parametrize("has_both", [True, False])
async def test_the_next_order_makes_up_for_the_update_of_a_cancelled_one(after_round_one, has_both):
    async with after_round_one() as run:
        accepted = await run.overtake(run.next(2))
        await run.validator.client.cancel(accepted.work_id)
        if not has_both:
            run.versions.kept = ()
            run.versions.blobs()
        third = run.next(3)
        work, accepted = await run.validator.post(third)
        assert lacking(accepted) == [ref.digest for ref in third.state[-2:]]
        await run.validator.send(accepted)
        assert (await run.validator.answer(work)).parent == third.parent


@pytest.mark.slow
async def test_after_a_wrong_update_the_miner_asks_for_the_complete_weights(after_round_one, caplog):
    caplog.set_level("INFO", "fedgpt2.miner.work_ahead")
    async with after_round_one() as run:
        await run.validator.send(await run.overtake(structs.replace(run.next(2), parent="1" * 64)))
        while Reason.WRONG_STATE not in caplog.text:  # noqa: ASYNC110
            await asyncio.sleep(0.005)
        third = run.next(3)
        work, accepted = await run.validator.post(third)
        assert lacking(accepted) == [ref.digest for ref in third.state]
        await run.validator.send(accepted)
        assert (await run.validator.answer(work)).parent == third.parent


@pytest.mark.slow
async def test_the_turn_lasts_until_the_update_has_arrived(after_round_one, virtual_clock):
    async with after_round_one() as run:
        accepted = await run.overtake(run.next(2))
        other = run.running.validator(run_id="cd" * 32)
        order = other.order()
        with pytest.raises(Refused, match=Reason.BUSY):
            await other.post(order)
        await run.validator.send(accepted)
        await other.fetch(await other.answer(await other.ask(order)))
        third = run.next(3)
        with suppress(Refused):  # the other turn may still be ending
            await run.validator.post(third)
        work, accepted = await run.validator.post(third)
        assert lacking(accepted) == [third.state[-1].digest]
        await run.validator.send(accepted)
        assert (await run.validator.answer(work)).parent == third.parent


@pytest.mark.slow
@pytest.mark.parametrize("has_update", [True, False])
async def test_a_validator_that_takes_over_is_asked_for_weights_that_it_has(after_round_one, has_update):
    async with after_round_one() as run:
        order = run.next(2)
        await run.overtake(order)
        successor = run.running.validator(2, blobs=run.validator.blobs)
        if not has_update:
            run.versions.kept = ()
        ext = order.ext | {"term": order.ext["term"] | {"number": 2}}
        order = structs.replace(order, sender=successor.signer.hotkey, state=run.order(2).state, ext=ext)
        work, accepted = await successor.post(order)
        assert lacking(accepted) == [order.state[-1].digest]
        await successor.send(accepted)
        assert (await successor.answer(work)).parent == order.parent
