"""Collect the state of a drawn step piece by piece, and compare it with the digest that its miner has signed."""

from collections.abc import Awaitable, Callable

from blake3 import blake3

from fedgpt2.errors import PeerError, Reason
from fedgpt2.protocol.step_log import STATE_PIECE_BYTES

__all__ = ["ReadState", "Upload"]

ReadState = Callable[[str, int, int], Awaitable[bytes]]  # see `Link.read_state`


class Upload:
    """A state on its way. `pull` runs on the event loop."""

    def __init__(self, digest: str, buffer: memoryview, share: int) -> None:
        """`digest`: that the miner's log names; `buffer`: as long as the state; `share`: the least bytes of a round."""
        self.digest = digest
        self.buffer = buffer
        self.share = share
        self.have = 0  # bytes
        self.due = 0  # bytes that should have arrived by now, even over a link that is never idle
        self.failures = 0  # attempts since the last piece
        self.is_running = False  # whether a task fetches it
        self.is_complete = not buffer.nbytes
        self.is_lost = False  # whether the miner does not have the state, sends another, or is too late
        self._hash = blake3()

    async def pull(self, read: ReadState, max_bytes: int) -> None:
        """Fetch the next piece, of up to `max_bytes`, or count a failure."""
        length = min(max_bytes, STATE_PIECE_BYTES, self.buffer.nbytes - self.have)
        try:
            self.add(await read(self.digest, self.have, length))
        except PeerError as error:
            self.is_lost |= error.reason is Reason.UNKNOWN_BLOB
            self.failures += 1

    def add(self, piece: bytes | memoryview) -> None:
        """Append the next `piece`; an empty one means that the miner has no more."""
        self.buffer[self.have : self.have + len(piece)] = piece
        self.have += len(piece)
        self.failures = 0
        self._hash.update(piece)
        has_ended = self.have == self.buffer.nbytes
        self.is_complete = has_ended and self._hash.hexdigest() == self.digest
        self.is_lost |= not piece or (has_ended and not self.is_complete)
