"""TLS 1.3 on a connection that is already open; `identity.certificate` says why a certificate is trusted.

Whoever responds to the requests is the TLS server, even if it has opened the connection (`link.reverse_listener`).
Callers need no certificate, because they sign their requests. A port takes connections with and without TLS, and tells
them apart by the first byte. asyncio's `start_tls` cannot begin with bytes that were already read, so `TlsTransport`
drives the standard library's `SSLObject` itself.
"""

import asyncio
import secrets
import ssl
import tempfile
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import lru_cache
from typing import Any, cast

from fedgpt2.errors import NetworkError, Reason
from fedgpt2.protocol.identity.certificate import new_certificate, voucher_of
from fedgpt2.protocol.identity.signing import Signer
from fedgpt2.types import Hotkey

_HANDSHAKE = b"\x16"  # first byte of a TLS connection; no HTTP request begins with it
_REMEMBERED = 1024  # servers whose client settings are kept
_PIECE = 1 << 18  # bytes that are encrypted or decrypted at a time; they stay in the CPU's cache


class NoTlsError(NetworkError):
    """The other side of an open connection does not take part in a TLS handshake."""


class ForeignCertificateError(NetworkError):
    """The expected hotkey does not vouch for the certificate: no hotkey does (unreachable), or another one."""


def begins_tls(data: bytes) -> bool:
    """Whether `data`, the first bytes of a connection, begin a TLS handshake."""
    return data.startswith(_HANDSHAKE)


def server_context(signer: Signer) -> ssl.SSLContext:
    """Return the TLS settings of a server, with a new certificate for which `signer` vouches."""
    context, password = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), secrets.token_bytes(32)
    context.minimum_version, context.num_tickets = ssl.TLSVersion.TLSv1_3, 0
    with tempfile.NamedTemporaryFile() as file:  # `ssl` reads keys only from files
        file.write(new_certificate(signer, password))
        file.flush()
        context.load_cert_chain(file.name, password=password)
    return context


class Vouched(ssl.SSLContext):
    """The TLS settings of a client that accepts only a certificate for which `hotkey` vouches; see `encrypt`."""

    hotkey: Hotkey

    @classmethod
    @lru_cache(_REMEMBERED)  # aiohttp reuses a connection only for the same object
    def by(cls, hotkey: Hotkey) -> "Vouched":
        """Return the settings for one server."""
        context = cls(ssl.PROTOCOL_TLS_CLIENT)
        context.hotkey, context.minimum_version = hotkey, ssl.TLSVersion.TLSv1_3
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE  # no authority knows hotkeys
        return context


async def encrypt(wire: asyncio.Transport, context: Vouched, seconds: float | None) -> "TlsTransport":
    """Begin TLS as the client, and check the certificate before anything else is sent. Any failure aborts `wire`.

    Raises NoTlsError or ForeignCertificateError.
    """
    ended = asyncio.Event()
    transport = TlsTransport(wire, context, ended.set)
    with ExitStack() as on_failure:
        on_failure.callback(wire.abort)
        transport.data_received(b"")
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await ended.wait()
        if not ended.is_set():
            raise NoTlsError(Reason.TIMED_OUT, "the handshake had no response: the link is slow, or a proxy drops TLS")
        _check(transport.certificate, context.hotkey)
        on_failure.pop_all()
    return transport


def _check(certificate: bytes | None, hotkey: Hotkey) -> None:
    if certificate is None:
        raise NoTlsError(Reason.UNREACHABLE, "the connection does not carry TLS, as if a proxy stripped it")
    voucher = voucher_of(certificate)
    if voucher is None:
        raise ForeignCertificateError(Reason.UNREACHABLE, "a proxy on the way shows a certificate of its own")
    if voucher != hotkey:
        raise ForeignCertificateError(Reason.WRONG_RECEIVER, f"the certificate is that of {voucher}")


