"""Receive what one order needs: the manifest and the tokeniser, shared data, and the weights or their updates.

In a duplex round the answer may *overtake* the last update. Receiving then goes on after the order is answered.
"""

import asyncio
from collections.abc import Callable, Sequence

from fedgpt2.miner.page_cache import OrderPages
from fedgpt2.network.link.blobs import Incoming
from fedgpt2.network.link.mirror_download import Downloader
from fedgpt2.protocol.messages import MANIFEST_CODEC, Lack


class OrderInputs:
    """The blobs of an order on their way to the miner. Call its methods only on the event loop's thread."""

    def __init__(self, blobs: Sequence[Incoming], pages: OrderPages | None, downloader: Downloader) -> None:
        """Begin without a transfer.

        `blobs`: the receivers of manifest and tokeniser, and then those of the weights or updates.
        `pages`: the data that the validator offers; None: the miner needs its own.
        `downloader`: gets the weights from a mirror, if the validator names one.
        """
        self.documents = [incoming for incoming in blobs if incoming.ref.codec == MANIFEST_CODEC]
        self.states = [incoming for incoming in blobs if incoming not in self.documents]
        self.pages = pages
        self.overtaken: Incoming | None = None  # the last of `states`, if the answer is computed without it
        self._downloader = downloader
        self._receiving: asyncio.Task[None] | None = None

    @property
    def blobs(self) -> tuple[Incoming, ...]:
        """The receivers of all blobs: manifest, tokeniser, the shards that were lacking, and weights."""
        pages = self.pages.incoming.values() if self.pages else ()
        return *self.documents, *pages, *self.states

    @property
    def is_receiving(self) -> bool:
        """Whether `receive_weights` has begun, and has neither ended nor been stopped."""
        return self._receiving is not None and not (self._receiving.done() or self._receiving.cancelling())

    def restart(self) -> tuple[Lack, ...]:
        """End the transfers in progress, and return the blobs that are incomplete, the manifest first.

        A download from the mirror is cancelled, and old connections can no longer write. Received bytes are kept, so
        the validator sends only the rest.
        """
        self._downloader.cancel()
        for incoming in self.blobs:
            incoming.claim()
        return tuple(Lack(digest=each.ref.digest, have=each.have) for each in self.blobs if not each.verified.is_set())

    async def receive_documents(self) -> tuple[bytes, memoryview | None]:
        """Wait for the manifest and the tokeniser, and return both; the tokeniser is None if the order names none."""
        manifest, *others = [await _received(incoming) for incoming in self.documents]
        return bytes(manifest), others[0] if others else None

    def receive_weights(self) -> asyncio.Task[None]:
        """Return a task that ends when the weights have arrived, from the validator or from its mirror."""
        self._receiving = asyncio.create_task(_verified(self.states))
        return self._receiving

    def when_received(self, callback: Callable[[], None]) -> None:
        """Call `callback` once an answered order's weights are here: at once, unless the answer left before them.

        It is never called if `stop` ends the wait for the weights.
        """
        if self.overtaken is None or self._receiving is None:
            callback()
        else:
            self._receiving.add_done_callback(lambda task: None if task.cancelled() else callback())

    def stop(self) -> None:
        """No longer ask for the weights, nor download them. The workspace keeps the bytes for the next order."""
        if self._receiving is not None and self.is_receiving:
            self._receiving.cancel()
            self._downloader.cancel()


async def _verified(blobs: Sequence[Incoming]) -> None:
    for incoming in blobs:
        await incoming.verified.wait()


async def _received(incoming: Incoming) -> memoryview:
    await incoming.verified.wait()
    return (await incoming.finish()).data
