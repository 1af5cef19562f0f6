"""The validator's HTTP client for one axon (the HTTP server of a miner).

Every failure raises Refused (with the miner's reason), ProtocolError (the response breaks the protocol) or NetworkError
(unreachable, timed out or cut off). HTTP responses are not signed, so no failure here proves a fault of the miner.
"""

import os
import re
import secrets
import socket
import time
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager, suppress
from email.utils import parsedate_to_datetime
from http import HTTPStatus

import aiohttp
from aiohttp.abc import AbstractStreamWriter
from aiohttp.payload import Payload
from yarl import URL

from fedgpt2.config import PeerLimits
from fedgpt2.errors import Culprit, NetworkError, PeerError, ProtocolError, Reason, Refused
from fedgpt2.network.link.aiohttp_internals import Connector, Request
from fedgpt2.network.link.axon_address import Address
from fedgpt2.network.link.blobs import Blob, Incoming, Progress, progress_timeout, pump
from fedgpt2.network.link.http_bodies import READ_BUFFER, content_range
from fedgpt2.network.link.interface import USER_AGENT
from fedgpt2.network.link.reverse_listener import ReverseListener
from fedgpt2.network.link.tls import ForeignCertificateError, NoTlsError, Vouched
from fedgpt2.protocol.base_model import BaseOffer, BaseStatus
from fedgpt2.protocol.identity.signing import Signer, open_envelope
from fedgpt2.protocol.identity.tickets import TICKET, TicketHolder
from fedgpt2.protocol.messages import (
    PAGE_CODEC,
    READS_EXT,
    Accepted,
    Download,
    DownloadStatus,
    Envelope,
    Info,
    RefusalBody,
    WorkStatus,
    decode,
    encode,
)
from fedgpt2.protocol.streaming import LEAVING
from fedgpt2.types import Hotkey

_CONTINUE_SECONDS = 5.0  # time to wait for 100 Continue; some proxies and servers never send it
_REFUSAL_BYTES = 1 << 16
_OWN_PROXY = "if the proxy is the miner's own, start the miner with --limits.encrypt never"
_HEX64 = re.compile(r"[0-9a-f]{64}")


def open_session(
    limits: PeerLimits, reverse: ReverseListener | None = None, sockets: aiohttp.SocketFactoryType | None = None
) -> aiohttp.ClientSession:
    """Open an HTTP session for any number of axons, to be closed by `async with` or `await session.close()`.

    `reverse`: has the connections of miners that connect themselves.
    `sockets`: makes the socket for each address, or refuses it by an OSError.
    It uses no cookies, no proxies from the environment, no decompression and no total timeout.
    """
    return aiohttp.ClientSession(
        connector=Connector(reverse, sockets),
        request_class=Request,
        timeout=aiohttp.ClientTimeout(total=None, sock_connect=min(5.0, limits.request_seconds)),
        cookie_jar=aiohttp.DummyCookieJar(),
        read_bufsize=READ_BUFFER,
        auto_decompress=False,
        trust_env=False,
        headers={"User-Agent": USER_AGENT},
        skip_auto_headers=("Accept-Encoding",),
    )


class InterceptedError(NetworkError):
    """A miner's signed info offers TLS, but an encrypted connection does not reach it."""


