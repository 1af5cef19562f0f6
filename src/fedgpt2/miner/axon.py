"""The axon, the miner's HTTP server: authenticate requests and pass them to `service`; send refusals as JSON.

    GET    /v1/info?challenge=HEX64     get the miner's hotkey and capabilities; anyone may send this request
    POST   /v1/work                     send an order (a request for a gradient)
    GET    /v1/work/{id}?wait=SECONDS   get the answer to an order, or "pending" (long poll)
    DELETE /v1/work/{id}                cancel an order
    PUT    /v1/blobs/{digest}           send a blob of the order: the manifest, a page of text, or weights
    GET    /v1/blobs/{digest}           get the blob that the answer names: the encoded gradient
    GET    /v1/states/{digest}/{start}/{length}    get a piece of the state of a local step, for an exact check
    POST   /v1/downloads                name the URL of a blob of the order at a mirror
    POST   /v1/base                     offer the frozen base of a LoRA run, and ask whether it is loaded
    PUT    /v1/base/{digest}/{offset}   send a piece of that base
    POST   /v1/receipts                 send a receipt: the result of the order after the round
    POST   /v1/news                     tell how the run goes; at its end, PUT may then send the final model
    GET    /v1/testimony/{leader}/{run}/{round}    for followers: what became of another validator's order

Validators sign all other requests. Everything that can be checked in the headers is checked before the body is read.
"""

import hashlib
import re
import time
from collections.abc import Callable
from functools import lru_cache

from aiohttp import web

from fedgpt2.config import MinerLimits
from fedgpt2.data.manifest import SCHEMES
from fedgpt2.errors import PeerError, ProtocolError, Reason, Refused, SetupError, printable
from fedgpt2.miner.base_models import Bases
from fedgpt2.miner.news import NewsReader
from fedgpt2.miner.order_checks import architectures
from fedgpt2.miner.service import Miner
from fedgpt2.network.link.http_bodies import (
    READ_BUFFER,
    Handler,
    bytes_response,
    empty_response,
    flushed,
    hold_body,
    message_response,
    read_message,
    receive_blob,
    refusal_response,
    send_blob,
)
from fedgpt2.network.link.http_server import authenticated, is_readable
from fedgpt2.network.link.interface import SOFTWARE, USER_AGENT
from fedgpt2.protocol.base_model import BaseOffer
from fedgpt2.protocol.identity.signing import Authenticator, Signer, announced_digest
from fedgpt2.protocol.messages import PROTOCOL_VERSION, Download, Envelope, Info, decode
from fedgpt2.protocol.public_detail import PublicDetail, public_detail
from fedgpt2.protocol.streaming import LEAVING
from fedgpt2.system.machine_identity import machine_proof
from fedgpt2.training import codec
from fedgpt2.types import Hotkey

_REQUEST = re.compile(  # the only requests allowed; even one further parameter is refused
    r"GET /v1/info\?challenge=HEX64|(GET|DELETE) /v1/work/HEX64|GET /v1/work/HEX64\?wait=[0-9]{1,4}"
    r"|GET /v1/testimony/[0-9A-Za-z]{1,64}/HEX64/[0-9]{1,15}|POST /v1/base|PUT /v1/base/HEX64/[0-9]{1,15}"
    r"|GET /v1/states/HEX64/[0-9]{1,15}/[0-9]{1,15}"
    r"|(GET|PUT) /v1/blobs/HEX64|POST /v1/(work|downloads|receipts|news)".replace("HEX64", "[0-9a-f]{64}")
)
_MAX_WAIT = 60.0  # maximum seconds of one long poll
_QUIET_SECONDS = 10.0  # minimum time between two log lines about refusals for the same reason
_REMEMBERED = 256  # validators whose software was reported
# Longest body without Content-Digest, which must be read before its signature can be checked. The HTTP parser buffers
# so much of every request anyway, so a forger gains nothing by leaving the header out.
_UNANNOUNCED_BYTES = 2 * READ_BUFFER
_EMPTY = hashlib.sha256(b"").hexdigest()  # digest of an empty body
_NAME_LENGTH = 200  # characters that are sent; validators show fewer


