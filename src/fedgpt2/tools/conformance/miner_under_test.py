"""Write complete orders for the tested miner, send them and receive its gradients, with the code of the validator."""

import asyncio
import secrets
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from msgspec import UNSET, UnsetType

from fedgpt2.config import Codec, Data, Limits, Model, Ranking, Round, ValidatorConfig
from fedgpt2.config.training import EXACT
from fedgpt2.data.corpus import Corpus
from fedgpt2.data.manifest import EPOCHS, VERSION
from fedgpt2.data.sources import open_corpus
from fedgpt2.errors import Reason, Refused
from fedgpt2.model.flat_state import FlatState
from fedgpt2.model.tokenizer.interface import Tokens
from fedgpt2.network.link.axon_client import AxonClient
from fedgpt2.network.link.blobs import Blob
from fedgpt2.network.link.connected_miner import ConnectedMiner
from fedgpt2.network.link.http_link import DialLink
from fedgpt2.network.link.interface import IssuedOrder, ReceivedContribution, Traffic
from fedgpt2.protocol.deal import Deal, Deck, Ranges
from fedgpt2.protocol.identity.signing import Signer
from fedgpt2.protocol.messages import (
    MANIFEST_CODEC,
    BlobRef,
    Envelope,
    Info,
    Receipt,
)
from fedgpt2.training import codec as codecs
from fedgpt2.training.algorithms.interface import Instructions
from fedgpt2.training.weights.versions import WeightVersions
from fedgpt2.types import Digest, Hotkey
from fedgpt2.validator.miners.orders import OrderBook

_LATE = 2.0  # seconds after its time limit that an answer may still arrive
_TEXT = Data(source="sample", max_slots=4, max_pages=2)
_SEQ_LEN = 16  # tokens that the model reads per window
_SEED = 7


@dataclass(frozen=True)
class Work:
    """An order, the blobs that it names, and what they contain."""

    issued: IssuedOrder
    blobs: Mapping[Digest, Blob]
    weights: FlatState  # as the miner decodes them
    windows: Tokens  # [n, seq_len + 1]

    @property
    def state(self) -> Blob:
        """The encoded weights."""
        return self.blobs[Digest(self.issued.order.state[0].digest)]


class MinerUnderTest:
    """The miner, and what is needed to send it orders."""

    def __init__(self, client: AxonClient, signer: Signer, info: Info, seconds: float) -> None:
        """`info`: what the miner says about itself; `seconds`: time limit for a gradient."""
        self.client = client
        self.signer = signer
        self.info = info
        self.hotkey = Hotkey(info.hotkey)
        connected = ConnectedMiner(
            self.hotkey, str(client.address), reads_ext=info.ext is not UNSET, logs_states=info.logs_states
        )
        self.orders = Orders(signer, connected, secrets.token_hex(32))
        self._seconds = seconds

    def begin_run(self) -> None:
        """Write all further orders for a new run, of which the miner has no state."""
        self.orders = Orders(self.signer, self.orders.miner, secrets.token_hex(32))

    def order(
        self,
        preset: str,
        weights: FlatState,
        *,
        windows: int = 0,
        sequences: Ranges = (),
        state_codec: str = "fp32",
        codec: str = "fp32",
        seconds: float = 0.0,
        log: bool = False,
        instructions: Instructions | None = None,
    ) -> Work:
        """Write an order at `weights`, as `Orders.write` does. `seconds`: its time limit; 0: the usual one."""
        versions = WeightVersions(weights, codecs.get(state_codec, "state"))
        state = [Blob(each.ref, *each.parts) for each in versions.blobs()]
        issued = self.orders.write(
            preset,
            versions.digest(),
            [blob.ref for blob in state],
            windows=windows,
            codec=codec,
            seconds=seconds or self._seconds,
            log=log,
            sequences=sequences,
            instructions=instructions,
        )
        blobs = {Digest(blob.ref.digest): blob for blob in (*state, self.orders.manifest)}
        assigned = issued.order.assignment
        return Work(issued, blobs, versions.broadcast(), self.orders.corpus.batch(assigned).tokens)

    async def answer(self, work: Work) -> ReceivedContribution:
        """Send the order and its blobs, and receive the gradient. Raises PeerError."""
        link = DialLink(self.client, self.orders.miner, Limits())
        limit = work.issued.order.budget_seconds + _LATE
        try:
            async with asyncio.timeout(limit):
                return await link.offer(work.issued, work.blobs, Traffic(), lambda size: memoryview(bytearray(size)))
        except TimeoutError as error:
            raise Refused(Reason.LATE, f"no answer within {limit:g} s") from error

    async def gradient(self, work: Work) -> FlatState:
        """Send the order and its blobs, and return the decoded gradient. Raises PeerError."""
        received, gradient = await self.answer(work), work.weights.empty_like()
        codec = codecs.get(received.contribution.blob.codec, "gradient")
        codec.decode_into(received.layout, received.data, gradient.flat)
        return gradient

    def receipt(self, work: Work, opens: str | UnsetType = UNSET) -> Envelope:
        """Return a signed receipt for an admitted answer. `opens`: the digest of the state that is checked."""
        order = work.issued.order
        receipt = Receipt(
            run_id=order.run_id,
            round=order.round,
            sender=order.sender,
            receiver=order.receiver,
            work_id=work.issued.work_id,
            status="admitted",
            tokens=work.issued.tokens,
            weight=1.0,
            applied=True,
            model=order.parent,
            ledger_head=order.run_id,
            opens=opens,
        )
        return self.signer.seal("receipt", receipt)


