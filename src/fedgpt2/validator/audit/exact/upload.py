"""Fetch the state of a drawn step from its miner, a share in each round, so that no round waits for it."""

import asyncio
from collections.abc import Awaitable, Callable

from blake3 import blake3

from fedgpt2.errors import PeerError, Reason
from fedgpt2.protocol.step_log import STATE_PIECE_BYTES

__all__ = ["ReadState", "Upload"]

ReadState = Callable[[str, int, int], Awaitable[bytes]]  # see `Link.read_state`


class Upload:
    """A state on its way. `pull` runs on the event loop."""

    def __init__(self, digest: str, buffer: memoryview, share: int) -> None:
        """`digest`: that the miner's log names; `buffer`: as long as the state; `share`: the bytes of a round."""
        self.digest = digest
        self.buffer = buffer
        self.share = share
        self.is_complete = not buffer.nbytes
        self.is_lost = False  # whether the miner does not have the state, or sends another
        self.running = asyncio.Lock()  # held by `pull`
        self._have = 0
        self._hash = blake3()

    async def pull(self, read: ReadState, max_bytes: int) -> None:
        """Fetch up to `max_bytes` more. If the connection fails, it returns, and the next call goes on from there."""
        async with self.running:
            end = min(self._have + max_bytes, self.buffer.nbytes)
            try:
                while self._have < end and not self.is_lost:
                    self._add(await read(self.digest, self._have, min(end - self._have, STATE_PIECE_BYTES)))
            except PeerError as error:
                self.is_lost = error.reason is Reason.UNKNOWN_BLOB

    def _add(self, piece: bytes) -> None:
        self.buffer[self._have : self._have + len(piece)] = piece
        self._have += len(piece)
        self._hash.update(piece)
        has_ended = self._have == self.buffer.nbytes
        self.is_complete = has_ended and self._hash.hexdigest() == self.digest
        self.is_lost = not piece or (has_ended and not self.is_complete)
