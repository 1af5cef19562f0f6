"""The port on which a validator serves the other validators of its run. All requests are signed.

GET /v1/run/PROTOCOL                      the leader's settings, if both have the same `FOLLOWER_PROTOCOL`
GET /v1/base?failed=WHY                   where the base of its adapters is; `failed` says why the caller gives up
GET /v1/base/OFFSET                       a piece of that base, with --base.share
GET /v1/history?after=N&most=M            rounds of its ledger
GET /v1/checkpoint?from=N&wait=SECONDS    its newest checkpoint, if that is of round N or later (long poll)
GET /v1/rounds/N?wait=SECONDS             the statement of a recent round (long poll)
GET /v1/blobs/DIGEST                      what these statements name
GET /v1/progress?round=N&head=HEAD        tell the leader the last round in the caller's ledger
GET /v1/statements/N                      the statement of round N, or of the last one; followers answer this, too
"""

import asyncio
import hashlib
import re
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import asynccontextmanager, closing
from functools import cache

from aiohttp import web

from fedgpt2.config import Followers
from fedgpt2.errors import (
    PeerError,
    ProtocolError,
    Reason,
    Refused,
    RunDirectoryError,
    SetupError,
    UsageError,
    printable,
)
from fedgpt2.event_loop import off_loop
from fedgpt2.model.pretrained.bases.transfer import read_piece
from fedgpt2.network.chain.neurons import Neuron
from fedgpt2.network.chain.subnet import Subnet, poll
from fedgpt2.network.link.axon_address import Address, parse
from fedgpt2.network.link.blobs import Blob
from fedgpt2.network.link.http_bodies import Handler, empty_response, message_response, refusal_response, send_blob
from fedgpt2.network.link.http_server import Server, authenticated, is_readable
from fedgpt2.network.link.tls import server_context
from fedgpt2.protocol.following import FOLLOWER_PROTOCOL, TLS_FAILED, PastRound, PastRounds, Served
from fedgpt2.protocol.identity.signing import Authenticator, Signer
from fedgpt2.protocol.messages import MANIFEST_CODEC, BlobRef, encode
from fedgpt2.protocol.round_record import encode_record
from fedgpt2.run.ledger.ledger import Ledger
from fedgpt2.types import Hotkey
from fedgpt2.validator.followers.publisher import Publisher
from fedgpt2.version import __version__

_EMPTY = hashlib.sha256(b"").hexdigest()  # digest of an empty body
_NUMBER = re.compile("[0-9]{1,15}")
_STRIPPED = "a proxy on the way strips the encryption; if it is yours, start the follower with --limits.encrypt never"
_MOST_WAIT = 60  # seconds of a long poll
_HISTORY_BYTES = 1 << 19  # of the records in one response, unless a single one is longer


def named_validators(config: Followers) -> list[Address]:
    """Parse `--followers.hotkeys`. Raises UsageError if an entry has no hotkey, or a follower no port to call."""
    addresses = [parse(text, "--followers.hotkeys") for text in config.hotkeys]
    for address in addresses:
        if address.hotkey is None:
            raise UsageError(f"--followers.hotkeys {address}: name the validator's key: HOTKEY@{address}")
        if address.connects_itself and not config.port:
            raise UsageError("--followers.hotkeys needs a port for the followers, such as --followers.port 8088")
    return addresses


