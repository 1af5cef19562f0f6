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
from fedgpt2.config import Limits
from fedgpt2.data.manifest import SCHEMES
from fedgpt2.errors import PeerError, UsageError
from fedgpt2.event_loop import Stop, Stopped, off_loop, until_stopped
from fedgpt2.network.link.axon_address import Address, parse
from fedgpt2.network.link.axon_client import AxonClient, open_session
from fedgpt2.protocol.identity.signing import Signer
from fedgpt2.protocol.identity.wallet import open_hotkey
from fedgpt2.protocol.messages import (
    PROTOCOL_VERSION,
    REQUIRED_CODEC,
    STRATEGY,
    Info,
)
from fedgpt2.protocol.streaming import STREAMING
from fedgpt2.tools.conformance.delivery_checks import check_answer, check_time_limit, check_upload
from fedgpt2.tools.conformance.gradient_checks import check_codecs, check_epochs, check_log, check_tensors, check_tokens
from fedgpt2.tools.conformance.local_step_checks import check_states
from fedgpt2.tools.conformance.miner_under_test import MinerUnderTest
from fedgpt2.tools.conformance.raw_http import reason_of
from fedgpt2.tools.conformance.report import Report
from fedgpt2.tools.conformance.request_cases import requests
from fedgpt2.tools.conformance.request_writer import Case, RequestWriter
from fedgpt2.tools.settings import ConformanceSettings
from fedgpt2.training import codec
from fedgpt2.training.codec.interface import Role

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
