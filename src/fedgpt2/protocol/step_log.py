"""The part of a streaming miner's work log that names the weights of each local step. spec/checks.md defines it.

A step's *state* is the distance of its weights from some broadcast weights, in 4 bits a value. The log has the digest
of each state, so the miner is bound to it before it learns which step is checked, and uploads only that one.

Steps and the parts of the work log cut an order into *pieces*. The work log has the sketch of a piece that is a whole
part; the other pieces get shorter sketches here.

Letters: q pieces, f = 256 values of a folded sketch.
"""

import base64
import math
import struct
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import NamedTuple

import numpy as np

from fedgpt2.errors import ProtocolError, Reason
from fedgpt2.protocol.messages import Order
from fedgpt2.protocol.streaming import Fragment
from fedgpt2.protocol.tensors import PREFIX, metadata
from fedgpt2.protocol.work_log import (
    BUCKETS,
    SECTIONS,
    LogRequest,
    Sketches,
    decode_sketches,
    encode_sketches,
    entry_bytes,
    log_request,
)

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
