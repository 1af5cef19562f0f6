"""Write encoded tensors to a shared segment, and copy them out of one."""

import math
from collections.abc import Callable
from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor

from fedgpt2.errors import ProtocolError, Reason
from fedgpt2.network.link.blobs import Blob, Incoming
from fedgpt2.protocol.shared_memory import Body
from fedgpt2.system.storage.shared_memory import Segment
from fedgpt2.training.codec import Scratch

_HASH_THREADS = 8  # More would wait for the memory.
_HEADER_ROOM = 1 << 20  # bytes behind the data; a longer header makes the body travel over HTTP


def fallback_line(error: Exception) -> str:
    """Return the line that tells the operator why memory is not shared."""
    return f"no shared memory ({getattr(error, 'strerror', None) or error}); using HTTP, which is slower"


@dataclass(frozen=True)
class SharedBody:
    """Encoded tensors in a segment, whose creator may still change them. Raises ProtocolError if they do not fit."""

    segment: Segment
    body: Body

    def __post_init__(self) -> None:
        size = self.body.data_bytes + self.body.header_bytes
        if size > len(self.segment.bytes) or self.body.header_bytes > _HEADER_ROOM:
            raise ProtocolError("a body does not fit its segment", Reason.WRONG_LENGTH)

    @property
    def data(self) -> memoryview:
        """The data, as a view of the segment."""
        return self.segment.bytes[: self.body.data_bytes].data

    @property
    def header(self) -> bytes:
        """A copy of the header, with its length prefix."""
        return self.segment.bytes[self.body.data_bytes :][: self.body.header_bytes].tobytes()

    async def copy_to(self, incoming: Incoming, at_once: int = 1) -> Blob:
        """Receive the body as from a socket; the result is a private copy with the right digest.

        `at_once`: the number of such copies that share the cores.
        Raises the errors of `Incoming.copy` and `Incoming.finish`.
        """
        threads = min(math.ceil(torch.get_num_threads() / at_once), _HASH_THREADS)
        await incoming.copy(self.header, self.data, threads)
        return await incoming.finish()


class SharedScratch(Scratch):
    """A `Scratch` in a segment, so that a codec encodes straight into shared memory. All methods block.

    If the system refuses a segment, it says so in one line, and is an ordinary `Scratch` from then on.
    """

    def __init__(self, say: Callable[[str], None]) -> None:
        super().__init__()
        self._available = True
        self._say = say
        self._segment: Segment | None = None

    def take(self, size: int, device: torch.device | None = None) -> Tensor:
        """See `Scratch`."""
        segment = self._segment_for(size)
        if segment is None:
            return super().take(size, device)
        if device is not None:
            segment.pin(device)
        return torch.from_numpy(segment.bytes[:size])

    def share(self, codec: str, header: bytes, data: memoryview) -> SharedBody | None:
        """Put a body into the segment, in place of the last one; None if that is impossible.

        Data that was encoded into this scratch is not copied.
        """
        segment = self._segment_for(data.nbytes)
        if segment is None or len(header) > _HEADER_ROOM:
            return None
        source = np.frombuffer(data, np.uint8)
        if source.ctypes.data != segment.bytes.ctypes.data:
            segment.bytes[: len(source)] = source
        segment.bytes[len(source) :][: len(header)] = np.frombuffer(header, np.uint8)
        return SharedBody(segment, Body(codec, len(source), len(header)))

    def _segment_for(self, data_bytes: int) -> Segment | None:
        size = data_bytes + _HEADER_ROOM
        if self._available and (self._segment is None or len(self._segment.bytes) < size):
            self._segment = None  # free it before a larger one is allocated
            try:
                self._segment = Segment.create(size)
            except OSError as error:
                self._available = False
                self._say(fallback_line(error))
        return self._segment