class AxonClient:
    """Sends requests to one axon. Each is signed for the miner's hotkey, `receiver`, except that of `introduce`.

    They are encrypted if the miner's info offers that; nobody on the way can change the info.
    """

    def __init__(self, session: aiohttp.ClientSession, signer: Signer, address: Address, limits: PeerLimits) -> None:
        """`receiver` is the hotkey in the address, if any; `introduce` sets it to the hotkey that signed the Info."""
        self.address = address
        self.receiver = address.hotkey
        self.bytes_sent = 0  # bytes of blobs and messages, without HTTP headers
        self.bytes_received = 0
        self.takes_tickets = False  # whether the miner's info says that the two clocks may differ
        self.is_leaving = False  # whether its last short response had the header `LEAVING`
        self._tickets = TicketHolder()
        self._session = session
        self._signer = signer
        self._limits = limits
        self._tls: Vouched | None = None
        self._query = ""  # that is added to every request
        self._expects = True  # whether to send Expect: 100-continue
        self._longest = 1 << 20  # maximum size of a message that the miner accepts, in bytes
        self._dated = ("", 0.0, 0.0)  # of the last short request: the response's Date header, when sent, when answered

    @property
    def is_readable(self) -> bool:
        """Whether other machines on the way could read the requests and responses."""
        return self._tls is None and not self.address.loopback

    @property
    def clock_ahead(self) -> float | None:
        """Seconds by which the miner's clock is at least ahead of this machine's (negative: behind); None if unknown.

        The Date header has whole seconds, and was written at some time between request and response. Of all differences
        that fit, this is the one nearest to 0, so a slow link never makes a correct clock look wrong.
        """
        date, sent, answered = self._dated
        with suppress(ValueError):
            second = parsedate_to_datetime(date).timestamp()
            return min(max(0.0, second - answered), second + 1 - sent)
        return None

    async def introduce(self) -> Info:
        """Request the miner's signed Info, with a random challenge. The caller decides whether to accept its hotkey.

        Until it has, and after an error, this client may lead to anybody, without encryption; so other users need a
        copy of it. Raises InterceptedError, beside the usual errors.
        """
        self._tls, self._query = None, ""
        info = await self._info(None)
        self.receiver, self._longest = Hotkey(info.hotkey), info.message_bytes
        self.takes_tickets = info.takes_tickets
        if not (info.encrypts and self._limits.encrypts(loopback=self.address.loopback)):
            return info
        self._tls = Vouched.by(self.receiver)
        try:
            return await self._info(self.receiver)  # which now has all that is private
        except (NoTlsError, ForeignCertificateError) as error:
            self._tls = None
            raise InterceptedError(Reason.UNREACHABLE, f"it offers TLS, but {error.detail}; {_OWN_PROXY}") from error

    async def _info(self, signer: Hotkey | None) -> Info:
        challenge = READS_EXT + secrets.token_hex(32)[len(READS_EXT) :]
        data = await self._request("GET", f"/v1/info?challenge={challenge}", signed=False)
        info = open_envelope(decode(data, Envelope), "info", Info, signer=signer)
        if info.challenge != challenge:
            raise Refused(Reason.BAD_SIGNATURE, "info signs another challenge")
        return info

    async def post_order(self, order: Envelope) -> Accepted:
        """Send an order; the response names the blobs that the miner lacks. Sending it again is harmless."""
        return decode(await self._request("POST", "/v1/work", encode(order)), Accepted)

    async def wait(self, work_id: str, seconds: float, silence: float = 0.0) -> WorkStatus:
        """Ask for the state of an order; the miner responds when it is done, after at most `seconds`.

        `silence`: the further seconds that the miner may take.
        """
        target = f"/v1/work/{_hex64(work_id)}?wait={max(0, round(seconds))}"
        return decode(await self._request("GET", target, seconds=seconds + silence), WorkStatus)

    async def cancel(self, work_id: str) -> None:
        """Tell the miner to stop work on an order."""
        await self._request("DELETE", f"/v1/work/{_hex64(work_id)}")

    async def deliver_receipt(self, receipt: Envelope) -> None:
        """Send the miner a signed receipt: the outcome of its order."""
        await self._request("POST", "/v1/receipts", encode(receipt))

    async def post_news(self, news: Envelope) -> Accepted:
        """Tell the miner how the run goes; the response names the blobs of a final model that it wants."""
        return decode(await self._request("POST", "/v1/news", encode(news)), Accepted)

    async def download(self, digest: str, url: str) -> DownloadStatus:
        """Tell the miner to get a blob from `url`. While the response is "pending", call again."""
        request = encode(Download(digest=digest, url=url))
        return decode(await self._request("POST", "/v1/downloads", request, seconds=1.0), DownloadStatus)

    async def offer_base(self, offer: BaseOffer) -> BaseStatus:
        """Ask the miner to get ready for a LoRA run. Sending the offer again is harmless."""
        return decode(await self._request("POST", "/v1/base", encode(offer), seconds=1.0), BaseStatus)

    async def put_base(self, digest: str, offset: int, piece: bytes) -> BaseStatus:
        """Send the piece of a base model that the miner wants next."""
        return decode(await self._request("PUT", f"/v1/base/{_hex64(digest)}/{offset}", piece), BaseStatus)

    async def read_state(self, digest: str, start: int, length: int) -> bytes:
        """Fetch up to `length` bytes of the state of a local step. They do not count among the bytes of orders."""
        target = f"/v1/states/{_hex64(digest)}/{start}/{length}"
        async with self._exchange("GET", target, self._limits.progress_seconds) as (response, progress):
            return await _read(response, length, progress)

    async def put_blob(self, blob: Blob, have: int) -> None:
        """Send a blob, or its rest if the miner holds `have` bytes of it.

        After a failure, post the order again: the response says how many bytes the miner holds now.
        """
        if have >= blob.ref.length:
            return
        upload, seconds = _Upload(blob, have, self._count_sent), self._limits.progress_seconds
        headers = {"Content-Range": content_range(have, blob.ref.length)} if have else {}
        # Pages and updates are many, and seldom refused. Waiting would add a round trip to each.
        if self._expects and blob.ref.codec != PAGE_CODEC and blob.ref.base is None:
            headers["Expect"] = "100-continue"
        try:
            async with self._exchange("PUT", f"/v1/blobs/{blob.ref.digest}", seconds, upload, headers=headers):
                return
        except NetworkError as error:
            if error.reason is Reason.TIMED_OUT and not upload.consumed:
                self._expects = False  # a proxy or server may never send 100 Continue
            raise

    def _count_sent(self, size: int) -> None:
        self.bytes_sent += size

    async def get_blob(self, incoming: Incoming) -> Blob:
        """Fetch a blob, or its rest from `incoming.have` on.

        After a failure, call again with the same `incoming` to fetch the rest.
        """
        have = incoming.have
        try:
            if have < incoming.ref.length:
                await self._get(incoming)
        finally:
            self.bytes_received += max(0, incoming.have - have)
        return await incoming.finish()

    async def _get(self, incoming: Incoming) -> None:
        target, seconds = f"/v1/blobs/{_hex64(incoming.ref.digest)}", self._limits.progress_seconds
        headers = {"Range": f"bytes={incoming.have}-"} if incoming.have else {}
        async with self._exchange("GET", target, seconds, headers=headers) as (response, progress):
            _check_range(response, incoming)
            connection = response.connection
            await pump(response.content, incoming, progress, connection.transport if connection else None)

    async def _request(
        self, method: str, target: str, body: bytes = b"", *, seconds: float = 0.0, signed: bool = True
    ) -> bytes:
        """Send a short request; returns the response's body. Time limit: `limits.request_seconds` + `seconds`.

        Raises Refused(too_large), the validator's fault, for a body longer than `message_bytes` of the miner's info.
        """
        if len(body) > self._longest:
            detail = f"message of {len(body)} bytes, the miner accepts {self._longest}"
            raise Refused(Reason.TOO_LARGE, detail, Culprit.VALIDATOR)
        allowed, sent = self._limits.request_seconds + seconds, time.time()
        content_type = "application/octet-stream" if method == "PUT" else "application/json"
        headers = {"Content-Type": content_type} if body else None
        async with self._exchange(method, target, allowed, body, headers=headers, signed=signed) as (response, _):
            self._dated = response.headers.get("Date", ""), sent, time.time()
            self.is_leaving = LEAVING in response.headers
            data = await _read(response, self._limits.message_bytes)
        self.bytes_sent += len(body)
        self.bytes_received += len(data)
        return data

    @asynccontextmanager
    async def _exchange(
        self,
        method: str,
        target: str,
        seconds: float,
        body: "bytes | _Upload" = b"",
        *,
        headers: Mapping[str, str] | None = None,
        signed: bool = True,
    ) -> AsyncIterator[tuple[aiohttp.ClientResponse, Progress]]:
        """Send one request; once a 2xx status has arrived, yield the response and a function to call on progress.

        `seconds`: time limit between two calls of that function; if it is never called, for the whole exchange.
        """
        middlewares = (self._renew_ticket, self._middleware(body if isinstance(body, bytes) else b"")) if signed else ()
        first = min(seconds, _CONTINUE_SECONDS) if headers and "Expect" in headers else seconds
        query = self._query and f"{'&' if '?' in target else '?'}{self._query}"
        with _typed_failures():
            async with progress_timeout(seconds, first) as progress:
                if isinstance(body, _Upload):
                    body.progress = progress
                async with self._session.request(
                    method,
                    URL(self.address.url + target + query, encoded=True),
                    data=body or None,
                    headers=headers,
                    middlewares=middlewares,
                    allow_redirects=False,
                    ssl=self._tls or True,
                ) as response:
                    if not 200 <= response.status < 300:
                        raise await _refusal(response)
                    yield response, progress

    async def _renew_ticket(
        self, request: aiohttp.ClientRequest, send: aiohttp.ClientHandlerType
    ) -> aiohttp.ClientResponse:
        """A middleware that repeats a request once if its refusal offers a ticket."""
        response = await send(request)
        if response.status != HTTPStatus.UNAUTHORIZED:
            return response
        renewed = self._tickets.renew(response.headers.get(TICKET, ""))
        if not renewed or isinstance(request.body, _Upload):  # its caller resumes an upload, as after any failure
            return response
        response.close()
        return await send(request)

    def _middleware(self, signed_body: bytes) -> aiohttp.ClientMiddlewareType:
        """Return a middleware that signs each attempt anew: aiohttp may retry, and miners refuse a repeated nonce."""
        receiver = self.receiver
        if receiver is None:
            raise ValueError(f"{self.address} has not been introduced")

        async def sign(request: aiohttp.ClientRequest, send: aiohttp.ClientHandlerType) -> aiohttp.ClientResponse:
            target = request.url.raw_path_qs
            held = self._tickets
            headers = self._signer.headers(
                request.method, target, signed_body, receiver=receiver, nonce=held.nonce(), ticket=held.ticket
            )
            request.headers.pop(TICKET, None)  # of the attempt before
            request.headers.update(headers)
            return await send(request)

        return sign


