"""A miner answers in fp32 where the run has a sparse codec: the follower takes the leader's rounding, within limits."""

from contextlib import asynccontextmanager

import pytest
import torch
from msgspec.structs import replace

from fedgpt2.network.link.base import ConnectedMiner, Substitutes
from fedgpt2.network.link.blobs import Blob
from fedgpt2.network.link.memory import Answer, MemoryLink
from fedgpt2.protocol.messages import Contribution, Envelope, decode, encode
from fedgpt2.protocol.tensors import PREFIX
from fedgpt2.training import codec
from fedgpt2.validator import leading

from .stage import SMALL, follower, leader, settings


class Dense:
    """Sends what a simulated miner sends, with a little noise, in fp32."""

    def __init__(self, miner, schema):
        self._miner, self._schema, self.take_receipt = miner, schema, miner.take_receipt

    @asynccontextmanager
    async def work(self, order, blobs):
        async with self._miner.work(order, blobs) as answer:
            sparse, values = await answer.body(), torch.empty(codec.decoded_bytes(self._schema) // 4)
            which = codec.get(sparse.ref.codec, "gradient")
            which.decode_into(which.open(sparse.header[PREFIX:], self._schema, sparse.data.nbytes), sparse.data, values)
            values += 1e-4 * torch.randn(len(values), generator=torch.Generator().manual_seed(0))
            body = codec.get("fp32", "gradient").encode(self._schema, values)
            dense, stated = Blob.of("fp32", body.header, body.data), decode(answer.envelope, Envelope).payload

            async def send():
                return dense

            signed = self._miner.signer.seal("contribution", replace(decode(stated, Contribution), blob=dense.ref))
            yield Answer(encode(signed), send)


@pytest.mark.slow(ci=False)
@pytest.mark.parametrize(("factor", "charges"), [(0.9, []), (-1.0, ["wrong_step"])])
async def test_another_rounding_is_no_cheat_but_other_values_are(tmp_path, monkeypatch, factor, charges):
    admit = leading.admit

    def rounding_otherwise(*arguments, **more):
        results = admit(*arguments, **more)
        results[0].gradient.values[::2] *= factor
        return results

    monkeypatch.setattr(leading, "admit", rounding_otherwise)
    config = settings(tmp_path / "a", **SMALL, **{"codec.gradient": "sparse64"})
    async with leader(config, miners=1) as lead, follower(settings(tmp_path / "b"), lead.address) as following:
        old = ConnectedMiner(lead.miners[0].signer.hotkey, "miner-0", Substitutes(gradient="fp32"))
        lead.ctx.collector.connect(MemoryLink(Dense(lead.miners[0], config.model.shape.schema()), old, 1 << 20))
        await lead.rounds(1)
        await following.until(lambda: following.seen.records or any("PROOF" in line for line in following.seen.lines))
        assert [report.charge for report in (await following.end()).reports] == charges
