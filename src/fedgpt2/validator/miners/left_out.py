"""Tell a miner why it gets no orders."""

import secrets

from fedgpt2.errors import printable
from fedgpt2.protocol.identity.signing import Signer
from fedgpt2.protocol.messages import NO_RUN, Envelope, Receipt

__all__ = ["left_out_receipt"]


def left_out_receipt(signer: Signer, miner: str, why: str) -> Envelope:
    """Return the reason as a signed receipt, because miners of all versions print these."""
    notice = Receipt(
        run_id=NO_RUN,
        round=0,
        sender=signer.hotkey,
        receiver=miner,
        work_id=secrets.token_hex(32),  # a miner does not print a receipt that it has stored before
        status="failed",
        reason="left_out",
        detail=printable(why),
        applied=False,
        model=NO_RUN,
        ledger_head=NO_RUN,
    )
    return signer.seal("receipt", notice)
