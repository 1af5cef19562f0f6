"""Run all checks of `fedgpt2 conformance` against one miner."""

import asyncio
import secrets
import sys
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from msgspec import UNSET

from fedgpt2 import event_loop
from fedgpt2.config import PRESETS, Limits
from fedgpt2.data.manifest import SCHEMES
from fedgpt2.errors import PeerError, Reason, UsageError
from fedgpt2.event_loop import Stop, Stopped, off_loop, until_stopped
from fedgpt2.model.network import random_weights
from fedgpt2.network.link.axon_address import Address, parse
from fedgpt2.network.link.base import ReceivedContribution
from fedgpt2.network.link.client import AxonClient, open_session
from fedgpt2.network.link.http_bodies import content_range
from fedgpt2.protocol.identity.signing import Signer, open_envelope
from fedgpt2.protocol.identity.wallet import open_hotkey
from fedgpt2.protocol.messages import (
    PROTOCOL_VERSION,
    REQUIRED_CODEC,
    STRATEGY,
    Contribution,
    Failure,
    Info,
    WorkStatus,
)
from fedgpt2.protocol.streaming import STREAMING
from fedgpt2.tools.conformance.exchange import MinerUnderTest, Report, Work, reason_of, send, send_part
from fedgpt2.tools.conformance.requests import Case, RequestWriter, requests
from fedgpt2.tools.conformance.states import (
    check_codecs,
    check_epochs,
    check_log,
    check_states,
    check_tensors,
    check_tokens,
)
from fedgpt2.tools.settings import ConformanceSettings
from fedgpt2.training import codec
from fedgpt2.training.codec.base import Role
from fedgpt2.types import Digest

# --- Check broken connections, repeated orders, receipts, and time limits.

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


# --- program ---

_INTERRUPTED = 130
_OPEN_SECONDS = 0.5  # time for a poll to reach the miner before the next request


@dataclass(frozen=True)
class _Part:
    """A part of the checks. If the miner does not answer as it must, the part ends with a failed check."""

    rule: str
    section: str
    run: Callable[[MinerUnderTest, Report], Awaitable[None]]


async def _check_requests(miner: MinerUnderTest, report: Report) -> None:
    """Send single requests, most of which the miner must refuse."""
    await off_loop(miner.orders.divide_text, secrets.randbits(32))
    writer = RequestWriter(miner.orders, miner.info.message_bytes, time.time_ns)
    opened = []
    for case in requests(writer):
        response = asyncio.create_task(_response(miner.client.address, case))
        opened.append((case, response))
        if case.open:
            await asyncio.sleep(_OPEN_SECONDS)
            continue
        for each, awaited in opened:
            got, required = await awaited
            report.add(each.rule, each.section, each.reason or "accepted", got, required=required)
        opened.clear()


async def _response(address: Address, case: Case) -> tuple[str, bool]:
    """Return what the miner did, and whether the protocol requires what was expected."""
    try:
        reason = await off_loop(reason_of, address, case.request)
    except PeerError as error:
        return str(error), case.binds(refused=False)
    return reason or "accepted", case.binds(refused=reason not in (None, case.reason))


_PARTS = (
    _Part("Tokens of the text", "docs/data-scheme.md", check_tokens),
    _Part("Shuffled epochs", "spec/data.md#epochs", check_epochs),
    _Part("Gradient", "docs/protocol.md#gradient", check_tensors),
    _Part("Codecs", "spec/weights.md#codecs", check_codecs),
    _Part("Work log", "spec/checks.md#work-log", check_log),
    _Part("The exact check", "spec/checks.md#the-exact-check", check_states),
    _Part("Weights after a broken connection", "docs/protocol.md#blobs", check_upload),
    _Part("Answer to an order", "docs/protocol.md#routes", check_answer),
    _Part("Time limit of an order", "docs/protocol.md#rules-of-an-order", check_time_limit),
    _Part("Requests", "docs/protocol.md#signed-requests", _check_requests),
)


def run(settings: ConformanceSettings) -> int:
    """Print the result of each check; return the exit code: 0 if the miner passed all required ones, else 1."""
    if not settings.axon:
        raise UsageError("name the miner: --axon PORT or --axon HOST:PORT")
    address = parse(settings.axon, "--axon")
    if address.connects_itself:
        raise UsageError(f"--axon {settings.axon}: name HOST:PORT, where the miner listens")
    notice = partial(print, file=sys.stderr)
    signer = Signer(open_hotkey(settings.wallet, create=address.loopback, notice=notice))
    return event_loop.run(partial(_run, settings, address, signer))


async def _run(settings: ConformanceSettings, address: Address, signer: Signer, stop: Stop) -> int:
    report = Report(as_json=settings.json)
    async with open_session(Limits()) as session:
        client = AxonClient(session, signer, address, Limits())
        with suppress(Stopped):
            await until_stopped(stop, _check(client, signer, settings.seconds, report))
            return report.close()
    print("interrupted", file=sys.stderr)
    return _INTERRUPTED


async def _check(client: AxonClient, signer: Signer, seconds: float, report: Report) -> None:
    """Run all checks, or only the first one if the miner does not send its info."""
    try:
        info = await client.introduce()
    except PeerError as error:
        report.add("The info", "docs/protocol.md#info", "a signed info", str(error))
        return
    if client.address.hotkey is not None:
        report.add("The info's hotkey", "docs/protocol.md#trusted-keys", client.address.hotkey, info.hotkey)
    _check_info(info, report)
    report.describe(info.package, _optional_parts(info))
    miner = await off_loop(MinerUnderTest, client, signer, info, seconds)
    for part in _PARTS:
        try:
            await part.run(miner, report)
        except PeerError as error:
            report.add(part.rule, part.section, "no error", str(error))


def _check_info(info: Info, report: Report) -> None:
    """Check that the miner supports what every miner must."""
    for name, needed, listed in (
        ("versions", PROTOCOL_VERSION, info.versions),
        ("strategies", STRATEGY, info.strategies),
        ("state_codecs", REQUIRED_CODEC, info.state_codecs),
        ("gradient_codecs", REQUIRED_CODEC, info.gradient_codecs),
    ):
        got = ", ".join(map(str, listed))
        report.add(f"The info's {name}", "docs/protocol.md#info", f"{needed} among them", got, passed=needed in listed)


def _optional_parts(info: Info) -> dict[str, bool]:
    """Return for each optional part of the protocol whether the miner announces it."""
    roles: tuple[tuple[str, Role, tuple[str, ...]], ...] = (
        ("weights", "state", info.state_codecs),
        ("answers", "gradient", info.gradient_codecs),
        ("updates", "update", info.update_codecs),
    )
    codecs = {
        f"{what} in {name}": name in listed
        for what, role, listed in roles
        for name in codec.names(role)
        if name != REQUIRED_CODEC
    }
    text = {
        "pages": info.takes_pages,
        "masks": info.takes_masks,
        **{f"data scheme {number}": info.reads_scheme(number) for number in SCHEMES[1:]},
    }
    training = {"duplex rounds": info.duplex}
    proofs = {"work log": info.writes_log, "streaming": STREAMING in info.strategies, "states": info.logs_states}
    return {**codecs, **proofs, **training, "ext": info.ext is not UNSET, **text}
