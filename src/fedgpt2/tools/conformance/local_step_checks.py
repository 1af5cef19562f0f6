"""Check the states of a miner's local steps, as a validator's exact check does."""

import math
from contextlib import suppress
from dataclasses import dataclass, replace

import numpy as np
import torch
from msgspec import to_builtins

from fedgpt2.batch import Batch
from fedgpt2.errors import PeerError, ProtocolError, Reason
from fedgpt2.event_loop import off_loop
from fedgpt2.model.flat_state import FlatState
from fedgpt2.protocol.digests import blob_digest
from fedgpt2.protocol.step_log import NO_DISTANCE, STATE, LoggedStep, folded, pieces_of, read_steps
from fedgpt2.protocol.streaming import STREAMING, StreamRequest
from fedgpt2.protocol.tensors import write_header
from fedgpt2.protocol.work_log import Sketches, log_request, read_log
from fedgpt2.tools.conformance.gradient_checks import ERROR, compare, exact_gradient, uneven_weights
from fedgpt2.tools.conformance.miner_under_test import MinerUnderTest, Work
from fedgpt2.tools.conformance.raw_http import reason_of
from fedgpt2.tools.conformance.report import Report
from fedgpt2.training.algorithms.interface import Instructions
from fedgpt2.training.algorithms.streaming import Streaming
from fedgpt2.training.codec.distance import add_distance, state_bytes
from fedgpt2.training.codec.fragments import FragmentCodec
from fedgpt2.training.gradient.sketch import Sketcher
from fedgpt2.validator.audit.exact import DrawnStep, recompute
from fedgpt2.validator.ranking.verified.log_checks import FULL

_LOG_SECTION = "spec/checks.md#the-log-of-the-steps"
_STATE_SECTION = "spec/checks.md#the-state-of-a-step"
_UPLOAD_SECTION = "spec/checks.md#keeping-and-uploading-states"
_MODEL = "1x2x16x16"
_WINDOWS = 10  # the last step has a part of the work log, and half of another
_STEPS = 3
_FRAGMENT = "fragment0of6x4"
# The first rate is so high that rounding the distance changes the gradient. The second is so low that the unsent steps
# of the first order are beyond the reach of the second.
_RATES = (0.1, 0.0005)
_PIECE_BYTES = 100_003  # so that pieces begin within the blocks of a state
_ROUNDING = 1 + 2**-22  # by which another order of operations may change a reach
_FAR = 1e6  # a reach that cuts nothing


@dataclass(frozen=True)
class _Answered:
    """An order for local steps, and the step that is checked: the last one with a state, or else the last of all."""

    work: Work
    drawn: DrawnStep

    @property
    def step(self) -> LoggedStep:
        return self.drawn.log.steps[self.drawn.step]

    @property
    def round(self) -> int:
        return self.drawn.order.round


async def check_states(miner: MinerUnderTest, report: Report) -> None:
    """Make an exact check in each of two rounds, if the miner announces all that it takes. Raises PeerError."""
    info = miner.info
    announced = {"streaming": STREAMING in info.strategies, "ext.log": info.writes_log, "ext.states": info.logs_states}
    if lacking := [name for name, has in announced.items() if not has]:
        report.remark(f"The exact check is not tested, because the info lacks {', '.join(lacking)} ({_LOG_SECTION})")
        return
    miner.begin_run()
    try:
        await _check_rounds(miner, report)
    finally:
        miner.begin_run()


async def _check_rounds(miner: MinerUnderTest, report: Report) -> None:
    """The miner answers two orders before it gets a receipt, as it may when a leader waits for its followers."""
    weights = uneven_weights(_MODEL)
    first = await _answer(miner, report, weights, _RATES[0])
    second = first and await _answer(miner, report, weights, _RATES[1])
    if first is None or second is None:
        return
    await _check_kept(miner, report, first, "A state before its receipt, after the next order")
    await _check_requests(miner, report, first)
    for answered in (first, second):
        await _check_step(miner, report, answered)
    third = _order(miner, weights, _RATES[1])
    await miner.answer(third)
    await miner.client.deliver_receipt(miner.receipt(third))
    await _check_kept(miner, report, second, "An opened state after a later receipt that opens none")
    with suppress(PeerError):  # a confirmation needs no response; without one, the miner would be slow to stop
        await miner.client.read_state(second.step.state, state_bytes(weights.schema), 1)


