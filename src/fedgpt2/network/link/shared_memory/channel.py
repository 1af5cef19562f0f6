"""A Unix socket between two processes of one user, for short messages and the descriptors of segments.

A loopback address proves nothing, because an ssh tunnel or a proxy has one too. So each side derives the socket's name
itself, and asks the kernel whose process is at the other end. The name is abstract (`man 7 unix`): it is no file, and
ends with the miner's process.
"""

import asyncio
import errno
import logging
import os
import socket
import struct
import sys
from collections.abc import Callable

from fedgpt2.errors import PeerError, ProtocolError
from fedgpt2.network.link.shared_memory.bodies import SharedBody
from fedgpt2.protocol.messages import encode
from fedgpt2.protocol.shared_memory import Gradient, Note, Weights, decode_note
from fedgpt2.system.storage.shared_memory import Segment
from fedgpt2.types import Hotkey

SUPPORTED = sys.platform == "linux"

_LOGGER = logging.getLogger(__name__)
_MESSAGE_BYTES = 1 << 17
_CREDENTIALS = struct.Struct("iII")  # process, user, group


def listen(miner: Hotkey, port: int) -> socket.socket:
    """Open the socket of the miner whose axon has this `port`. Raises OSError."""
    listener = _open(socket.socket.bind, miner, port)
    listener.listen()
    return listener


def connect(miner: Hotkey, port: int) -> socket.socket:
    """Connect to the socket of a miner, without waiting. Raises OSError."""
    try:
        return _open(socket.socket.connect, miner, port)
    except ConnectionRefusedError as error:
        raise OSError(error.errno, "the miner is another user's, or behind a tunnel, proxy or container") from error


def _open(how: Callable[[socket.socket, str], None], miner: Hotkey, port: int) -> socket.socket:
    opened = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)
    try:
        how(opened, f"\0fedgpt2/{os.geteuid()}/{miner}/{port}")
    except OSError:
        opened.close()
        raise
    return opened


class Channel:
    """One end of a connection. It closes when the other end does, or sends something invalid."""

    def __init__(self, connection: socket.socket, handle: Callable[[Note, SharedBody | None], None]) -> None:
        """`handle` gets each message and its body, on the event loop; if it raises a PeerError, the channel closes.

        Raises PermissionError, and closes `connection`, if the other process belongs to another user.
        """
        credentials = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
        _, user, _ = _CREDENTIALS.unpack(credentials)
        if user != os.geteuid():
            connection.close()
            raise PermissionError(errno.EACCES, "the other process belongs to another user")
        self._loop = asyncio.get_running_loop()
        self.closed: asyncio.Future[None] = self._loop.create_future()
        self._socket = connection
        self._handle = handle
        self._segment: Segment | None = None  # the last one that has arrived, because mapping is slow
        connection.setblocking(False)
        self._loop.add_reader(connection.fileno(), self.poll)

    def send(self, note: Note, shared: SharedBody | None = None) -> bool:
        """Send a message with the segment of its body, from any thread and without waiting; return whether it left."""
        data = encode(note)
        if len(data) > _MESSAGE_BYTES:
            return False
        try:
            socket.send_fds(self._socket, [data], [shared.segment.descriptor] if shared else [])
        except OSError as error:
            _LOGGER.info("a message about shared memory was not sent: %s", error)
            return False
        return True

    def poll(self) -> None:
        """Handle the next message, if one has arrived."""
        try:
            self._handle(*self._receive())
        except BlockingIOError:
            return
        except (OSError, PeerError) as error:
            _LOGGER.info("the connection for shared memory ends: %s", error)
            self.close()

    def close(self) -> None:
        """Close the connection, and let go of the other side's segment."""
        if not self.closed.done():
            self.closed.set_result(None)
            self._loop.remove_reader(self._socket.fileno())
            self._socket.close()
            self._segment = None

    def _receive(self) -> tuple[Note, SharedBody | None]:
        data, descriptors, _, _ = socket.recv_fds(self._socket, _MESSAGE_BYTES, 1)
        try:
            if not data:
                raise ConnectionResetError("the other side has closed it")
            note = decode_note(data)
            if not isinstance(note, Weights | Gradient):
                return note, None
            if not descriptors:
                raise ProtocolError("a body without a segment")
            if self._segment is None or not os.path.sameopenfile(self._segment.descriptor, descriptors[0]):
                self._segment = Segment.attach(descriptors[0])
            return note, SharedBody(self._segment, note.body)
        finally:
            for descriptor in descriptors:
                os.close(descriptor)
