"""Check broken connections, repeated orders, receipts, and time limits."""

import time
from collections.abc import Awaitable

from fedgpt2.config import PRESETS
from fedgpt2.errors import PeerError, Reason
from fedgpt2.event_loop import off_loop
from fedgpt2.model.network import random_weights
from fedgpt2.network.link.http_bodies import content_range
from fedgpt2.network.link.interface import ReceivedContribution
from fedgpt2.protocol.identity.signing import open_envelope
from fedgpt2.protocol.messages import (
    Contribution,
    Failure,
    WorkStatus,
)
from fedgpt2.tools.conformance.miner_under_test import MinerUnderTest, Work
from fedgpt2.tools.conformance.raw_http import send, send_part
from fedgpt2.tools.conformance.report import Report
from fedgpt2.types import Digest

_PRESET = "tiny"
_POLL = 1.0  # seconds for which the first poll waits
_BUDGET = 3.0  # time limit of an order whose weights are never sent, in seconds
_TOLERANCE = 2.0  # seconds by which a response may be late


async def check_upload(miner: MinerUnderTest, report: Report) -> None:
    """Break the connection in the middle of the weights, then continue."""
    work = _order(miner, 2)
    accepted = await miner.client.post_order(work.issued.envelope)
    for lack in accepted.lacks:
        blob = work.blobs[Digest(lack.digest)]
        if blob is not work.state:
            await miner.client.put_blob(blob, lack.have)
    body = b"".join(work.state.slices())
    head = _head(miner, "PUT", work.state.ref.digest, f"Content-Length: {len(body)}")
    await off_loop(send_part, miner.client.address, head + body[: len(body) // 2])
    await miner.answer(work)
    report.add("Weights after a broken connection", "docs/protocol.md#blobs", "a gradient", "a gradient")


async def check_answer(miner: MinerUnderTest, report: Report) -> None:
    """Ask for the same gradient again, in full and in part. Then send the next order, and the receipt for this one."""
    work = _order(miner, 3)
    received = await miner.answer(work)
    accepted = await miner.client.post_order(work.issued.envelope)
    status = await miner.client.wait(work.issued.work_id, 0)
    stored = not accepted.lacks and _contribution(miner, status) == received.contribution
    got = "the stored answer" if stored else "another answer"
    report.add("The same order again", "docs/protocol.md#routes", "the stored answer", got)
    await _check_range(miner, received, report)

    await miner.client.post_order(_order(miner, 4).issued.envelope)
    for rule in ("A receipt after the next order", "The same receipt with a new signature"):
        got = await _outcome(miner.client.deliver_receipt(miner.receipt(work)))
        report.add(rule, "docs/protocol.md#routes", "accepted", got)


async def check_time_limit(miner: MinerUnderTest, report: Report) -> None:
    """Send an order without its weights, and poll until its time limit has passed."""
    work, start = _order(miner, 5, seconds=_BUDGET), time.monotonic()
    await miner.client.post_order(work.issued.envelope)
    for rule, section, expected, wait, limit in (
        ("A poll of 1 s", "routes", "pending", _POLL, _POLL),
        ("An order whose weights never arrive", "rules-of-an-order", Reason.TIMED_OUT, _BUDGET + _TOLERANCE, _BUDGET),
    ):
        status = await miner.client.wait(work.issued.work_id, wait)
        got, seconds = _state(miner, status), time.monotonic() - start
        passed = got == expected and seconds <= limit + _TOLERANCE
        text = f"{expected} after {limit:g} s"
        report.add(rule, f"docs/protocol.md#{section}", text, f"{got} after {seconds:.1f} s", passed=passed)


async def _check_range(miner: MinerUnderTest, received: ReceivedContribution, report: Report) -> None:
    """Close the connection in the middle of the gradient, then request the rest of it."""
    blob, address = received.contribution.blob, miner.client.address
    have, section = blob.length // 2, "docs/protocol.md#blobs"
    await off_loop(send, address, _head(miner, "GET", blob.digest), limit=have)
    rest = await off_loop(send, address, _head(miner, "GET", blob.digest, f"Range: bytes={have}-"))
    right = rest.body == received.data[have - blob.length :]
    got = f"status {rest.status}, {rest.headers['Content-Range']}, {'the rest' if right else 'other bytes'}"
    expected = f"status 206, {content_range(have, blob.length)}, the rest"
    report.add("The rest of a gradient after a broken connection", section, expected, got)
    none = await off_loop(send, address, _head(miner, "GET", blob.digest, f"Range: bytes={blob.length}-"))
    report.add("The rest of a complete gradient", section, "status 416", f"status {none.status}")


def _order(miner: MinerUnderTest, seed: int, *, seconds: float = 0.0) -> Work:
    """Write a small order. `seed`: of the weights; with a new one, the miner does not have them yet."""
    return miner.order(_PRESET, random_weights(PRESETS[_PRESET], seed), windows=1, seconds=seconds)


def _head(miner: MinerUnderTest, method: str, digest: str, *more: str) -> bytes:
    """Write the head of a signed request for a blob, with `more` headers."""
    target = f"/v1/blobs/{digest}"
    signed = miner.signer.headers(method, target, receiver=miner.hotkey)
    lines = [f"{method} {target} HTTP/1.1", "Host: miner", *(f"{name}: {value}" for name, value in signed.items())]
    return "\r\n".join([*lines, *more, "", ""]).encode()


def _contribution(miner: MinerUnderTest, status: WorkStatus) -> Contribution | None:
    if status.answer is None or status.answer.kind != "contribution":
        return None
    return open_envelope(status.answer, "contribution", Contribution, signer=miner.hotkey)


def _state(miner: MinerUnderTest, status: WorkStatus) -> str:
    """Return "pending", "contribution", or the reason of a failure."""
    if status.answer is None:
        return status.state
    if status.answer.kind == "contribution":
        return "contribution"
    return open_envelope(status.answer, "failure", Failure, signer=miner.hotkey).reason


async def _outcome(request: Awaitable[None]) -> str:
    """Return "accepted", or why the request failed."""
    try:
        await request
    except PeerError as error:
        return str(error)
    return "accepted"
