"""What the record of a round says about pay: its period, and the exact checks that it opens and settles."""

from typing import Annotated, Literal

from msgspec import UNSET, Meta, Struct, UnsetType

from fedgpt2.protocol.messages import BlobRef, Hex64, Natural
from fedgpt2.types import Hotkey

MAX_UPLOADS = 4  # states that one round recomputes; further ones wait for the next
NOT_AUDITED = "not audited yet"  # ends a record's reason for missing pay if the work only awaits its audit
SEND_A_LOG = "to earn in full, compute exact gradients and send a work log with --gradient.log on"  # in a receipt


class Period(Struct, frozen=True):
    """Where a run stands in its pay periods. On a subnet, a period's number is the block at which its epoch began."""

    number: Natural = 0  # of the period to which new credit belongs
    paid_from: Natural = 0  # the present payout has the credit from this period on; earlier credit was paid before
    paid_until: Natural = 0  # the credit of this period and of later ones is unpaid
    # The miners whose checks were open when the present payout was made. A round that was under way then, or a crash,
    # can change that in the accounts, but not on the chain. Unset: the accounts decide.
    held_back: tuple[Hotkey, ...] | UnsetType = UNSET

    def holds_back(self, miner: Hotkey) -> bool | None:
        """Whether the present payout leaves out a `miner` for an open check; None if its account decides that."""
        return None if self.held_back is UNSET else miner in self.held_back


class Draw(Struct, frozen=True):
    """A local step that a round has drawn for an exact check. Its miner must upload the state that it computed at."""

    hotkey: Hotkey
    step: Natural  # index in the miner's log of this round
    state: Hex64  # the digest that the log names for it


class Opening(Struct, frozen=True):
    """How an exact check has ended.

    `uploaded`: the state has arrived, and was recomputed; `missing`: it has not; `cancelled`: the validator could not
    make the check, for example after a takeover.
    """

    hotkey: Hotkey
    round: Natural  # of the `Draw`
    outcome: Literal["uploaded", "missing", "cancelled"]
    state: BlobRef | UnsetType = UNSET  # that was uploaded, unless the step had no distance; followers fetch it
    cosine: Annotated[float, Meta(ge=-1, le=1)] | UnsetType = UNSET  # of the miner's sketches and the validator's
    rise: float | UnsetType = UNSET  # of the loss from the broadcast weights to the miner's, in nats per token
    short_answers: bool | UnsetType = UNSET  # as in `Check`