class TlsTransport(asyncio.Transport, asyncio.Protocol):
    """Steps between the transport `wire` and its protocol, which must use this transport from then on.

    To `wire` it is the protocol (`data_received` to `resume_writing`), and to that protocol it is the transport.
    `ended` is called when the handshake has succeeded or failed. Any error of TLS aborts the connection. An end
    without TLS's closing message is harmless, because all bodies have a stated length.
    """

    def __init__(
        self, wire: asyncio.Transport, context: ssl.SSLContext, ended: Callable[[], None] = lambda: None
    ) -> None:
        super().__init__()
        self.certificate: bytes | None = None  # of the server, in DER; for a client, after the handshake
        self._wire = wire
        self._protocol = wire.get_protocol()
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        is_server = context.protocol == ssl.PROTOCOL_TLS_SERVER
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_side=is_server)
        self._ended = ended
        self._shaking = True
        self._paused = False
        wire.pause_reading()  # uvloop uses a new protocol only after reading is restarted
        wire.set_protocol(self)
        wire.resume_reading()

    def data_received(self, data: bytes) -> None:
        """Go on with the handshake, or pass on what can be decrypted."""
        self._incoming.write(data)
        try:
            if self._shaking:
                self._shake()
            self._deliver()
        except ssl.SSLWantReadError:
            pass  # the handshake needs more bytes
        except ssl.SSLError:
            self._wire.abort()

    def connection_lost(self, exc: Exception | None) -> None:
        """Pass on what has arrived while reading was paused, and then the end."""
        with suppress(ssl.SSLError):
            self._deliver(closed=True)
        self._ended()
        self._protocol.connection_lost(exc)

    def pause_writing(self) -> None:
        """Pass on the call."""
        self._protocol.pause_writing()

    def resume_writing(self) -> None:
        """Pass on the call."""
        self._protocol.resume_writing()

    def _shake(self) -> None:
        try:
            self._tls.do_handshake()
        finally:
            self._send()
        self.certificate, self._shaking = self._tls.getpeercert(binary_form=True), False
        self._ended()

    def _deliver(self, *, closed: bool = False) -> None:
        while not self._shaking and (closed or self.is_reading()) and (self._incoming.pending or self._tls.pending()):
            if not self._deliver_piece(self._protocol):
                return

    def _deliver_piece(self, protocol: asyncio.BaseProtocol) -> int:
        if isinstance(protocol, asyncio.BufferedProtocol):
            if count := self._decrypt(memoryview(protocol.get_buffer(-1))):
                protocol.buffer_updated(count)
            return count
        buffer = memoryview(bytearray(min(_PIECE, self._incoming.pending + self._tls.pending())))
        if count := self._decrypt(buffer):
            cast("asyncio.Protocol", protocol).data_received(buffer[:count].tobytes())
        return count

    def _decrypt(self, out: memoryview) -> int:
        """Fill `out` as far as whole records have arrived; returns the number of bytes."""
        filled = 0
        with suppress(ssl.SSLWantReadError):
            while filled < len(out):
                count = cast("int", self._tls.read(len(out) - filled, out[filled:]))
                if not count:  # TLS's closing message
                    self._wire.close()
                    break
                filled += count
        return filled

    def _send(self) -> None:
        data = self._outgoing.read()
        if data and not self._wire.is_closing():
            self._wire.write(data)

    def write(self, data: bytes | bytearray | memoryview) -> None:
        """Encrypt and send; unlike `wire`, it keeps no reference to `data`."""
        view = memoryview(data).cast("B")
        for start in range(0, len(view), _PIECE):
            if self._wire.is_closing():
                return
            self._tls.write(view[start : start + _PIECE])
            self._send()

    def pause_reading(self) -> None:
        """Pass on nothing until `resume_reading`."""
        self._paused = True
        if not self._wire.is_closing():
            self._wire.pause_reading()

    def resume_reading(self) -> None:
        """Read on, beginning with what has arrived already."""
        if self._paused and not self._wire.is_closing():
            self._wire.resume_reading()
            asyncio.get_running_loop().call_soon(self.data_received, b"")
        self._paused = False

    def is_reading(self) -> bool:
        """Whether received bytes are passed on."""
        return not (self._paused or self._wire.is_closing())

    def get_protocol(self) -> asyncio.BaseProtocol:
        """Return the protocol that gets the decrypted bytes."""
        return self._protocol

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        """Replace it."""
        self._protocol = protocol

    def get_extra_info(self, name: str, default: Any = None) -> Any:  # noqa: ANN401  (asyncio's interface)
        """Return that of `wire`."""
        return self._wire.get_extra_info(name, default)

    def get_write_buffer_size(self) -> int:
        """Return that of `wire`."""
        return self._wire.get_write_buffer_size()

    def is_closing(self) -> bool:
        """Whether `wire` is."""
        return self._wire.is_closing()

    def close(self) -> None:
        """Close `wire` when all is sent."""
        self._wire.close()

    def abort(self) -> None:
        """Close `wire` at once."""
        self._wire.abort()