class Orders:
    """The orders of one run to one miner. Each is for the round after the last one."""

    def __init__(self, signer: Signer, miner: ConnectedMiner, run_id: str) -> None:
        """Open the embedded text, to which all orders refer."""
        self.signer = signer
        self.miner = miner
        self._run_id = run_id
        self._round = 0
        self.divide_text()

    def divide_text(self, seed: int = _SEED, *, buffers: int = 0) -> None:
        """From now on, name the manifest with this `seed`. With a new one, the miner does not have that blob yet.

        `buffers`: the shuffle buffers of a manifest in data scheme 4; 0: it has scheme 1.
        """
        self.corpus = open_corpus(_TEXT, _SEQ_LEN, seed)
        if buffers:
            shuffled = replace(self.corpus.manifest, scheme=EPOCHS, version=VERSION, suits_slots=True, buffers=buffers)
            self.corpus = Corpus(self.corpus.source, shuffled)
        self.manifest = Blob.of(MANIFEST_CODEC, b"", memoryview(self.corpus.manifest.to_bytes()))

    def write(
        self,
        preset: str,
        parent: Digest,
        state: Sequence[BlobRef],
        *,
        windows: int = 2,
        codec: str = "fp32",
        seconds: float = 600.0,
        log: bool = False,
        sequences: Ranges = (),
        instructions: Instructions | None = None,
    ) -> IssuedOrder:
        """Write and sign the next order.

        `preset`: size of the model; `parent`: digest of the weights; `state`: the encoded weights; `windows`: number of
        windows of text to assign; `codec`: encoding of the gradient; `seconds`: time limit for the answer;
        `log`: whether to ask for a work log; `sequences`: in data scheme 4, where they replace `windows`;
        `instructions`: for other work than a gradient. The log of streaming has states, if the miner offers them.
        """
        self._round += 1
        config = ValidatorConfig(
            model=Model(preset),
            data=replace(_TEXT, windows=windows),
            codec=Codec(gradient=codec),
            round=Round(deadline=seconds),
            ranking=Ranking(rule="verified", period=1, proof=EXACT),
        )
        book = OrderBook(config, self.corpus, self.signer, self._run_id)
        (issued,) = book.write(
            self._round,
            0,
            parent,
            state,
            [(self.miner, 0)],
            instructions or Instructions(),
            logs={self.miner.hotkey: 0} if log else None,
            deal=Deal({0: sequences}, Deck()) if sequences else None,
        )
        return issued