def _order(miner: MinerUnderTest, weights: FlatState, lr: float) -> Work:
    steps = StreamRequest(_STEPS, _STEPS, lr, "adamw", momentum=0.8, beta2=0.99, weight_decay=0.0)
    instructions = Instructions(STREAMING, ext={"stream": to_builtins(steps)}, answer_codec=_FRAGMENT)
    return miner.order(_MODEL, weights, windows=_WINDOWS, log=True, instructions=instructions)


async def _answer(miner: MinerUnderTest, report: Report, weights: FlatState, lr: float) -> _Answered | None:
    """Order local steps, and check their log. Returns None if it has no state to go on with."""
    work = _order(miner, weights, lr)
    order = work.issued.order
    header = (await miner.answer(work)).header
    of_round = f"of round {order.round}"
    try:
        log = read_steps(order, header, read_log(order, header))
    except ProtocolError as error:
        report.add(f"The log of the steps {of_round}", _LOG_SECTION, "a readable log", str(error))
        return None
    request = log_request(order)
    if request is None or log is None:
        raise ValueError("the order asks for no states")
    report.add(f"The log of the steps {of_round}", _LOG_SECTION, "a readable log", "a readable log")

    ends = [step.end for step in log.steps]
    report.add(f"Ends of the steps {of_round}", _LOG_SECTION, str(Streaming().part_ends(order)), str(ends))
    base = next((step.base for step in log.steps if step.base != order.parent), order.parent)
    report.add(f"Base of the steps {of_round}", _LOG_SECTION, "the order's parent", _named(base, order.parent))
    limit = Streaming().reach(order)
    reach = max(step.reach for step in log.steps)
    fits = reach <= limit * _ROUNDING
    report.add(f"Reach of the steps {of_round}", _STATE_SECTION, f"at most {limit:.6g}", f"{reach:.6g}", passed=fits)

    moved = [index for index, step in enumerate(log.steps) if step.state != NO_DISTANCE]
    got = "a state" if moved else "only steps at the broadcast weights"
    report.add(f"A step {of_round} at the miner's own weights", _LOG_SECTION, "a state", got, required=False)
    answered = _Answered(work, DrawnStep(order, request, log, max(moved, default=len(ends) - 1)))
    if not moved:
        await off_loop(_compare_step, report, answered, None)
    return answered if moved else None


def _named(base: str, parent: str) -> str:
    return "the order's parent" if base == parent else base


async def _check_kept(miner: MinerUnderTest, report: Report, answered: _Answered, rule: str) -> None:
    report.add(rule, _UPLOAD_SECTION, "some bytes", await _outcome(miner, answered.step.state))


async def _check_requests(miner: MinerUnderTest, report: Report, answered: _Answered) -> None:
    """Send the requests for a state that the miner must refuse."""
    got = await _outcome(miner, blob_digest(b"no state"))
    report.add("A state that no log names", _UPLOAD_SECTION, Reason.UNKNOWN_BLOB, got)
    unsigned = f"GET /v1/states/{answered.step.state}/0/1 HTTP/1.1\r\nHost: miner\r\n\r\n"
    reason = await off_loop(reason_of, miner.client.address, unsigned)
    rule = "A request for a state without a signature"
    report.add(rule, "docs/protocol.md#signed-requests", Reason.BAD_MESSAGE, reason or "accepted")


async def _outcome(miner: MinerUnderTest, digest: str) -> str:
    """Ask for the first piece of a state; return what came, or the reason of the failure."""
    try:
        piece = await miner.client.read_state(digest, 0, _PIECE_BYTES)
    except PeerError as error:
        return error.reason
    return "some bytes" if piece else "no bytes"


