"""Read the bodies of requests and write responses: messages, blobs and refusals.

A server accepts or refuses a request by its headers, before it reads the body, and sends 100 Continue only if it
accepts. So a refused client that waits for 100 Continue sends no body. After a refusal, a connection with an unread
body is closed.
"""

import asyncio
import re
from collections.abc import Awaitable, Callable
from contextlib import suppress

from aiohttp import web
from aiohttp.abc import AbstractStreamWriter
from aiohttp.http import HttpProcessingError

from fedgpt2.errors import NetworkError, PeerError, ProtocolError, Reason
from fedgpt2.network.link.blobs import Blob, Incoming, progress_timeout, pump
from fedgpt2.protocol.identity.tickets import TICKET, StaleRequestError
from fedgpt2.protocol.messages import Message, RefusalBody, encode

READ_BUFFER = 1 << 16  # bytes; aiohttp stops receiving a body while more than twice as many are unread
_LINGER_SECONDS = 0.5  # time for a refused client to read the refusal before its connection is closed
_RESPONSE_SECONDS = 10.0  # time for a client to read a response that is not a blob
_RANGE = re.compile(r"bytes=([0-9]{1,16})-", re.ASCII)

Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]
_STATUS = {
    Reason.BAD_SIGNATURE: 401,
    Reason.REPLAY: 401,
    Reason.STALE_REQUEST: 401,
    Reason.WRONG_RECEIVER: 401,
    Reason.UNKNOWN_CALLER: 403,
    Reason.FORWARDED: 403,
    Reason.UNKNOWN_BLOB: 404,
    Reason.UNKNOWN_WORK: 404,
    Reason.STALE_ORDER: 409,
    Reason.STALE_TERM: 409,
    Reason.BUSY: 409,
    Reason.WRONG_LENGTH: 411,
    Reason.TOO_LARGE: 413,
    Reason.DIGEST_MISMATCH: 422,
}


class _Response(web.Response):
    """A response that is not a blob. If the client does not read it in time, the connection is aborted.

    The connection also closes if the HTTP parser did not see the whole body of the request. After a refusal it stays
    open for a moment, so that the client can read the response.
    """

    _request: web.BaseRequest | None = None

    async def prepare(self, request: web.BaseRequest) -> AbstractStreamWriter | None:
        self._request = request
        if not request.content.is_eof():
            self.force_close()
        return await super().prepare(request)

    async def write_eof(self, data: bytes = b"") -> None:
        request = self._request
        try:
            async with asyncio.timeout(_RESPONSE_SECONDS):
                await super().write_eof(data)
        except TimeoutError:
            if request and request.transport:
                request.transport.abort()
        if request and self.status >= 400 and not request.content.is_eof():
            await _linger(request)


async def _linger(request: web.BaseRequest) -> None:
    """Wait before closing, because closing at once could reset the connection and lose the response.

    The refused body is not read meanwhile: otherwise anyone could keep the event loop busy by sending large bodies.
    """
    with suppress(OSError, web.RequestPayloadError, HttpProcessingError):
        async with asyncio.timeout(_LINGER_SECONDS):
            await request.content.wait_eof()


def refusal_response(error: PeerError, detail: str | None = None) -> web.Response:
    """Return the response to a refused request: a RefusalBody, with the HTTP status of the reason.

    `detail` replaces that of the error.
    """
    body = encode(RefusalBody(reason=error.reason.value, detail=error.detail if detail is None else detail))
    headers = {TICKET: error.ticket} if isinstance(error, StaleRequestError) else None
    return _Response(status=http_status(error.reason), headers=headers, body=body, content_type="application/json")


def message_response(message: Message, status: int = 200) -> web.Response:
    """Return a response with `message` as its body."""
    return _Response(status=status, body=encode(message), content_type="application/json")


def bytes_response(data: bytes) -> web.Response:
    """Return a response with a short binary body."""
    return _Response(status=200, body=data, content_type="application/octet-stream")


def empty_response() -> web.Response:
    """Return a response 204, without a body."""
    return _Response(status=204)


async def hold_body(request: web.Request) -> None:
    """Do nothing when a client waits for 100 Continue: `read_message` and `receive_blob` send it if they accept."""


