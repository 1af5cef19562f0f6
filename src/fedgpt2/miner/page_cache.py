"""Keep the pages of text that validators send with their orders (`--data.share`), so that each is sent only once.

The pages of the latest order are in memory, all others in the cache on disk. A page serves only the validator that
has sent it: another one could otherwise name its digest, and learn about the text from the gradient.

An order with dealt sequences brings exactly these. No later one needs them, so they never reach the disk.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import cached_property

import numpy as np

from fedgpt2.config import DataSource
from fedgpt2.data.disk_cache import Store
from fedgpt2.errors import CorpusError
from fedgpt2.event_loop import off_loop
from fedgpt2.network.link.blobs import Incoming
from fedgpt2.protocol.deal import Range
from fedgpt2.protocol.digests import blob_digest
from fedgpt2.protocol.messages import BlobRef, Order

_KIND = "received"
_LEAST_BYTES = 4000  # smaller pages are padded: a file takes a block of the disk, which the cache's limit must count


@dataclass(frozen=True)
class OrderPages:
    """The pages that an order offers: those that the miner holds, and those that it lacked at first."""

    order: Order
    held: dict[BlobRef, memoryview] = field(default_factory=dict)
    incoming: dict[BlobRef, Incoming] = field(default_factory=dict)


class PageCache:
    """The pages that the miner has received. Call its methods only on the event loop's thread."""

    def __init__(self, config: DataSource, most_bytes: int, say: Callable[[str], None]) -> None:
        """`most_bytes`: limit for the pages of an order together; with 0, the miner takes no pages."""
        self.most_bytes = most_bytes
        self._config = config
        self._say = say
        self._said: set[str] = set()
        self._latest: OrderPages | None = None

    async def expect(self, order: Order) -> OrderPages | None:
        """Find the pages of an order that are here, and prepare for the others; None if the miner cannot get them."""
        before, self._latest = self._latest, None
        if before is None or before.order.sender != order.sender:
            before = OrderPages(order)
        refs = set(order.every_page)
        if not refs or not self._fit(refs):
            return None
        held = {ref: data for ref, data in before.held.items() if ref in refs}
        if not order.assignment.sequences:
            held |= await off_loop(self._load, order.sender, refs - held.keys() - before.incoming.keys())
        incoming = {ref: before.incoming.get(ref) or _incoming(ref) for ref in order.every_page if ref not in held}
        self._latest = OrderPages(order, held, incoming)
        return self._latest

    async def receive(self, pages: OrderPages) -> dict[int | Range, memoryview]:
        """Wait for the missing pages, and store each; returns the bytes of each piece of all `Order.parts`."""
        order = pages.order
        kept = "" if order.assignment.sequences else f"; it is kept in {self._config.cache}"
        self._say_once(f"getting training data from validator {order.sender[:12]}{kept}")
        for ref, incoming in pages.incoming.items():
            await incoming.verified.wait()
            data = (await incoming.finish()).data
            if kept:
                await off_loop(self._store, order.sender, ref, data)
            pages.held[ref] = data
        parts = reversed(order.parts)  # for a page that is named twice, the order's own blob counts
        numbered = (each for part in parts for each in zip(part.assignment.pieces, part.pages, strict=False))
        return {number: pages.held[ref] for number, ref in numbered}

    def _fit(self, refs: set[BlobRef]) -> bool:
        size = sum(ref.length for ref in refs)
        if 0 < self.most_bytes < size:
            self._say_once(f"not taking the validator's shards: they exceed --limits.page_bytes {self.most_bytes}")
        return size <= self.most_bytes

    @cached_property
    def _disk(self) -> Store:
        return Store.open(self._config.cache, self._config.cache_gb)

    def _load(self, validator: str, refs: set[BlobRef]) -> dict[BlobRef, memoryview]:
        """Return those of the pages that are on disk and intact; empty pages are always at hand. Blocking."""
        found = {ref: memoryview(self._read(f"{validator}-{ref.digest}"))[: ref.length] for ref in refs}
        return {ref: data for ref, data in found.items() if not ref.length or _is(ref, data)}

    def _read(self, name: str) -> bytes:
        try:
            return self._disk.get(_KIND, name) or b""
        except CorpusError:  # the page is sent again, and `_store` reports the fault
            return b""

    def _store(self, validator: str, ref: BlobRef, data: memoryview) -> None:
        try:
            self._disk.put(_KIND, f"{validator}-{ref.digest}", bytes(data).ljust(_LEAST_BYTES, b"\0"))
        except CorpusError:
            self._say_once(
                f"cannot keep received shards in {self._config.cache}: name another folder with --data.cache"
            )

    def _say_once(self, line: str) -> None:
        if line not in self._said:
            self._said.add(line)
            self._say(line)


def _is(ref: BlobRef, data: memoryview) -> bool:
    return data.nbytes == ref.length and blob_digest(b"", data) == ref.digest


def _incoming(ref: BlobRef) -> Incoming:
    return Incoming(ref, header_limit=0, open_data=lambda _header: memoryview(np.empty(ref.length, np.uint8).data))
