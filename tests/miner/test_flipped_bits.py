"""One bit changed on the way, in each message and body of a round: the second sending saves the round."""

import pytest

from fedgpt2.config import Limits
from fedgpt2.network.link import http_link
from fedgpt2.network.link.axon_address import Address
from fedgpt2.network.link.axon_client import AxonClient
from fedgpt2.network.link.connected_miner import ConnectedMiner
from fedgpt2.network.link.http_link import DialLink
from fedgpt2.network.link.interface import IssuedOrder
from fedgpt2.protocol.digests import work_id
from fedgpt2.run.ledger.receipts import Outbox
from fedgpt2.system.storage.buffer_pools import MemoryPool
from fedgpt2.types import ModelShape
from fedgpt2.validator.miners.collector import Collector
from fedgpt2.validator.miners.time_limit import WaitLimit
from tests.network.link.conftest import Line, serving  # noqa: F401  a fixture

TO_THE_MINER = [
    b'"seed":',  # of the manifest, which is sent once
    b"POST /v1/work",
    b"Content-Length: ",
    b"X-Bittensor-Hotkey: ",
    b"X-Bittensor-Receiver: ",
    b"X-Bittensor-Nonce: ",
    b"X-Bittensor-Signature: 0x",
    b"Content-Digest: sha-256=:",
    b'"payload":"',
    b"PUT /v1/blobs/",
    b'"data_offsets"',
    b"GET /v1/work/",
    b"GET /v1/blobs/",
]
TO_THE_VALIDATOR = [
    b"HTTP/1.1 2",
    b'"lacks":[{"dig',
    b'"state":"do',
    b'"signature":"',
    b'"payload":"{',
    b"claimed_loss",
    b'"data_offsets"',
    b'"shape":[',
    b"    \x00",
]


class NoisyLine(Line):
    """A line that changes one bit, in the byte after the first `mark` that passes."""

    mark = b""

    async def carry(self, reader, writer, way):
        while data := await reader.read(1 << 20):
            place = data.find(self.mark) + len(self.mark) if self.mark else 0
            if self.mark and len(self.mark) <= place < len(data):
                data, self.mark = data[:place] + bytes([data[place] ^ 1]) + data[place + 1 :], b""
            writer.write(data)
            await writer.drain()


@pytest.fixture
def quick(monkeypatch):
    monkeypatch.setattr(http_link, "_BACK_OFF", (0.0,) * 4)
    monkeypatch.setattr(http_link, "_POLL_INTERVAL", 0.0)


@pytest.mark.slow
async def test_single_flipped_bits_cost_no_round_and_blame_nobody(rig, serving, quick):  # noqa: F811
    async with rig() as miner:
        line = NoisyLine(miner.address.port)
        validator = miner.validator(shape=ModelShape(n_layer=1, n_head=1, n_embd=1, block_size=16))
        client = AxonClient(
            miner.session, validator.signer, Address("127.0.0.1", await serving(line.connect)), Limits()
        )
        client.receiver = validator.miner.hotkey
        connected = ConnectedMiner(validator.miner.hotkey, "axon")
        collector = Collector(validator.signer, Outbox(), MemoryPool().lease, print)
        collector.connect(DialLink(client, connected, Limits()))
        for number, mark in enumerate([*TO_THE_MINER, *TO_THE_VALIDATOR]):
            order, line.mark = validator.order(number, seed=number), mark
            envelope = validator.signer.seal("order", order)
            issued = IssuedOrder(connected, order, envelope, work_id(envelope.payload), 64)
            (result,) = await collector.collect([issued], validator.blobs, WaitLimit(30.0, 1))
            assert line.mark == b"", f"{mark!r} never passed"
            assert result.received is not None, (mark, result.failure)
        await collector.close()
