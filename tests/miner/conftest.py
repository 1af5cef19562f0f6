"""A miner behind a real socket, and a validator's side that writes orders as it likes."""

import asyncio
from contextlib import asynccontextmanager
from dataclasses import dataclass, field

import msgspec
import pytest
import torch
from bittensor_core import Keypair

from fedgpt2.config import Axon, Data, DataSource, Gradient, Limits, MinerConfig, MinerLimits
from fedgpt2.data.corpus import Corpus
from fedgpt2.data.embedded_corpus import SampleSource
from fedgpt2.data.new_manifest import build_manifest
from fedgpt2.event_loop import Stop
from fedgpt2.miner.answer_encoding import HonestEncoder
from fedgpt2.miner.corpus import RecentData
from fedgpt2.miner.job import MinerContext
from fedgpt2.miner.journal import OrderJournal
from fedgpt2.miner.page_cache import PageCache
from fedgpt2.miner.program import serve
from fedgpt2.miner.trainer import Trainer
from fedgpt2.model.flat_state import FlatState
from fedgpt2.model.gpt2 import initialise
from fedgpt2.network.link.axon_address import Address
from fedgpt2.network.link.axon_client import AxonClient, open_session
from fedgpt2.network.link.blobs import Blob, Incoming
from fedgpt2.network.link.mirror_download import Downloader
from fedgpt2.protocol.deal import Range
from fedgpt2.protocol.digests import model_digest, work_id
from fedgpt2.protocol.identity.signing import Signer, open_envelope
from fedgpt2.protocol.messages import Assignment, Caps, Contribution, Failure, Order, Receipt
from fedgpt2.protocol.tensors import PREFIX
from fedgpt2.training import codec
from fedgpt2.training.gradient import registry
from fedgpt2.types import ModelShape
from tests.support.waiting import TIMEOUT

SHAPE = ModelShape(n_layer=1, n_head=1, n_embd=8, block_size=16)
CPU = torch.device("cpu")
DATA = Data(source="sample", max_slots=4, max_pages=2)
EXACT = registry.build(Gradient(precision="fp32"), CPU)


@pytest.fixture(scope="session")
def source():
    return SampleSource.load()


@pytest.fixture(scope="session")
def corpus(source):
    return Corpus(source, build_manifest(source, DATA, SHAPE.block_size, 7))


@pytest.fixture(scope="session")
def signers():
    return [Signer(Keypair.create_from_uri(f"//{name}")) for name in ("Miner", "Validator", "Other")]