class Axon:
    """The HTTP application of one miner."""

    def __init__(
        self,
        miner: Miner,
        signer: Signer,
        authenticator: Authenticator,
        limits: MinerLimits,
        say: Callable[[str], None],
        *,
        name: str = "",
        tls: bool = False,
        news: NewsReader | None = None,
    ) -> None:
        """`name`: the miner's; `tls`: whether the server takes TLS connections."""
        self._news = news
        self._miner = miner
        self._signer = signer
        self._authenticator = authenticator
        self._limits = limits
        self._name = name[:_NAME_LENGTH]
        self._takes_tls = tls
        self._say = say
        self._say_once = lru_cache(_REMEMBERED)(say)
        self._said: dict[Reason, float] = {}  # when a refusal for this reason was last logged

    def app(self) -> web.Application:
        """Return the application with its routes."""
        app = web.Application(middlewares=[self._respond_to_failures])
        app.on_response_prepare.append(self._say_if_leaving)
        route = app.router.add_route
        route("GET", "/v1/info", self._info)
        route("POST", "/v1/work", self._take, expect_handler=hold_body)
        route("GET", "/v1/work/{id}", self._wait)
        route("DELETE", "/v1/work/{id}", self._cancel)
        route("PUT", "/v1/blobs/{digest}", self._put, expect_handler=hold_body)
        route("GET", "/v1/blobs/{digest}", self._get)
        route("GET", "/v1/states/{digest}/{start}/{length}", self._get_state)
        route("POST", "/v1/downloads", self._download, expect_handler=hold_body)
        route("POST", "/v1/receipts", self._receipt, expect_handler=hold_body)
        route("GET", "/v1/testimony/{leader}/{run}/{round}", self._testify)
        route("POST", "/v1/news", self._read_news, expect_handler=hold_body)
        route("POST", "/v1/base", self._offer_base, expect_handler=hold_body)
        route("PUT", "/v1/base/{digest}/{offset}", self._put_base, expect_handler=hold_body)
        return app

    async def _say_if_leaving(self, _request: web.Request, response: web.StreamResponse) -> None:
        if self._miner.unsent.is_leaving:
            response.headers[LEAVING] = "1"

    async def _info(self, request: web.Request) -> web.Response:
        self._authenticator.check_forwarded(request.headers)
        miner = self._miner
        challenge = request.query["challenge"]
        info = Info(
            hotkey=miner.hotkey,
            versions=(PROTOCOL_VERSION,),
            package=SOFTWARE,
            state_codecs=codec.names("state"),
            gradient_codecs=codec.names("gradient"),
            strategies=miner.strategies,
            message_bytes=miner.message_bytes,
            challenge=challenge,
            ext=self._announcements(challenge, readable=is_readable(request)),
        )
        return message_response(self._signer.seal("info", info))

    def _announcements(self, challenge: str, *, readable: bool) -> dict[str, object]:
        """Return `Info.ext`, the optional parts of the protocol that this miner supports.

        `challenge`: that of the request.
        `readable`: whether others could read the response; the name then waits for the request with TLS.
        """
        miner = self._miner
        ext: dict[str, object] = {
            "update_codecs": codec.names("update"),
            "parameters": miner.largest_model,
            "architectures": architectures(),
            "pages": miner.takes_pages,
            "downloads": miner.downloader.allowed,
            "schemes": SCHEMES,
            "rule_fields": True,
            "long_sequences": True,
            "terms": True,
            "testimony": True,
            "tickets": True,
            "ahead": True,
            "duplex": True,
            "optimizer": True,
            "machine": machine_proof(challenge),
            "memory": miner.usable_memory,
            "log": miner.writes_log,
            "states": miner.writes_log,
            "name": "" if readable and self._takes_tls else self._name,
            "tls": self._takes_tls,
            "news": self._news is not None,
        }
        if miner.is_on_cpu:
            ext["cpu"] = True
        if miner.host_memory is not None:
            ext["host_memory"] = miner.host_memory
        if miner.takes_masks:
            ext["masks"] = True
        if miner.shares_memory:
            ext["shared_memory"] = True
        if miner.site:
            ext |= {"site": True, "schemes": miner.site.consent.schemes, "ahead": False, "duplex": False}
            ext["split_by_draw"] = True
        return ext

    async def _take(self, request: web.Request) -> web.Response:
        caller, envelope = await self._signed(request)
        if self._news:  # a resumed run's first orders come before its first news
            self._news.closing.discard(caller)
        accepted = await self._miner.take(envelope, caller, request.transport)
        if (agent := request.headers.get("User-Agent")) != USER_AGENT:
            software = f"runs {printable(agent[:60])}" if agent else "does not name its version"
            self._say_once(f"validator {caller[:12]} {software}; this miner runs {USER_AGENT}")
        if is_readable(request):
            self._say_once(f"validator {caller[:12]} does not encrypt the connection")
        return message_response(accepted, status=202)

    async def _wait(self, request: web.Request) -> web.Response:
        caller = self._caller(request)
        seconds = min(float(request.query.get("wait", 0)), _MAX_WAIT)
        return message_response(await self._miner.wait(request.match_info["id"], caller, seconds, request.transport))

    async def _cancel(self, request: web.Request) -> web.Response:
        caller = self._caller(request)
        await self._miner.cancel(request.match_info["id"], caller)
        return empty_response()

    async def _put(self, request: web.Request) -> web.Response:
        caller = self._caller(request)
        await self._miner.check_text(caller)
        digest = request.match_info["digest"]
        of_model = self._news.incoming(digest, caller) if self._news else None
        incoming = of_model or self._miner.incoming(digest, caller)
        await receive_blob(request, incoming, progress_seconds=self._limits.progress_seconds)
        return empty_response()

    async def _download(self, request: web.Request) -> web.Response:
        caller, body = await self._signed_body(request)
        download = decode(body, Download)
        await self._miner.check_text(caller)
        incoming = self._miner.incoming(download.digest, caller)
        return message_response(await self._miner.downloader.fetch(incoming, download.url, request.remote or ""))

    async def _offer_base(self, request: web.Request) -> web.Response:
        caller, body = await self._signed_body(request)
        return message_response(await self._bases().offer(decode(body, BaseOffer), caller))

    async def _put_base(self, request: web.Request) -> web.Response:
        caller, piece = await self._signed_body(request)
        offset = int(request.match_info["offset"])
        return message_response(await self._bases().receive(request.match_info["digest"], offset, piece, caller))

    def _bases(self) -> Bases:
        if self._miner.bases is None:
            raise Refused(Reason.UNSUPPORTED_MODEL, "this miner trains no adapters")
        return self._miner.bases

    async def _get(self, request: web.Request) -> web.StreamResponse:
        caller = self._caller(request)
        job, blob = self._miner.answered(request.match_info["digest"], caller)
        with job.used_by(request.transport):
            response = await send_blob(request, blob, progress_seconds=self._limits.progress_seconds)
            await flushed(request.transport, self._limits.progress_seconds)  # the next order overwrites the blob
        self._miner.answer_sent(job)
        return response

    async def _get_state(self, request: web.Request) -> web.Response:
        self._caller(request)
        named = request.match_info
        return bytes_response(await self._miner.read_state(named["digest"], int(named["start"]), int(named["length"])))

    async def _receipt(self, request: web.Request) -> web.Response:
        caller, envelope = await self._signed(request)
        await self._miner.receive_receipt(envelope, caller)
        self._miner.testimonies.receipted(envelope)
        return empty_response()

    async def _read_news(self, request: web.Request) -> web.Response:
        caller, envelope = await self._signed(request)
        if self._news is None:
            raise ProtocolError("this miner takes no news")
        return message_response(await self._news.read(envelope, caller))

    async def _testify(self, request: web.Request) -> web.Response:
        self._caller(request)
        leader, run, number = (request.match_info[name] for name in ("leader", "run", "round"))
        testimony = self._miner.testimonies.of(leader, run, int(number))
        return message_response(self._signer.seal("testimony", testimony))

    async def _signed(self, request: web.Request) -> tuple[Hotkey, Envelope]:
        """Read a signed request; returns its authenticated caller and its message."""
        caller, body = await self._signed_body(request)
        return caller, decode(body, Envelope)

    async def _signed_body(self, request: web.Request) -> tuple[Hotkey, bytes]:
        """Read a signed request; returns its authenticated caller and its body.

        The signature covers the body's digest. With the header Content-Digest, it is checked before the body is read.
        """
        announced = announced_digest(request.headers)
        if announced is None and 0 < (request.content_length or 0) <= _UNANNOUNCED_BYTES:
            self._authenticator.check_headers(request.headers, request.method, request.raw_path)
            body = await self._read(request)
            return self._caller(request, hashlib.sha256(body).hexdigest()), body
        caller = self._caller(request, announced or _EMPTY)
        body = await self._read(request)
        if hashlib.sha256(body).hexdigest() != (announced or _EMPTY):
            raise Refused(Reason.BAD_SIGNATURE, "the body is not the one that Content-Digest announced")
        return caller, body

    async def _read(self, request: web.Request) -> bytes:
        return await read_message(request, self._limits.message_bytes, seconds=self._limits.request_seconds)

    def _caller(self, request: web.Request, body_digest: str = _EMPTY) -> Hotkey:
        """Authenticate a request; return its caller. `body_digest`: SHA-256 of the signed body (by default empty)."""
        caller = self._authenticator.verify(request.headers, body_digest, request.method, request.raw_path)
        if self._miner.site:
            self._miner.site.consent.check_caller(caller, is_readable=is_readable(request))
        authenticated(request)
        return caller

    @web.middleware
    async def _respond_to_failures(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Turn every error into a response; an error of this machine, such as a full disk, also ends the program.

        aiohttp logs any other exception, and responds with the status 500 and a fixed text.
        """
        try:
            if request.version.major != 1:
                raise web.HTTPVersionNotSupported
            if not _REQUEST.fullmatch(f"{request.method} {request.raw_path}"):
                raise ProtocolError(f"no such request: {request.method} {request.raw_path[:100]}")
            return await handler(request)
        except PeerError as error:
            # a job that failed has said so, and followers also ask about rounds in which this miner had no order
            idle = error.reason is Reason.UNKNOWN_WORK and request.path.startswith("/v1/testimony")
            # our validators repeat a stale request with a ticket; from any other caller it may be a replay
            is_ours = request.headers.get("User-Agent", "").startswith("fedgpt2/")
            repeated = error.reason is Reason.STALE_REQUEST and is_ours
            leaving = error.public in (PublicDetail.ENDING, PublicDetail.LEAVING)  # the screen says so already
            if error.reason is not Reason.WRONG_MANIFEST and not (idle or repeated or leaving):
                self._log(request, error)
            return self._refusal(error)
        except web.HTTPException as error:
            response = self._refusal(ProtocolError(f"{request.method} {request.path[:100]}: {error.reason}"))
            response.set_status(error.status)
            return response
        except SetupError as error:
            self._miner.fail(error)
            return self._refusal(Refused(Reason.COMPUTE_FAILED, str(error), public=PublicDetail.ENDING))

    def _refusal(self, error: PeerError) -> web.Response:
        return refusal_response(error, public_detail(error, in_full=self._miner.sends_details))

    def _log(self, request: web.Request, error: PeerError) -> None:
        now = time.monotonic()
        if now - self._said.get(error.reason, -_QUIET_SECONDS) >= _QUIET_SECONDS:
            self._said[error.reason] = now
            caller = request.remote or "the validator"  # a connection through a relay has no address
            self._say(f"refused {request.method} {printable(request.path[:20])} of {caller}: {error}")
