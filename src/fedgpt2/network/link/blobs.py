"""Send and receive blobs: large byte strings such as encoded weights and gradients, identified by their digest.

A blob is sent as slices of memory, received into one preallocated buffer, and hashed meanwhile. If a connection breaks,
the bytes received are kept, and the next connection sends the rest.

aiohttp copies each byte three times, which takes twice the CPU time of TCP itself. So most of a large body bypasses it:
once length and header are checked, `receive_directly` takes over the connection, and the kernel writes into the buffer.
The HTTP parser does not see those bytes. So the connection cannot carry another request and is closed afterwards.
"""

import asyncio
import threading
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager
from dataclasses import dataclass

import numpy as np
from aiohttp import ClientError, StreamReader
from aiohttp.http import HttpProcessingError
from aiohttp.web import RequestPayloadError
from blake3 import blake3

from fedgpt2.errors import NetworkError, PeerError, ProtocolError, Reason
from fedgpt2.event_loop import off_loop
from fedgpt2.protocol.digests import blob_digest
from fedgpt2.protocol.messages import MANIFEST_CODEC, PAGE_CODEC, BlobRef
from fedgpt2.protocol.tensors import PREFIX, header_length

SLICE_BYTES = 1 << 18  # a link of 10 kB/s sends one within the time limit for progress
LONGEST_SLICE = 4 << 20  # on links of 40 MB/s and more, so that the event loop switches less often between transfers
DIRECT_BYTES = 8 << 20  # if fewer bytes are missing, `receive_directly` is not worth the new connection needed after it
_FIRST_SLICE = 1 << 12  # small, to find out quickly whether the connection is open
_FAST_SECONDS = 0.1  # a link is fast if it sends a slice within this time
_READ_BYTES = 4 << 20  # maximum per read, so that other connections are served and hashing keeps up
_HASH_BYTES = 4 << 20  # minimum hashed at a time: enough to be worth a call in a thread, few enough for the CPU's cache
_INLINE_BYTES = 1 << 20  # so few are hashed on the event loop, in 0.2 ms: a call in a thread would take as long
_CACHED_BYTES = 1 << 20  # copied at a time for each thread, which hashes them while the CPU's cache holds them

Progress = Callable[[], None]