class FollowerPort:
    """The routes of the port, which stays open while a validator changes between following and leading."""

    def __init__(self, signer: Signer, named: Iterable[str], notice: Callable[[str], None], *, encrypts: bool) -> None:
        """`named`: the hotkeys that may call, beside those that `permit` adds; `encrypts`: whether to offer TLS."""
        self.tls = server_context(signer) if encrypts else None
        self._notice_once = cache(notice)
        self.publisher: Publisher | None = None  # while this validator leads
        self.ledger: Ledger | None = None  # while it leads or follows
        self.app = web.Application(middlewares=[_refusing])
        self.port = 0  # once it listens
        self._signer = signer
        self._named = frozenset(named)
        self._authenticator = Authenticator(signer.hotkey, allowed=self._named, proxies=True)
        self.app.router.add_get("/v1/run{protocol:(?:/[0-9]{1,9})?}", self._run)
        self.app.router.add_get("/v1/base", self._base)
        self.app.router.add_get("/v1/base/{offset}", self._base_piece)
        self.app.router.add_get("/v1/history", self._history)
        self.app.router.add_get("/v1/checkpoint", self._checkpoint)
        self.app.router.add_get("/v1/rounds/{round}", self._round)
        self.app.router.add_get("/v1/blobs/{digest:[0-9a-f]{64}}", self._blob)
        self.app.router.add_get("/v1/progress", self._progress)
        self.app.router.add_get("/v1/statements/{round}", self._statement)

    async def permit(self, neurons: Sequence[Neuron]) -> None:
        """Let the hotkeys with a validator permit call, too."""
        self._authenticator.allowed = self._named | {neuron.hotkey for neuron in neurons if neuron.permit}

    def caller(self, request: web.Request) -> Hotkey:
        """Authenticate a request without a body. Raises Refused."""
        caller = self._authenticator.verify(request.headers, _EMPTY, request.method, request.raw_path)
        if self.tls and request.raw_path.endswith(TLS_FAILED):
            raise Refused(Reason.FORWARDED, _STRIPPED)
        authenticated(request)
        if is_readable(request):
            self._notice_once(f"follower {caller}: the connection is not encrypted")
        return caller

    def _leading(self) -> Publisher:
        if self.publisher is None:
            raise Refused(Reason.BUSY, "this validator does not lead at present")
        return self.publisher

    def _leader(self, request: web.Request) -> tuple[Publisher, Hotkey]:
        caller = self.caller(request)
        return self._leading(), caller

    async def _run(self, request: web.Request) -> web.Response:
        caller = self.caller(request)
        if request.match_info["protocol"] != f"/{FOLLOWER_PROTOCOL}":
            advice = f"install the same version of fedgpt2 on both; the leader has {__version__}"
            why = f"follower {caller} has another protocol than its leader: {advice}"
            self._notice_once(why)
            raise Refused(Reason.UNSUPPORTED_VERSION, why)
        publisher = self._leading()
        await publisher.acknowledge(caller, None, "")  # so that the rounds are kept while it opens its text
        return message_response(publisher.run)

    async def _base(self, request: web.Request) -> web.Response:
        publisher, caller = self._leader(request)
        if publisher.base is None:
            raise Refused(Reason.UNKNOWN_BLOB, "this run has no base model")
        if failure := request.query.get("failed"):
            self._notice_once(f"follower {caller} cannot use the base model: {printable(failure)}")
        return message_response(publisher.base)

    async def _base_piece(self, request: web.Request) -> web.StreamResponse:
        offer = self._leader(request)[0].base
        if offer is None or not offer.shared:
            raise Refused(Reason.UNKNOWN_BLOB, "this run shares no base model")
        try:
            piece = await off_loop(read_piece, offer.base, _number(request, "offset"))
        except SetupError as error:
            self._notice_once(f"the base model cannot be sent: {error}")
            raise Refused(Reason.BUSY, "this validator cannot read its base model at present") from error
        return await send_blob(request, Blob.of(MANIFEST_CODEC, b"", memoryview(piece)))

    async def _history(self, request: web.Request) -> web.Response:
        publisher, _ = self._leader(request)
        last = publisher.last_committed
        rounds = await off_loop(_past, publisher.ledger, _number(request, "after"), _number(request, "most"))
        stated = publisher.stated
        history = PastRounds(run_id=stated.run_id, sender=stated.sender, last=last, rounds=rounds)
        return message_response(self._signer.seal("history", history))

    async def _checkpoint(self, request: web.Request) -> web.Response:
        publisher, caller = self._leader(request)
        return message_response(await publisher.checkpoint(caller, _number(request, "from"), _wait(request)))

    async def _round(self, request: web.Request) -> web.Response:
        publisher, caller = self._leader(request)
        return message_response(await publisher.round(caller, _number(request, "round"), _wait(request)))

    async def _blob(self, request: web.Request) -> web.StreamResponse:
        publisher, digest = self._leader(request)[0], request.match_info["digest"]
        data = await off_loop(publisher.folder.data, digest)
        return await send_blob(
            request, Blob(BlobRef(digest=digest, length=data.nbytes, codec=MANIFEST_CODEC), b"", data)
        )

    async def _progress(self, request: web.Request) -> web.Response:
        publisher, caller = self._leader(request)
        number = _number(request, "round") if "round" in request.query else None
        await publisher.acknowledge(caller, number, request.query.get("head", ""))
        if "checkpoint" in request.query:
            publisher.ask_for_checkpoint(caller)
        return empty_response()

    async def _statement(self, request: web.Request) -> web.Response:
        self.caller(request)
        if (ledger := self.ledger) is None:
            raise Refused(Reason.BUSY, "this validator has not joined the run yet")
        last = await off_loop(ledger.last_round)
        signed = await off_loop(ledger.statements.of, min(last, _number(request, "round")))
        return message_response(Served(last=last, statement=signed.statement))


@web.middleware
async def _refusing(request: web.Request, handler: Handler) -> web.StreamResponse:
    try:
        return await handler(request)
    except PeerError as error:
        return refusal_response(error)
    except RunDirectoryError:  # the ledger was closed meanwhile; the validator's own work reports any other fault
        return refusal_response(Refused(Reason.BUSY, "this validator cannot read its ledger at present"))


def _number(request: web.Request, name: str) -> int:
    text = request.match_info.get(name) or request.query.get(name, "")
    if not _NUMBER.fullmatch(text):
        raise ProtocolError(f"{name} is not a whole number")
    return int(text)


def _wait(request: web.Request) -> int:
    return min(_number(request, "wait"), _MOST_WAIT)


def _past(ledger: Ledger, after: int, most: int) -> tuple[PastRound, ...]:
    """Read rounds from a snapshot, so that the leader's own commits never wait. Blocking."""
    rounds: list[PastRound] = []
    size = 0
    with closing(ledger.reader()) as snapshot:
        for record in snapshot.page(after, most):
            signed = snapshot.statements.of(record.round)
            statement = encode(signed.statement) if signed.statement else None
            past = PastRound(record=encode_record(record), ledger_head=signed.head, statement=statement)
            size += len(past.record) + len(past.statement or b"")
            if rounds and size > _HISTORY_BYTES:
                break
            rounds.append(past)
    return tuple(rounds)


@asynccontextmanager
async def serving(
    port: FollowerPort, config: Followers, subnet: Subnet | None, notice: Callable[[str], None]
) -> AsyncIterator[None]:
    """Listen on `--followers.port`. Raises PortInUseError or SetupError."""
    server = Server(port.app, config.host, config.port, "--followers.port", tls=port.tls)
    await server.start()
    port.port = server.port
    permits = [asyncio.create_task(poll(subnet, port.permit, notice))] if subnet else []
    try:
        yield
    finally:
        for task in permits:
            task.cancel()
        await asyncio.gather(*permits, return_exceptions=True)
        await server.stop()
