"""What an order for streaming local steps says, and the names of the codecs of fragments. See spec/streaming.md."""

import re
from dataclasses import dataclass
from typing import Annotated, Literal

import msgspec
from msgspec import UNSET, Meta, Struct, UnsetType

from fedgpt2.errors import ProtocolError
from fedgpt2.protocol.messages import Order

STREAMING = "streaming"  # `Order.strategy`; a miner that offers it also knows the codecs of all fragments
BLOCK = 64  # consecutive weights that belong to the same fragment, and share a scale
FRAGMENTS = 6  # into which the planner divides the weights; an order may name another number
LEAVING = "X-Fedgpt2-Leaving"  # header of the responses of a miner that goes once it has handed in all of its steps
LEAVING_SECONDS = 60.0  # for which a program that is stopped waits for the round that collects all unsent steps
BITS = (1, 2, 4)  # that a value of a fragment may have

OptimizerName = Literal["muon", "muon_whitened", "adamw"]  # no plugins: an order must not name code to import

_NAME = re.compile(r"fragment([0-9]{1,2})of([1-9][0-9]?)x([0-9])")
_Decay = Annotated[float, Meta(ge=0, lt=1)]


@dataclass(frozen=True)
class Fragment:
    """Of the blocks of a model's weights, those whose number is `index` modulo `count`, with `bits` for each value."""

    index: int
    count: int
    bits: int

    @property
    def name(self) -> str:
        """The name of its codec, such as `fragment0of6x2`."""
        return f"fragment{self.index}of{self.count}x{self.bits}"

    @classmethod
    def named(cls, name: str) -> "Fragment | None":
        """Return the fragment whose codec has this name; None if there is none."""
        found = _NAME.fullmatch(name)
        if found is None:
            return None
        fragment = cls(*map(int, found.groups()))
        valid = fragment.index < fragment.count and fragment.bits in BITS and fragment.name == name
        return fragment if valid else None

    @property
    def parts(self) -> list["Fragment"]:
        """The fragments whose blocks, taken in turn, are its own; each is small enough to be copied on a full GPU."""
        if self.count > 1:
            return [self]
        return [Fragment(index, FRAGMENTS, self.bits) for index in range(FRAGMENTS)]

    def blocks(self, parameters: int) -> int:
        """Return the number of its blocks in a model of this size; the model's last block may be incomplete."""
        return len(range(self.index, -(-parameters // BLOCK), self.count))

    def data_bytes(self, parameters: int) -> int:
        """Return the bytes of its values and scales."""
        return self.blocks(parameters) * (BLOCK * self.bits // 8 + 2)


class StreamRequest(Struct, frozen=True):
    """The entry `stream` of an order's `ext`: the optimizer steps that the miner takes on the order's text."""

    steps: Annotated[int, Meta(ge=1, le=2**53 - 1)]
    next_steps: Annotated[int, Meta(ge=1, le=2**53 - 1)]  # on the text of `Order.ahead`
    lr: Annotated[float, Meta(ge=0)]
    optimizer: OptimizerName
    momentum: _Decay
    beta2: _Decay
    weight_decay: Annotated[float, Meta(ge=0)]
    # Seconds after the order's arrival from which a miner that has taken its steps ahead answers without the update.
    # Upload and download then overlap (a duplex round). Unset: it waits for the update.
    patience: Annotated[float, Meta(ge=0)] | UnsetType = UNSET


def stream_request(order: Order) -> StreamRequest:
    """Return what `order` asks of the miner's steps. Raises ProtocolError."""
    try:
        return msgspec.convert((order.ext or {}).get("stream"), StreamRequest)
    except msgspec.ValidationError as error:
        raise ProtocolError(f"ext.stream: {error}") from error