@dataclass(frozen=True)
class Blob:
    """A complete blob: its reference, `header` and `data`. A manifest or a page of text has no header."""

    ref: BlobRef
    header: bytes
    data: memoryview

    @classmethod
    def of(cls, codec: str, header: bytes, data: memoryview, *, base: str | None = None, threads: int = 1) -> "Blob":
        """Make a blob of these bytes; computes length and digest (about 0.15 s per gigabyte on one thread)."""
        flat = data.cast("B")
        length = len(header) + flat.nbytes
        digest = blob_digest(header, flat, threads=threads)
        return cls(BlobRef(digest=digest, length=length, codec=codec, base=base), header, flat)

    def slices(self, start: int = 0) -> Iterator[memoryview]:
        """Yield the bytes from `start` on, as views of 256 KiB; the first is shorter.

        A view is slow if sending it takes 0.1 s or more. After 2 MiB without a slow view, the views grow, up to 4 MiB.
        After a slow view, the size is 256 KiB again.
        """
        size, fast = _FIRST_SLICE, 0  # `fast`: bytes since the last slow slice
        for part in (memoryview(self.header), self.data.cast("B")):
            first = min(start, part.nbytes)
            start -= first
            while first < part.nbytes:
                piece = part[first : first + size]
                began = time.monotonic()
                yield piece
                fast = fast + piece.nbytes if time.monotonic() - began < _FAST_SECONDS else 0
                size = min(max(SLICE_BYTES, fast // 8), LONGEST_SLICE)
                first += piece.nbytes


class Incoming:
    """A blob while it is received. If a connection breaks, the next one sends the rest.

    `open_data` is called with the JSON header (b"" if there is none) before data is received. It checks the header and
    returns a buffer for the rest of the blob, or raises ProtocolError. It runs on the event loop, so it must not fill
    the buffer with zeros, which takes long. After a wrong header, a wrong digest or too many bytes, all bytes received
    are discarded.
    """

    def __init__(self, ref: BlobRef, *, header_limit: int, open_data: Callable[[bytes], memoryview]) -> None:
        """`header_limit`: maximum size of the JSON header in bytes."""
        self.ref = ref
        self.moved = time.monotonic()  # when a byte last arrived
        self.verified = asyncio.Event()  # set when the blob is complete and its digest is right
        self._header_limit = header_limit
        self._open_data = open_data
        self._connection = 0  # number of the latest connection that sends this blob
        self._copying = threading.Lock()  # held while the thread of `copy` writes a slice
        self.claim()
        self.restart()

    @property
    def have(self) -> int:
        """Number of bytes received so far, header included."""
        return len(self._head) + self._filled

    def restart(self) -> None:
        """Discard the bytes received."""
        self._head = bytearray()
        self._data = memoryview(bytearray())
        self._filled = 0
        self._hash: _Hash | None = None  # None until the header is complete

    def claim(self, progress: Progress = lambda: None) -> int:
        """Start to receive over a new connection; returns its number. Older connections can no longer write.

        `progress` is called whenever bytes arrive.
        """
        self._connection += 1
        self._progress = progress
        with self._copying:  # waits for one slice at most
            return self._connection

    def is_latest(self, connection: int) -> bool:
        """Whether `connection` is the number that the latest `claim` returned."""
        return connection == self._connection

    def feed(self, chunk: bytes | memoryview) -> None:
        """Add the next bytes. Raises ProtocolError for more than `ref.length` bytes and for a bad header."""
        try:
            view = memoryview(chunk)
            if self.have + view.nbytes > self.ref.length:
                raise ProtocolError(f"more than {self.ref.length} bytes", Reason.WRONG_LENGTH)
            while self._hash is None and view.nbytes:
                view = self._take_header(view)
        except PeerError:
            self.restart()
            raise
        self.rest()[: view.nbytes] = view
        self.filled(view.nbytes)

    async def copy(self, header: bytes, data: memoryview, threads: int = 1) -> None:
        """Receive the whole blob from memory that may change meanwhile, and hash the copy in so many `threads`.

        Raises ProtocolError as `feed` does, and NetworkError(cut_off) if a newer connection takes over.
        """
        connection = self.claim()
        self.restart()
        self.feed(header)
        head = self._head
        target = self._data
        fits = self._hash is not None and not self._filled and target.nbytes == data.nbytes
        self.restart()  # until the copy is complete, another connection must begin anew
        if not fits:
            raise ProtocolError(f"{len(header) + data.nbytes} bytes, not {self.ref.length}", Reason.WRONG_LENGTH)
        hashing = _Hash(header, target, threads)
        try:
            await off_loop(self._copy_slices, connection, data, target, hashing)
        except asyncio.CancelledError:
            if self.is_latest(connection):
                self.claim()  # stops the thread, whose buffer may soon hold another blob
            raise
        if not self.is_latest(connection):
            raise NetworkError(Reason.CUT_OFF, "a newer connection sends the blob")
        self._head = head
        self._data = target
        self._hash = hashing
        self.filled(target.nbytes)

    def _copy_slices(self, connection: int, data: memoryview, target: memoryview, hashing: "_Hash") -> None:
        source = np.frombuffer(data, np.uint8)
        copied = np.frombuffer(target, np.uint8)
        size = hashing.threads * _CACHED_BYTES
        for start in range(0, len(source), size):
            end = min(start + size, len(source))
            with self._copying:
                if not self.is_latest(connection):
                    return
                np.positive(source[start:end], out=copied[start:end])  # memcpy takes half as long again on an EPYC
            hashing.catch_up(end)

    def rest(self) -> memoryview:
        """The part of the buffer that is not filled yet; empty before the header is complete."""
        return self._data[self._filled :]

    def filled(self, count: int) -> None:
        """Report that the next `count` bytes were written to the buffer."""
        self.moved = time.monotonic()
        self._progress()
        self._filled += count
        if self._hash is not None:
            self._hash.advance(self._filled)

    async def finish(self) -> Blob:
        """Return the complete blob. Raises ProtocolError(wrong_length | digest_mismatch)."""
        if self._hash is None or self.have != self.ref.length:
            raise ProtocolError(f"{self.have} bytes of {self.ref.length}", Reason.WRONG_LENGTH)
        digest = await self._hash.finish()
        if digest != self.ref.digest:
            self.restart()
            raise ProtocolError(f"blob {self.ref.digest} arrived as {digest}", Reason.DIGEST_MISMATCH)
        self.verified.set()
        return Blob(self.ref, bytes(self._head), self._data)

    def _take_header(self, view: memoryview) -> memoryview:
        """Add the bytes of `view` that belong to the header; returns the rest of `view`."""
        taken = view[: self._header_end() - len(self._head)]
        self._head += taken
        if len(self._head) == self._header_end():
            self._open(bytes(self._head[PREFIX:]))
        return view[taken.nbytes :]

    def _header_end(self) -> int:
        """Return where the header ends; until its length is known, where the length prefix ends."""
        if self.ref.codec in (MANIFEST_CODEC, PAGE_CODEC):
            return 0
        if len(self._head) < PREFIX:
            return PREFIX
        end = PREFIX + header_length(bytes(self._head[:PREFIX]), self._header_limit)
        if end > self.ref.length:
            raise ProtocolError(f"header ends at {end} of {self.ref.length} bytes", Reason.WRONG_LENGTH)
        return end

    def _open(self, header: bytes) -> None:
        data = self._open_data(header).cast("B")
        if len(self._head) + data.nbytes != self.ref.length:
            raise ProtocolError(f"{self.ref.length} bytes, its header means {data.nbytes} of data", Reason.WRONG_LENGTH)
        self._data, self._hash = data, _Hash(bytes(self._head), data)


class _Hash:
    """Computes BLAKE3 of a header and a buffer while the buffer is filled, in a thread, one segment at a time."""

    def __init__(self, header: bytes, data: memoryview, threads: int = 1) -> None:
        self.threads = threads
        self._blake = blake3(header, max_threads=threads)
        self._data = data
        self._hashed = 0
        self._running: asyncio.Future[object] | None = None

    def advance(self, filled: int) -> None:
        """Start to hash the new bytes, if there are enough for a segment and no other segment is being hashed."""
        if filled - self._hashed >= _HASH_BYTES and (self._running is None or self._running.done()):
            self._launch(filled)

    def catch_up(self, filled: int) -> None:
        """Hash the new bytes in the calling thread; no segment may be under way."""
        self._blake.update(self._data[self._hashed : filled])
        self._hashed = filled

    async def finish(self) -> str:
        """Return the digest. The buffer must be full. If this call is cancelled, a later one goes on."""
        if self._running is not None:
            await asyncio.shield(self._running)
        if self._data.nbytes - self._hashed > _INLINE_BYTES:
            await asyncio.shield(self._launch(self._data.nbytes))
        self.catch_up(self._data.nbytes)
        return self._blake.hexdigest()

    def _launch(self, end: int) -> "asyncio.Future[object]":
        part, self._hashed = self._data[self._hashed : end], end
        self._running = asyncio.get_running_loop().run_in_executor(None, self._blake.update, part)
        return self._running


@asynccontextmanager
async def progress_timeout(seconds: float, first: float | None = None) -> AsyncIterator[Progress]:
    """Yield a function that must be called at least every `seconds`; otherwise raise NetworkError(timed_out).

    `first`: the limit for the first call, by default `seconds`.
    """
    clock, allowed = asyncio.get_running_loop(), seconds if first is None else first
    limit = asyncio.timeout(allowed)

    def progress() -> None:
        nonlocal allowed
        allowed = seconds
        if not limit.expired():
            limit.reschedule(clock.time() + seconds)

    try:
        async with limit:
            yield progress
    except TimeoutError as error:
        if not limit.expired():
            raise
        raise NetworkError(Reason.TIMED_OUT, f"no progress for {allowed:g} s") from error


async def pump(
    stream: StreamReader, incoming: Incoming, progress: Progress, transport: asyncio.Transport | None = None
) -> None:
    """Feed `incoming` from an HTTP body until it is complete. Calls `progress` whenever bytes arrive.

    With `transport`, `receive_directly` reads most of a large body. Raises ProtocolError as `Incoming.feed` does, and
    NetworkError(cut_off) if the connection ends or a newer one replaces it; the bytes received are then kept.
    """
    connection = incoming.claim(progress)
    try:
        while incoming.have < incoming.ref.length:
            chunk, _ = await stream.readchunk()
            if not chunk or not incoming.is_latest(connection):
                raise ConnectionError
            incoming.feed(chunk)
            if transport and not transport.is_closing() and len(incoming.rest()) >= DIRECT_BYTES:
                incoming.feed(stream.read_nowait())  # what aiohttp has read already
                await receive_directly(transport, incoming, connection)
    except (ClientError, RequestPayloadError, HttpProcessingError, OSError) as error:
        raise NetworkError(Reason.CUT_OFF, f"{incoming.have} of {incoming.ref.length} bytes arrived") from error


async def receive_directly(transport: asyncio.Transport, incoming: Incoming, connection: int) -> None:
    """Fill the rest of `incoming` from the socket, bypassing the asyncio protocol that owns the connection.

    All bytes already received must have been fed to `incoming`. Raises ConnectionError if the connection ends or a
    newer one replaces it. Afterwards that protocol reads from the connection again, to respond and to close it.
    """
    owner = transport.get_protocol()
    reader = _DirectReader(transport, owner, incoming, connection)
    _read_with(transport, reader)
    try:
        await reader.done
    finally:
        if not transport.is_closing():
            _read_with(transport, owner)


def _read_with(transport: asyncio.Transport, protocol: asyncio.BaseProtocol) -> None:
    """Make `transport` pass received data to `protocol`. uvloop uses a new protocol only after reading is restarted."""
    transport.pause_reading()
    transport.set_protocol(protocol)
    transport.resume_reading()


class _DirectReader(asyncio.BufferedProtocol):
    """Reads exactly the missing bytes; passes all other events to `owner`, the connection's previous protocol."""

    def __init__(
        self, transport: asyncio.Transport, owner: asyncio.BaseProtocol, incoming: Incoming, connection: int
    ) -> None:
        self.done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._transport = transport
        self._owner = owner
        self._incoming = incoming
        self._connection = connection

    def get_buffer(self, sizehint: int) -> memoryview:
        """Return the buffer for the next bytes; if a newer connection has replaced this one, they are thrown away."""
        if not self._incoming.is_latest(self._connection):
            return memoryview(bytearray(1))
        return self._incoming.rest()[:_READ_BYTES]

    def buffer_updated(self, nbytes: int) -> None:
        """Report the bytes that were written to the buffer; end the transfer when none is missing."""
        if not self._incoming.is_latest(self._connection):
            self._end(ConnectionError("a newer connection sends the rest"))
            return
        self._incoming.filled(nbytes)
        if not self._incoming.rest():
            self._end(None)

    def connection_lost(self, exc: Exception | None) -> None:
        """End the transfer with an error, because the connection has ended."""
        self._end(ConnectionError("the connection ended before the body did"))
        self._owner.connection_lost(exc)

    def pause_writing(self) -> None:
        """Pass the call on to the connection's previous protocol."""
        self._owner.pause_writing()

    def resume_writing(self) -> None:
        """Pass the call on to the connection's previous protocol."""
        self._owner.resume_writing()

    def _end(self, error: ConnectionError | None) -> None:
        if self.done.done():
            return
        if not self._transport.is_closing():
            self._transport.pause_reading()
        if error is None:
            self.done.set_result(None)
        else:
            self.done.set_exception(error)