class _Upload(Payload):
    """The body of a PUT: a blob from byte `have` on, in slices."""

    def __init__(self, blob: Blob, have: int, count: Callable[[int], None]) -> None:
        super().__init__(blob, content_type="application/octet-stream")
        self._missing = blob.ref.length - have
        self._begun = False
        self._slices = blob.slices(have)
        self._count = count
        self.progress: Progress = lambda: None

    @property
    def size(self) -> int:
        """Number of bytes to send."""
        return self._missing

    @property
    def consumed(self) -> bool:
        """Whether sending has begun; aiohttp then does not send this body a second time."""
        return self._begun

    def decode(self, encoding: str = "utf-8", errors: str = "strict") -> str:
        """Raise TypeError, because a blob is not text."""
        raise TypeError("a blob is not text")

    async def write(self, writer: AbstractStreamWriter) -> None:
        """Send the slices."""
        self._begun = True
        self.progress()
        for part in self._slices:
            await writer.write(part)
            self._count(part.nbytes)
            self.progress()


@contextmanager
def _typed_failures() -> Iterator[None]:
    """Replace every error of aiohttp by a PeerError."""
    try:
        yield
    except (aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError) as error:
        raise NetworkError(Reason.UNREACHABLE, _why_unreachable(error)) from error
    except (aiohttp.ClientConnectionError, aiohttp.ClientPayloadError, ConnectionError) as error:
        raise NetworkError(Reason.CUT_OFF, str(error) or type(error).__name__) from error
    except aiohttp.ClientError as error:
        raise ProtocolError(str(error)[:200]) from error


