"""Offer the base of a LoRA run to a miner, and wait until it is loaded there; if the host shares it, send it."""

import asyncio
import time
from collections import Counter
from collections.abc import Callable

from fedgpt2.config import ValidatorConfig
from fedgpt2.errors import BaseModelError, SetupError, printable
from fedgpt2.event_loop import off_loop
from fedgpt2.model.pretrained.bases.transfer import read_piece
from fedgpt2.network.link.axon_client import AxonClient
from fedgpt2.protocol.base_model import BaseOffer, BaseStatus
from fedgpt2.protocol.leadership import Term
from fedgpt2.run.directory import RunDirectory
from fedgpt2.units import volume

_POLL_SECONDS = 1.0
_MOST_COPIES = 3  # that one miner is sent, should it lose or discard them


def offer_of(config: ValidatorConfig, directory: RunDirectory, term: Term) -> BaseOffer | None:
    """Return what miners and followers are told of the base; None for a run without adapters."""
    if directory.base is None:
        return None
    return BaseOffer(
        model=config.model.shape,
        seq_len=directory.manifest.widest,
        base=directory.base,
        shared=config.base.share,
        successors=term.validators,
    )


class BaseSupply:
    """Prepares each miner before it is connected, so that no round waits for a download."""

    def __init__(self, offer: BaseOffer, notice: Callable[[str], None]) -> None:
        self._offer = offer
        self._notice = notice
        self._sent: Counter[str | None] = Counter()  # bytes, by hotkey

    async def provide(self, client: AxonClient, waiting: Callable[[], None]) -> None:
        """Return when the miner is ready; `waiting` is called if that takes time.

        Raises BaseModelError if it cannot get the base, and PeerError. Another call goes on where this one stopped.
        """
        announced = False
        asked = time.monotonic()
        status = await client.offer_base(self._offer)
        while status.state != "ready":
            if status.state == "failed":
                raise BaseModelError(f"it cannot use the base model: {printable(status.detail)}")
            waiting()
            if status.state != "pending" and not announced:
                announced = True
                source = "this machine" if status.state == "wanted" else "the hub"
                size = volume(self._offer.base.length)
                self._notice(f"{client.address}: fetches the base model ({size}) from {source}, and then takes part")
            if status.state == "wanted":
                status = await self._send(client, status.have)
            else:
                await asyncio.sleep(asked + _POLL_SECONDS - time.monotonic())
                asked = time.monotonic()
                status = await client.offer_base(self._offer)

    async def _send(self, client: AxonClient, offset: int) -> BaseStatus:
        base = self._offer.base
        if not self._offer.shared:
            raise BaseModelError("it asks for the base model, which only --base.share would send")
        if self._sent[client.receiver] >= _MOST_COPIES * base.length:
            raise BaseModelError(f"it was sent the base model {_MOST_COPIES} times, and still asks for it")
        try:
            piece = await off_loop(read_piece, base, offset)
        except SetupError as error:  # the run itself has the base in memory
            raise BaseModelError(f"the base model cannot be sent: {error}") from error
        self._sent[client.receiver] += len(piece)
        return await client.put_base(base.digest, offset, piece)
