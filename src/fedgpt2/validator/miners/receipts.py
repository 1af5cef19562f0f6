"""Bring miners their receipts: the result of each round, or the reason why they get no orders."""

import asyncio
import secrets
from collections.abc import Callable, Coroutine, Iterable
from dataclasses import dataclass, field

from fedgpt2.errors import Culprit, PeerError, Reason, Refused, printable
from fedgpt2.network.link.interface import Link
from fedgpt2.protocol.identity.signing import Signer
from fedgpt2.protocol.messages import NO_RUN, Envelope, Receipt
from fedgpt2.protocol.sites import RUN_REFUSED
from fedgpt2.run.ledger.receipts import MAX_WAITING, Outbox
from fedgpt2.types import Hotkey
from fedgpt2.validator.miners.downloads import Downloads

_RECEIPT_SECONDS = 10.0  # longest time to deliver one receipt
# a receipt that a miner refuses for one of these reasons is not sent again
_UNREADABLE = (Reason.BAD_MESSAGE, Reason.UNSUPPORTED_VERSION, Reason.TOO_LARGE)


@dataclass
class Courier:
    """Delivers the receipts in `outbox` in the background, to each miner in the order of its rounds."""

    signer: Signer
    outbox: Outbox
    downloads: Downloads
    is_usable: Callable[[Link], bool]  # whether a link still reaches its miner, and this validator still leads
    spawn: Callable[[Coroutine[None, None, None]], object]  # runs a delivery in the background
    ended: Callable[[], None]  # is called after each delivery
    notice: Callable[[str], None]
    delivering: set[Hotkey] = field(default_factory=set)  # miners whose receipts are being sent
    _undelivered: set[Hotkey] = field(default_factory=set)  # miners to which a delivery failed since the last round

    def after_round(self, links: Iterable[Link]) -> None:
        """Start deliveries over all `links`, also where the last one has failed."""
        self._undelivered.clear()
        for hotkey in self.outbox.newly_overflowing():
            self.notice(f"{hotkey}: {MAX_WAITING} receipts wait for it; from now on the oldest are dropped")
        for link in links:
            self.send(link)

    def send(self, link: Link) -> None:
        """Start to deliver a miner's receipts, unless a delivery is running or has failed since the last round."""
        hotkey = link.miner.hotkey
        if hotkey not in self.delivering and hotkey not in self._undelivered and self._waiting(link):
            self.delivering.add(hotkey)
            self.spawn(self._deliver(link))

    def _waiting(self, link: Link) -> list[Receipt]:
        """Return a miner's waiting receipts, except those of an earlier validator key, which cannot be signed now."""
        if link.miner.hotkey in self.downloads:  # the receipt of its order would end the download
            return []
        return [r for r in self.outbox.waiting(link.miner.hotkey) if r.sender == self.signer.hotkey]

    async def _deliver(self, link: Link) -> None:
        """Send the receipts of one miner, oldest first, until one fails or the miner disconnects."""
        hotkey = link.miner.hotkey
        try:
            while self.is_usable(link) and (waiting := self._waiting(link)):
                if not await self._arrives(link, waiting[0]):
                    self._undelivered.add(hotkey)
                    break
                self.outbox.remove(waiting[0])
        finally:
            self.delivering.discard(hotkey)
            self.ended()

    async def _arrives(self, link: Link, receipt: Receipt) -> bool:
        """Send one receipt; returns whether it arrived. A receipt that the miner cannot read is dropped."""
        try:
            async with asyncio.timeout(_RECEIPT_SECONDS):
                await link.deliver(self.signer.seal("receipt", receipt))
        except (PeerError, TimeoutError) as error:
            if isinstance(error, Refused) and error.reason is Reason.STALE_TERM:
                return False  # the miner learns of this validator's new term with the next order
            unreadable = isinstance(error, Refused) and error.reason in _UNREADABLE and error.culprit != Culprit.MINER
            if unreadable:
                self.outbox.remove(receipt)
            again = "it will not be sent again" if unreadable else "it is kept"
            why = str(error) or "timed out"
            self.notice(f"{link.miner.axon}: receipt of round {receipt.round} not delivered ({why}); {again}")
            return False
        return True


class CalledOff(str):
    """Why a run does not take place at all. A site that is told so ends."""


def left_out_receipt(signer: Signer, miner: str, why: str) -> Envelope:
    """Return the reason as a signed receipt, because miners of all versions print these."""
    notice = Receipt(
        run_id=NO_RUN,
        round=0,
        sender=signer.hotkey,
        receiver=miner,
        work_id=secrets.token_hex(32),  # a miner does not print a receipt that it has stored before
        status="failed",
        reason=RUN_REFUSED if isinstance(why, CalledOff) else "left_out",
        detail=printable(why),
        applied=False,
        model=NO_RUN,
        ledger_head=NO_RUN,
    )
    return signer.seal("receipt", notice)
