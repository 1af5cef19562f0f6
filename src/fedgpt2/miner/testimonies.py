"""Remember what happened to the last orders, so that a run's followers can ask. It costs the miner no computing."""

import time
from collections import OrderedDict

from msgspec.structs import replace

from fedgpt2.errors import Reason, Refused
from fedgpt2.protocol.digests import work_id
from fedgpt2.protocol.following import Testimony
from fedgpt2.protocol.messages import Envelope, Order, Receipt, decode

_REMEMBERED = 64  # orders, of all runs together


class Testimonies:
    """The testimonies of one miner, in memory; use it on the event loop only."""

    def __init__(self) -> None:
        self._orders: OrderedDict[str, tuple[float, Testimony]] = OrderedDict()  # work id -> since when; oldest first

    def ordered(self, envelope: Envelope, order: Order) -> None:
        """Note an order that has passed the checks."""
        testimony = Testimony(run_id=order.run_id, round=order.round, sender=order.receiver, order=envelope)
        self._orders.setdefault(work_id(envelope.payload), (time.monotonic(), testimony))
        if len(self._orders) > _REMEMBERED:
            self._orders.popitem(last=False)

    def answered(self, work: str, answer: Envelope) -> None:
        """Note that the answer to an order is ready."""
        if found := self._orders.get(work):
            self._orders[work] = found[0], replace(found[1], answer=answer, seconds=time.monotonic() - found[0])

    def sent(self, work: str) -> None:
        """Note that the validator has fetched the body of the answer to its end."""
        if found := self._orders.get(work):
            self._orders[work] = found[0], replace(found[1], sent=True)

    def receipted(self, receipt: Envelope) -> None:
        """Note a valid receipt."""
        work = decode(receipt.payload, Receipt).work_id
        if (found := self._orders.get(work)) and found[1].order.signer == receipt.signer:
            self._orders[work] = found[0], replace(found[1], receipt=receipt)

    def of(self, leader: str, run_id: str, number: int) -> Testimony:
        """Return the testimony on the newest order of `leader` for this round. Raises Refused(unknown_work)."""
        for _, testimony in reversed(self._orders.values()):
            if (testimony.order.signer, testimony.run_id, testimony.round) == (leader, run_id, number):
                return testimony
        raise Refused(Reason.UNKNOWN_WORK, f"no recent order of round {number}")