@dataclass
class Validator:
    """The other side: signs orders and carries out an exchange step by step."""

    signer: Signer
    miner: Signer
    corpus: Corpus
    client: AxonClient
    shape: ModelShape = SHAPE
    run_id: str = "ab" * 32
    blobs: dict = field(default_factory=dict)

    def order(self, round=0, *, attempt=0, slot=0, n=4, seed=1, state_codec="fp32", weights=None, **changes):
        """An order; whatever `changes` names replaces its fields."""
        weights = weights or initialise(self.shape, seed)
        schema = self.shape.schema()
        body = codec.get(state_codec, "state").encode(schema, weights.flat)
        state = Blob.of(state_codec, body.header, body.data)
        manifest = Blob.of("json", b"", memoryview(self.corpus.manifest.to_bytes()))
        self.blobs |= {blob.ref.digest: blob for blob in (state, manifest)}
        if self.corpus.manifest.shuffled:
            data = {"pages": (), "windows": (), "sequences": (Range(round, 0, n),)}
        else:
            share = self.corpus.assign(round, slot, n)
            data = {"pages": share.pages, "windows": share.windows}
        order = Order(
            run_id=self.run_id,
            round=round,
            attempt=attempt,
            sender=self.signer.hotkey,
            receiver=self.miner.hotkey,
            parent=model_digest(schema, weights.memory()),
            model=self.shape,
            state=(state.ref,),
            assignment=Assignment(manifest=manifest.ref.digest, manifest_length=manifest.ref.length, slot=slot, **data),
            answer_codecs=("fp32",),
            caps=Caps(answer_bytes=1 << 30),
            budget_seconds=60.0,
        )
        return msgspec.structs.replace(order, **changes)

    async def post(self, order):
        """Post an order; returns (work_id, Accepted)."""
        envelope = self.signer.seal("order", order)
        return work_id(envelope.payload), await self.client.post_order(envelope)

    async def send(self, accepted):
        """Send every blob that is lacking."""
        for lack in accepted.lacks:
            await self.client.put_blob(self.blobs[lack.digest], lack.have)

    async def ask(self, order):
        """Post an order and send what it needs; returns the work_id."""
        work, accepted = await self.post(order)
        await self.send(accepted)
        return work

    async def answer(self, work):
        """The opened contribution or failure."""
        status = await self.client.wait(work, 20)
        while status.answer is None:
            status = await self.client.wait(work, 20)
        kind, type_ = ("contribution", Contribution) if status.answer.kind == "contribution" else ("failure", Failure)
        return open_envelope(status.answer, kind, type_, signer=self.miner.hotkey)

    async def fetch(self, contribution):
        """The gradient, as fp32."""
        which, layouts = codec.get(contribution.blob.codec, "gradient"), []

        def place(header):
            data_bytes = contribution.blob.length - PREFIX - len(header)
            layouts.append(which.open(header, self.shape.schema(), data_bytes))
            return memoryview(bytearray(data_bytes))

        blob = await self.client.get_blob(Incoming(contribution.blob, header_limit=1 << 20, open_data=place))
        return codec.decode(which, layouts[0], blob.data, lambda: FlatState(self.shape.schema()).flat)

    def receipt(self, work, order, **changes):
        """A signed receipt that admits the work."""
        receipt = Receipt(
            run_id=order.run_id,
            round=order.round,
            sender=self.signer.hotkey,
            receiver=self.miner.hotkey,
            work_id=work,
            status="admitted",
            applied=True,
            weight=0.25,
            model="0" * 64,
            ledger_head="0" * 64,
        )
        return self.signer.seal("receipt", msgspec.structs.replace(receipt, **changes))


@dataclass
class Rig:
    """A running miner: what it said, and how to reach it."""

    address: Address
    said: list
    session: object
    signers: list
    corpus: Corpus

    def validator(self, index=1, **settings):
        client = AxonClient(self.session, self.signers[index], self.address, Limits())
        client.receiver = self.signers[0].hotkey
        return Validator(self.signers[index], self.signers[0], self.corpus, client, **settings)


@pytest.fixture
def rig(tmp_path, source, corpus, signers, monkeypatch):
    """`async with rig(...) as running`: starts a miner; the same folder each time, so a second start is a restart."""
    # its validators are gone when it stops, so no receipt or upload is worth waiting for
    monkeypatch.setattr("fedgpt2.miner.leaving.UnsentSteps.stall_seconds", 0.0)

    @asynccontextmanager
    async def start(strategy=EXACT, encoder=None, limits=None, validators=(), text=source, cache=None, trainer=None):
        config = MinerConfig(axon=Axon(port=0, validators=validators), limits=limits or MinerLimits(), device="cpu")
        stop, said, listening = Stop(), [], asyncio.Event()

        def say(line):
            said.append(line)
            listening.set()

        pages = PageCache(cache or DataSource(cache=str(tmp_path / "cache")), config.limits.page_bytes, say)
        trainer = trainer or Trainer(CPU, strategy, writes_log=True)
        downloader = Downloader(MinerLimits(), print)
        tools = MinerContext(signers[0], RecentData(text), trainer, encoder or HonestEncoder(), downloader, pages)
        serving = asyncio.create_task(serve(config, tools, OrderJournal(tmp_path / "miner"), stop, say))
        await asyncio.wait({serving, asyncio.ensure_future(listening.wait())}, return_when="FIRST_COMPLETED")
        port = int(said[0].split(":")[1].split()[0])
        async with open_session(config.limits) as session:
            yield Rig(Address("127.0.0.1", port), said, session, signers, corpus)
        stop.set()
        assert await asyncio.wait_for(serving, TIMEOUT) == 0

    return start