def _why_unreachable(error: Exception) -> str:
    """Return the system's error message without the address, which the caller adds."""
    cause = error.os_error if isinstance(error, aiohttp.ClientConnectorError) else None
    if cause is None:
        return str(error.__cause__ or "") or "the connection timed out"
    if isinstance(cause, socket.gaierror):
        return "the host has no address"
    return os.strerror(cause.errno).lower() if cause.errno else "no connection"


def _check_range(response: aiohttp.ClientResponse, incoming: Incoming) -> None:
    whole = incoming.ref.length
    if response.status == 200:
        incoming.restart()  # the server ignored the range and sends the whole blob
    elif response.headers.get("Content-Range") != content_range(incoming.have, whole):
        named = response.headers.get("Content-Range", "none")
        raise ProtocolError(f"Content-Range {named[:60]}, not {content_range(incoming.have, whole)}")
    if response.content_length != whole - incoming.have:
        raise ProtocolError(f"{response.content_length} bytes, not {whole - incoming.have}", Reason.WRONG_LENGTH)


async def _read(response: aiohttp.ClientResponse, limit: int, progress: Progress = lambda: None) -> bytes:
    body = bytearray()
    async for chunk in response.content.iter_any():
        progress()
        body += chunk
        if len(body) > limit:
            raise ProtocolError(f"response of more than {limit} bytes", Reason.TOO_LARGE)
    return bytes(body)


async def _refusal(response: aiohttp.ClientResponse) -> PeerError:
    """Return the exception for a response with status 300 or more: a ProtocolError if it names no reason known here."""
    if response.status < 400:
        return ProtocolError(f"status {response.status}")
    body = decode(await _read(response, _REFUSAL_BYTES), RefusalBody)
    if body.reason not in set(Reason):
        return ProtocolError(f"unknown reason {body.reason}: {body.detail}")
    if body.reason in (Reason.TIMED_OUT, Reason.CUT_OFF):  # the miner reports that the network failed
        return NetworkError(Reason(body.reason), body.detail)
    if body.reason == Reason.UNREACHABLE:  # cannot be true: the miner has responded
        return Refused(Reason.COMPUTE_FAILED, body.detail)
    return Refused(Reason(body.reason), body.detail)


def _hex64(word: str) -> str:
    if not _HEX64.fullmatch(word):
        raise ValueError(f"{word[:80]!r} is not 64 hex characters")
    return word