async def _check_step(miner: MinerUnderTest, report: Report, answered: _Answered) -> None:
    """Open a step by a receipt, fetch its state, and recompute it. It ends with the first check that fails."""
    digest = answered.step.state
    await miner.client.deliver_receipt(miner.receipt(answered.work, opens=digest))
    schema = answered.work.weights.schema
    length = state_bytes(schema)
    of_round = f"of the state of round {answered.round}"
    state, got = await _fetch(miner, digest, length)
    if not report.add(f"Upload {of_round}", _UPLOAD_SECTION, f"{length:,} bytes", got):
        return
    header = write_header(FragmentCodec(STATE).tensors(schema), "U8")
    got = "the canonical one" if state.startswith(header) else repr(bytes(state[: len(header)]))
    if not report.add(f"Header {of_round}", _STATE_SECTION, "the canonical one", got):
        return
    if report.add(f"Digest {of_round}", _STATE_SECTION, digest, blob_digest(state)):
        await off_loop(_compare_step, report, answered, memoryview(state))


async def _fetch(miner: MinerUnderTest, digest: str, length: int) -> tuple[bytearray, str]:
    """Fetch a state of `length` bytes in pieces, and any bytes after it; also return in words what has arrived."""
    state = bytearray()
    try:
        while len(state) < length and (piece := await miner.client.read_state(digest, len(state), _PIECE_BYTES)):
            state += piece
    except PeerError as error:
        return state, f"{error} after {len(state):,} bytes"
    return state, f"{len(state):,} bytes" if len(state) <= length else "more bytes"


def _compare_step(report: Report, answered: _Answered, state: memoryview | None) -> None:
    """Compare each piece of a step with its gradient at the weights of `state`; then check as a validator does."""
    drawn = answered.drawn
    reach = min(answered.step.reach, Streaming().reach(drawn.order))
    work = _at(answered.work, state, reach)
    start = drawn.log.steps[drawn.step - 1].end if drawn.step else 0
    for piece, sketch in zip(pieces_of(drawn.request, drawn.log.steps), drawn.log.sketches, strict=True):
        if start <= piece.start < answered.step.end:
            error = _error(work, drawn, piece, sketch)
            got = f"{error:.2g}{'' if error <= ERROR else _cause(answered, state, piece, sketch)}"
            rule = f"Sketch of the windows {piece.start} to {piece.stop - 1} of round {answered.round}"
            report.add(rule, _LOG_SECTION, f"relative error ≤ {ERROR}", got, passed=error <= ERROR)

    text = Batch(work.windows)
    cosine, _ = recompute(
        drawn,
        text,
        gradient=lambda batch: exact_gradient(replace(work, windows=batch.tokens)).flat,
        held_out=lambda: text,  # is not called, because the order has several pieces
        rng=np.random.default_rng(0),
    )
    rule = f"The exact check of step {drawn.step} of round {answered.round}"
    expected = f"cosine ≥ {math.sqrt(FULL):.2f}"
    report.add(rule, "spec/checks.md#the-exact-check", expected, f"{cosine:.4f}", passed=cosine >= math.sqrt(FULL))


def _at(work: Work, state: memoryview | None, reach: float) -> Work:
    """Return `work` with the weights that `state` stands for; None: with the broadcast ones."""
    if state is None:
        return work
    weights = work.weights.empty_like()
    add_distance(state, work.weights, reach, weights)
    return replace(work, weights=weights)


def _error(work: Work, drawn: DrawnStep, piece: slice, sketch: Sketches) -> float:
    """Return the relative error of the folded `sketch` of a `piece`, at the weights of `work`."""
    gradient = exact_gradient(replace(work, windows=work.windows[piece]))
    ours = folded(Sketcher(drawn.request.seed, drawn.order.round)(gradient.flat).double().numpy()[None])
    return compare(torch.from_numpy(ours), torch.from_numpy(sketch))[0]


def _cause(answered: _Answered, state: memoryview | None, piece: slice, sketch: Sketches) -> str:
    """Name the weights at which a wrong sketch would be right; empty if they are unknown."""
    for cause, reach in (("at the broadcast weights", 0.0), ("without cutting the distance to its reach", _FAR)):
        if _error(_at(answered.work, state, reach), answered.drawn, piece, sketch) <= ERROR:
            return f": computed {cause}"
    return ""
