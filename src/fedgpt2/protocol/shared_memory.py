"""The messages by which a validator and a miner on one machine share memory. spec/connections.md defines them.

They travel only over a Unix socket between processes of one user. A message with a `body` comes with the descriptor of
the segment that holds it. None of them replaces a signed message.
"""

import msgspec
from msgspec import Struct

from fedgpt2.errors import ProtocolError
from fedgpt2.protocol.messages import Hex64, Natural, Word

HELLO_REQUEST = ("GET", "/v1/shared")  # the method and path that `Hello` signs; no HTTP server has this route


class Body(Struct, frozen=True):
    """Encoded tensors in a segment. The data comes first, so that it is aligned, and the header follows it."""

    codec: Word
    data_bytes: Natural
    header_bytes: Natural


class Hello(Struct, frozen=True, tag="hello"):
    """The validator's first message: the btauth/1 headers of `HELLO_REQUEST`. The miner sends a `Reply`."""

    headers: dict[str, str]


class Weights(Struct, frozen=True, tag="weights"):
    """The validator sends a blob of the current order, as by PUT. The miner sends a `Reply`."""

    digest: Hex64
    body: Body


class Reply(Struct, frozen=True, tag="reply"):
    """The miner has dealt with a `Hello` or with `Weights`."""

    accepted: bool


class Gradient(Struct, frozen=True, tag="gradient"):
    """The miner has encoded its answer to an order. It sends this before the signed contribution."""

    work_id: Hex64
    body: Body


class Copied(Struct, frozen=True, tag="copied"):
    """The validator has its own copy of an answer, as after GET."""

    digest: Hex64


Note = Hello | Weights | Reply | Gradient | Copied

_DECODER: msgspec.json.Decoder[Note] = msgspec.json.Decoder(Note)


def decode_note(data: bytes) -> Note:
    """Parse a message. Raises ProtocolError."""
    try:
        return _DECODER.decode(data)
    except (msgspec.DecodeError, ValueError, RecursionError) as error:
        raise ProtocolError(f"not a message about shared memory: {str(error)[:200]}") from error
