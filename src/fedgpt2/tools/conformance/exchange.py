"""Send complete orders to the tested miner and receive its gradients, with the code of the validator."""

import asyncio
import secrets
from collections.abc import Mapping
from dataclasses import dataclass

from msgspec import UNSET, UnsetType

from fedgpt2.config import Limits
from fedgpt2.errors import Reason, Refused
from fedgpt2.model.state import FlatState
from fedgpt2.model.tokenizer.base import Tokens
from fedgpt2.network.link.base import ConnectedMiner, IssuedOrder, ReceivedContribution, Traffic
from fedgpt2.network.link.blobs import Blob
from fedgpt2.network.link.client import AxonClient
from fedgpt2.network.link.dial import DialLink
from fedgpt2.protocol.deal import Ranges
from fedgpt2.protocol.identity.signing import Signer
from fedgpt2.protocol.messages import Envelope, Info, Receipt
from fedgpt2.tools.conformance.orders import Orders
from fedgpt2.training import codec as codecs
from fedgpt2.training.algorithms.base import Instructions
from fedgpt2.training.state.versions import WeightVersions
from fedgpt2.types import Digest, Hotkey

__all__ = ["MinerUnderTest", "Work"]

_LATE = 2.0  # seconds after its time limit that an answer may still arrive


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