async def read_message(request: web.Request, limit: int, *, seconds: float = 10.0) -> bytes:
    """Read a request's body of at most `limit` bytes.

    Raises before reading: ProtocolError(wrong_length) without Content-Length, ProtocolError(too_large) above `limit`.
    While reading: NetworkError(timed_out) after `seconds`, NetworkError(cut_off) if the connection ends.
    """
    length = _content_length(request)
    if length > limit:
        raise ProtocolError(f"message of {length} bytes, the limit is {limit}", Reason.TOO_LARGE)
    await _send_continue(request)
    try:
        async with asyncio.timeout(seconds):
            return await request.content.readexactly(length) if length else b""
    except TimeoutError as error:
        raise NetworkError(Reason.TIMED_OUT, f"message did not arrive within {seconds:g} s") from error
    except (asyncio.IncompleteReadError, web.RequestPayloadError, OSError) as error:
        # without the traceback: aiohttp keeps the error, and its frames would keep the received bytes in memory
        raise NetworkError(Reason.CUT_OFF, "message was cut off") from error.with_traceback(None)


async def receive_blob(request: web.Request, incoming: Incoming, *, progress_seconds: float) -> Blob:
    """Receive the blob of a PUT request, or the rest of it. After a NetworkError, `incoming` keeps the bytes received.

    Raises before reading: ProtocolError(wrong_length), if no bytes are missing, or if Content-Length or Content-Range
    do not match the missing ones. While reading: NetworkError(timed_out) after `progress_seconds` without a byte, and
    the errors of `pump` and `Incoming.finish`.
    """
    length = _content_length(request)
    have, whole = incoming.have, incoming.ref.length
    if length != whole - have or not length:
        raise ProtocolError(f"body of {length} bytes, {whole - have} are missing", Reason.WRONG_LENGTH)
    named = request.headers.get("Content-Range")
    if named != content_range(have, whole) and (have or named is not None):
        raise ProtocolError(f"Content-Range {str(named)[:60]}, not {content_range(have, whole)}", Reason.WRONG_LENGTH)
    await _send_continue(request)
    async with progress_timeout(progress_seconds) as progress:
        await pump(request.content, incoming, progress, request.transport)
    return await incoming.finish()


async def send_blob(request: web.Request, blob: Blob, *, progress_seconds: float = 30.0) -> web.StreamResponse:
    """Respond with a blob, or for `Range: bytes=N-` with its bytes from N on (status 206; 416 if there are none).

    Raises NetworkError, after aborting the connection: timed_out, if the client reads nothing for `progress_seconds`;
    cut_off, if it disconnects.
    """
    whole = blob.ref.length
    asked = _RANGE.fullmatch(request.headers.get("Range", ""))
    start = int(asked[1]) if asked else 0
    if start >= whole:
        return web.Response(status=416, headers={"Content-Range": f"bytes */{whole}"})
    response = web.StreamResponse(status=206 if asked else 200, headers={"Accept-Ranges": "bytes"})
    response.content_type = "application/octet-stream"
    response.content_length = whole - start
    if asked:
        response.headers["Content-Range"] = content_range(start, whole)
    await response.prepare(request)
    try:
        await _write(response, blob, start, progress_seconds)
    except NetworkError:
        if request.transport is not None:
            request.transport.abort()  # after half a body the connection is useless
        raise
    return response


async def _write(response: web.StreamResponse, blob: Blob, start: int, progress_seconds: float) -> None:
    try:
        async with progress_timeout(progress_seconds) as progress:
            for part in blob.slices(start):
                await response.write(part)
                progress()
            await response.write_eof()
    except ConnectionError as error:
        raise NetworkError(Reason.CUT_OFF, "the receiver closed the connection") from error


async def flushed(transport: asyncio.Transport | None, seconds: float) -> None:
    """Wait at most `seconds` until the kernel has all that was written; until then, the transport may refer to it."""
    loop = asyncio.get_running_loop()
    end = loop.time() + seconds
    while transport and not transport.is_closing() and transport.get_write_buffer_size() and loop.time() < end:  # noqa: ASYNC110
        await asyncio.sleep(0.01)


def content_range(start: int, whole: int) -> str:
    """Return the Content-Range header for the bytes from `start` to the end of a body of `whole` bytes."""
    return f"bytes {start}-{whole - 1}/{whole}"


def _content_length(request: web.Request) -> int:
    if request.headers.get("Content-Encoding", "identity").lower() != "identity":
        raise ProtocolError("bodies are sent as they are, without Content-Encoding")
    if request.content_length is None:
        raise ProtocolError("send Content-Length", Reason.WRONG_LENGTH)
    return request.content_length


async def _send_continue(request: web.Request) -> None:
    if request.transport is None:  # reading would raise a RuntimeError
        raise NetworkError(Reason.CUT_OFF, "the connection was closed")
    if request.headers.get("Expect", "").lower() == "100-continue":
        await request.writer.write(b"HTTP/1.1 100 Continue\r\n\r\n")


def http_status(reason: Reason) -> int:
    """Return the HTTP status of a refusal; 400 by default. It serves proxies and logs; peers read the body."""
    return _STATUS.get(reason, 400)
