"""What a validator asks of a site, and what the site answers. A site is a miner that trains on data of its own.

Each order has the entry `site` in its `ext`, a `SiteRequest`. An order for a gradient is answered as any other, but the
contribution's `tokens` count only the targets of the loss. Any other request is a *question*: its order assigns no
sequences, and the body of its answer is one of the JSON documents here. These have only numbers and a keyed hash.
"""

from typing import Annotated, Literal

import msgspec
from msgspec import UNSET, Meta, Struct

from fedgpt2.errors import MinerFault, ProtocolError, Reason
from fedgpt2.protocol.messages import Hex64, Message, Order

__all__ = [
    "DOCUMENT_BYTES",
    "MOST_HELD_OUT",
    "Ask",
    "Lengths",
    "Losses",
    "SiteRequest",
    "Size",
    "check_targets",
    "site_request",
]

DOCUMENT_BYTES = 4096  # most of the answer to a question
MOST_HELD_OUT = 4096  # sequences that a site offers for validation

Ask = Literal["lengths", "size", "losses", "gradient"]

_MOST_PARTS = 16
_Count = Annotated[int, Meta(ge=1, le=2**53 - 1)]


class SiteRequest(Struct, frozen=True, omit_defaults=True):
    """What an order asks of a site."""

    ask: Ask
    fingerprint: str = ""  # for losses and gradients: the site refuses unless its data still has this one
    sequences: Annotated[int, Meta(ge=0, le=MOST_HELD_OUT)] = 0  # for losses: how many held-out ones to measure


class Lengths(Message, frozen=True, kw_only=True):
    """The sequence lengths that suit a site, in tokens."""

    needed: _Count  # by its rows
    longest: _Count  # that its device holds


class Size(Message, frozen=True, kw_only=True):
    """All that a validator knows of a site's data, at the run's sequence length."""

    fingerprint: Hex64  # a hash of the data, with a key that only the site has
    sequences: _Count  # for training
    targets: _Count  # their tokens that count in the loss; estimated for a large data set, as are `answers`
    answers: _Count  # their unbroken stretches of targets
    held_out: Annotated[int, Meta(ge=0, le=MOST_HELD_OUT)]  # sequences; 0: the site only trains
    conversations: bool  # whether the chat template has rendered any of it

    def check(self, seq_len: int) -> None:
        """Raise MinerFault if no data set with sequences of `seq_len` tokens has these numbers."""
        if not self.sequences <= self.answers <= self.targets <= self.sequences * seq_len:
            counts = f"{self.targets:,} targets and {self.answers:,} answers in {self.sequences:,} sequences"
            raise MinerFault(Reason.BAD_MESSAGE, f"it declares {counts} of {seq_len} tokens, which is impossible")


class Losses(Message, frozen=True, kw_only=True):
    """A site's validation loss in parts, from which the validator also estimates its noise."""

    sums: Annotated[tuple[Annotated[float, Meta(ge=0, le=1e30)], ...], Meta(min_length=1, max_length=_MOST_PARTS)]
    targets: tuple[_Count, ...]  # of each part; its entry of `sums` is their losses added up, in nats

    def __post_init__(self) -> None:
        if len(self.sums) != len(self.targets):
            raise ValueError("each sum needs its number of targets")

    @property
    def mean(self) -> float:
        """The loss in nats per token."""
        return sum(self.sums) / sum(self.targets)


def site_request(order: Order) -> SiteRequest | None:
    """Return what `order` asks of a site; None if its run has no sites. Raises ProtocolError."""
    entry = None if order.ext is UNSET else order.ext.get("site")
    try:
        request: SiteRequest | None = msgspec.convert(entry, SiteRequest | None)
    except msgspec.ValidationError as error:
        raise ProtocolError(f"ext.site: {error}") from error
    if order.is_question != (request is not None and request.ask != "gradient"):
        raise ProtocolError("only the questions to a site are answered in JSON")
    return request


def check_targets(targets: int, sequences: int, seq_len: int) -> None:
    """Raise MinerFault unless so many `sequences` can have the number of `targets` that a site states."""
    if not sequences <= targets <= sequences * seq_len:
        detail = f"it states {targets:,} targets in {sequences:,} sequences of {seq_len} tokens, which is impossible"
        raise MinerFault(Reason.BAD_MESSAGE, detail)
