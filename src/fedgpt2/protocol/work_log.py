"""The work log: what an order asks of it, and its bytes. spec/checks.md defines both.

An order divides its windows into parts. The log has a sketch (`gradient.sketch`) of each part's gradient, so that a
validator can check the work by recomputing a few parts. It travels in the header of the answer's body, whose digest the
miner signs; followers that know no logs ignore it there. `step_log` is the part that streaming adds.

Letters: p parts, k = 1,024 values of a sketch.
"""

import base64
import re
from collections.abc import Mapping
from typing import Annotated

import msgspec
import numpy as np
from msgspec import UNSET, Meta, Struct, UnsetType
from numpy.typing import NDArray

from fedgpt2.errors import ProtocolError, Reason
from fedgpt2.protocol.messages import Hex64, Natural, Order
from fedgpt2.protocol.tensors import PREFIX, metadata, with_metadata

Sketches = NDArray[np.float64]  # [p, k]

SECTIONS = 16  # of a sketch; each covers an equal range of the weights
BUCKETS = 64  # values of a section
MOST_PARTS = 64

_KEY = "work_log"
_ENTRY = re.compile(rb'\A\{"__metadata__":\{"work_log":"[A-Za-z0-9+/=]*"\} *,')
_LEVELS = 127


class LogRequest(Struct, frozen=True):
    """The entry `log` of an order's `ext`."""

    seed: Hex64  # with the round, it decides the signs of the sketches
    windows: Annotated[int, Meta(ge=1, le=2**53 - 1)]  # of a part; the last one has the rest
    early: Natural = 0  # so many first windows may have been computed ahead, at the weights of the round before
    states: bool | UnsetType = UNSET  # whether the log must also name the weights of each local step

    def parts(self, windows: int) -> list[slice]:
        """Return the parts of an order with so many windows."""
        return [slice(first, min(first + self.windows, windows)) for first in range(0, windows, self.windows)]


def log_request(order: Order) -> LogRequest | None:
    """Return what `order` asks of the log; None if it asks for none. Raises ProtocolError."""
    try:
        request: LogRequest | None = msgspec.convert((order.ext or {}).get("log"), LogRequest | None)
    except msgspec.ValidationError as error:
        raise ProtocolError(f"ext.log: {error}") from error
    if request and order.n_windows > MOST_PARTS * request.windows:
        raise ProtocolError(f"ext.log: more than {MOST_PARTS} parts", Reason.TOO_LARGE)
    return request


def log_bytes(parts: int) -> int:
    """Return the length of a log of so many parts, in base64."""
    return 4 * -(-parts * SECTIONS * _section(BUCKETS).itemsize // 3)


def with_log(header: bytes, sketches: Sketches, further: Mapping[str, str] | None = None) -> bytes:
    """Add a log to a body's header, which is preceded by its length; `sketches` must be finite in fp32.

    `further`: other entries of the header's metadata, such as `StepLog.entries`.
    """
    return with_metadata(header, {_KEY: encode_sketches(sketches), **(further or {})})


def without_log(text: bytes) -> bytes:
    """Return the JSON header to which `with_log` has added a log, for a codec that accepts only its own."""
    return _ENTRY.sub(b"{", text)


def read_log(order: Order, header: bytes) -> Sketches | None:
    """Return the log in the header of an answer to `order`; None if the order asks for none.

    Raises ProtocolError(bad_message | wrong_length | non_finite).
    """
    request = log_request(order)
    if request is None:
        return None
    text = metadata(header[PREFIX:]).get(_KEY)
    if text is None:
        raise ProtocolError(f"the work log is missing: send __metadata__.{_KEY}, or do not announce `log` in the info")
    return decode_sketches(text, "the work log", len(request.parts(order.n_windows)))


def encode_sketches(sketches: Sketches, buckets: int = BUCKETS) -> str:
    """Return sketches whose sections have so many `buckets` as base64, in which a value takes about a byte.

    A value is off by at most 1 / 254 of the largest one of its section.
    """
    values = sketches.reshape(-1, buckets)
    scales = np.abs(values).max(1, keepdims=True) / _LEVELS
    sections = np.empty(len(values), _section(buckets))
    sections["scale"] = scales[:, 0]
    sections["values"] = np.rint(values / np.where(scales > 0, scales, 1.0))
    return base64.b64encode(sections.tobytes()).decode()


def decode_sketches(text: str, name: str, count: int, buckets: int = BUCKETS) -> Sketches:
    """Read what `encode_sketches` has written. Raises ProtocolError(bad_message | wrong_length | non_finite).

    `text`: the base64.
    `name`: what errors call it.
    `count`, `buckets`: the number of sketches, and of values in a section.
    """
    data = entry_bytes(text, name)
    expected = count * SECTIONS * _section(buckets).itemsize
    if len(data) != expected:
        detail = f"{name} has {len(data):,} bytes, but the order's {count} parts take {expected:,}"
        raise ProtocolError(detail, Reason.WRONG_LENGTH)
    sections = np.frombuffer(data, _section(buckets))
    if not np.isfinite(sections["scale"]).all():
        raise ProtocolError(f"a scale of {name} is NaN or Inf", Reason.NON_FINITE)
    values: Sketches = sections["scale"].astype(np.float64)[:, None] * sections["values"]
    return values.reshape(count, SECTIONS * buckets)


def entry_bytes(text: str, name: str) -> bytes:
    """Decode the base64 of an entry of a header's metadata. Raises ProtocolError, which calls the entry `name`."""
    try:
        return base64.b64decode(text, validate=True)
    except ValueError as error:
        raise ProtocolError(f"{name} is not base64 with padding and without line breaks") from error


def _section(buckets: int) -> np.dtype[np.void]:
    return np.dtype([("scale", "<f4"), ("values", "i1", buckets)])
