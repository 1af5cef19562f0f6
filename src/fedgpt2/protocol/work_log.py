"""The work log: what an order asks of it, and its bytes. spec/checks.md defines both.

An order divides its windows into parts. The log has a sketch (`gradient.strategy`) of each part's gradient, so that a
validator can check the work by recomputing a few parts. It travels in the header of the answer's body, whose digest the
miner signs; followers that know no logs ignore it there.

Letters: p parts, k = 1,024 values of a sketch.
"""

import base64
import math
import re
import struct
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Annotated, NamedTuple

import msgspec
import numpy as np
from msgspec import UNSET, Meta, Struct, UnsetType
from numpy.typing import NDArray

from fedgpt2.errors import ProtocolError, Reason
from fedgpt2.protocol.messages import Hex64, Natural, Order
from fedgpt2.protocol.streaming import Fragment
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


# --- The part of a streaming miner's work log that names the weights of each local step. spec/checks.md defines it.
# A step's *state* is the distance of its weights from some broadcast weights, in 4 bits a value. The log has the digest
# of each state, so the miner is bound to it before it learns which step is checked, and uploads only that one.
# Steps and the parts of the work log cut an order into *pieces*. The work log has the sketch of a piece that is a whole
# part; the other pieces get shorter sketches here.
# Letters: q pieces, f = 256 values of a folded sketch.

STATE = Fragment(0, 1, 4)  # the codec of a state
STATE_PIECE_BYTES = 1 << 22  # most bytes of a state in one response
NO_DISTANCE = "0" * 64  # in place of a state's digest: the step was computed at the broadcast weights themselves

_FOLDED = 16  # buckets of a section; a cosine near 1 needs few
_STEPS_KEY = "work_steps"
_PIECES_KEY = "work_pieces"
_STEP = struct.Struct("<Qf32s32s")


class LoggedStep(NamedTuple):
    """The weights at which a miner has computed the gradient of some consecutive sequences."""

    end: int  # the number of the order's sequences that are done after it
    reach: float  # the root mean square to which each tensor of the state is cut; a value of fp32
    base: str  # digest of the broadcast weights from which the state is the distance
    state: str  # digest of the state's body, or `NO_DISTANCE`


@dataclass(frozen=True)
class StepLog:
    """The steps of an order, and the folded sketch of each piece's mean gradient."""

    steps: Sequence[LoggedStep]
    sketches: Sketches  # [q, f]

    def entries(self, request: LogRequest) -> dict[str, str]:
        """Return what the header of the answer has for this log, beside the work log that `request` asks for."""
        packed = (
            _STEP.pack(end, reach, bytes.fromhex(base), bytes.fromhex(state)) for end, reach, base, state in self.steps
        )
        is_cut = [index is None for index in _whole_parts(request, self.steps)]
        return {
            _STEPS_KEY: base64.b64encode(b"".join(packed)).decode(),
            _PIECES_KEY: encode_sketches(self.sketches[is_cut], _FOLDED),
        }


def pieces_of(request: LogRequest, steps: Sequence[LoggedStep]) -> list[slice]:
    """Return the ranges of sequences into which the `steps` and the parts of the work log cut an order."""
    ends = {*(step.end for step in steps), *(part.stop for part in request.parts(steps[-1].end))}
    return [slice(start, stop) for start, stop in pairwise([0, *sorted(ends)])]


def upload_share(answer_bytes: int) -> int:
    """Return the least bytes of a state that a validator fetches in a round whose answers have so many bytes.

    They end an upload in time even if the link is never idle. A request for less than 16 KiB would be mostly overhead.
    """
    return max(answer_bytes // 2, 1 << 14)


def folded(sketches: Sketches) -> Sketches:
    """Shorten sketches [n, 1024] to [n, 256], by adding the buckets of a section whose numbers are equal modulo 16."""
    sums: Sketches = sketches.reshape(-1, SECTIONS, BUCKETS // _FOLDED, _FOLDED).sum(2)
    return sums.reshape(-1, SECTIONS * _FOLDED)


def read_steps(order: Order, header: bytes, parts: Sketches | None) -> StepLog | None:
    """Return the log of steps in the header of an answer to `order`; None if the order asks for none.

    `parts`: the answer's work log. Raises ProtocolError(bad_message | wrong_length | non_finite).
    """
    request = log_request(order)
    if request is None or parts is None or not request.states:
        return None
    entries = metadata(header[PREFIX:])
    if not {_STEPS_KEY, _PIECES_KEY} <= entries.keys():
        advice = f"send __metadata__.{_STEPS_KEY} and {_PIECES_KEY}, or do not announce `states` in the info"
        raise ProtocolError(f"the log of the steps is missing: {advice}")
    steps = _decode_steps(entry_bytes(entries[_STEPS_KEY], _STEPS_KEY), order.n_windows)
    whole = _whole_parts(request, steps)
    of_cut = iter(decode_sketches(entries[_PIECES_KEY], _PIECES_KEY, whole.count(None), _FOLDED))
    of_parts = folded(parts)
    return StepLog(steps, np.stack([next(of_cut) if index is None else of_parts[index] for index in whole]))


def _decode_steps(data: bytes, windows: int) -> list[LoggedStep]:
    if not data or len(data) % _STEP.size:
        raise ProtocolError(f"{_STEPS_KEY} has {len(data):,} bytes, but a step takes {_STEP.size}", Reason.WRONG_LENGTH)
    steps = [LoggedStep(end, reach, base.hex(), state.hex()) for end, reach, base, state in _STEP.iter_unpack(data)]
    ends = [0, *(step.end for step in steps)]
    if ends[-1] != windows or any(first >= second for first, second in pairwise(ends)):
        raise ProtocolError(f"the ends in {_STEPS_KEY} must rise to the order's {windows} sequences")
    if not all(0 <= step.reach < math.inf for step in steps):
        raise ProtocolError(f"a reach in {_STEPS_KEY} is negative, NaN or Inf", Reason.NON_FINITE)
    return steps


def _whole_parts(request: LogRequest, steps: Sequence[LoggedStep]) -> list[int | None]:
    """Return for each piece the index of the part of the work log that it equals; None if it is shorter."""
    parts = {(part.start, part.stop): index for index, part in enumerate(request.parts(steps[-1].end))}
    return [parts.get((piece.start, piece.stop)) for piece in pieces_of(request, steps)]
