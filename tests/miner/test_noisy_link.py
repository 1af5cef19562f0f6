"""A link that damages every second request never carries a whole order in one go, and still loses no round."""

from itertools import cycle

from fedgpt2.config import Limits
from fedgpt2.network.link.axon_address import Address
from fedgpt2.network.link.axon_client import AxonClient
from fedgpt2.network.link.connected_miner import ConnectedMiner
from fedgpt2.network.link.http_link import DialLink
from fedgpt2.network.link.interface import IssuedOrder, Traffic
from fedgpt2.protocol.digests import work_id
from fedgpt2.types import ModelShape
from tests.network.link.conftest import Line, serving  # noqa: F401  a fixture

NONCE = b"X-Bittensor-Nonce: "


async def test_a_damaged_request_is_repeated_by_itself(rig, serving):  # noqa: F811
    damages = cycle([False, True])

    class NoisyLine(Line):
        async def carry(self, reader, writer, way):
            while data := bytearray(await reader.read(1 << 20)):
                if NONCE in data and next(damages):
                    data[data.index(b"\r", data.index(NONCE)) - 1] ^= 1
                writer.write(data)
                await writer.drain()

    async with rig() as miner:
        validator = miner.validator(shape=ModelShape(n_layer=1, n_head=1, n_embd=1, block_size=16))
        port = await serving(NoisyLine(miner.address.port).connect)
        address = Address("127.0.0.1", port, validator.miner.hotkey)
        connected = ConnectedMiner(validator.miner.hotkey, "axon")
        link = DialLink(AxonClient(miner.session, validator.signer, address, Limits()), connected, Limits())
        order = validator.order(1)
        envelope = validator.signer.seal("order", order)
        issued = IssuedOrder(connected, order, envelope, work_id(envelope.payload), 64)
        received = await link.offer(issued, validator.blobs, Traffic(), lambda size: memoryview(bytearray(size)))
    assert received.contribution.work_id == issued.work_id
