"""A link over HTTP: the validator sends the order and the weights, and fetches the answer and the gradient.

After a failure that the miner has not signed, the same order is sent again, with growing pauses (back-off), and
transfers continue where they stopped. This includes refusals, because a single bit changed on the way can cause one.
After progress in either direction, the pauses are short again. The retries end after four in a row without progress,
after the same refusal twice in a row, or when the caller cancels. Meanwhile `Traffic.gone` tells the caller whether
the miner is still there.

Before all that, a single request that seems to have been damaged is repeated at once. On a bad link, it gets through
far more often than all requests of an order in a row.

An order that the miner refuses as `busy` waits for its turn: it is repeated until the caller cancels.

In a duplex round (`Algorithm.patience`), the answer is fetched while the update is sent, and either may end first.
"""

import asyncio
import math
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, nullcontext
from functools import partial
from itertools import chain, repeat
from typing import TypeVar

from fedgpt2.config import Limits
from fedgpt2.errors import MinerFault, PeerError, ProtocolError, Reason, Refused
from fedgpt2.event_loop import off_loop
from fedgpt2.network.link.axon_client import AxonClient
from fedgpt2.network.link.blobs import Blob, Incoming
from fedgpt2.network.link.connected_miner import ConnectedMiner
from fedgpt2.network.link.contribution_checks import Receiver
from fedgpt2.network.link.interface import IssuedOrder, Lease, ReceivedContribution, Traffic
from fedgpt2.network.link.liveness import Liveness
from fedgpt2.network.link.mirror import Mirror
from fedgpt2.network.link.shared_memory.client import SharedClient
from fedgpt2.protocol.messages import MANIFEST_CODEC, Accepted, BlobRef, Envelope, Lack, Order
from fedgpt2.protocol.sites import SILENT_SECONDS, may_be_silent
from fedgpt2.training.algorithms import algorithm_of_order
from fedgpt2.types import Digest, WorkId

_BACK_OFF = (0.2, 0.4, 0.8, 1.6)  # seconds before each retry without progress; after the last one the offer fails
_POLL_INTERVAL = 1.0  # minimum seconds from one poll to the next, even if the miner responds "pending" at once
_BUSY_PAUSES = (0.0, 0.2, 0.5)  # least seconds between the repetitions of an order that waits; the last one repeats
_MAX_SENT = 3.0  # give up if the miner still lacks a blob after 3 times the size of all blobs was sent
_PAGE_CONNECTIONS = 3  # pages are sent over so many at once; a miner behind NAT has four, and receipts need one
# nothing, another hotkey, or a restarted miner that must load its base again responds at this address
_LOST = (Reason.UNREACHABLE, Reason.WRONG_RECEIVER, Reason.NO_BASE)
_DAMAGED = (Reason.BAD_MESSAGE, Reason.BAD_SIGNATURE, Reason.WRONG_RECEIVER, Reason.DIGEST_MISMATCH)

_Result = TypeVar("_Result")


class DialLink:
    """Connects the validator to one miner over HTTP; implements `link.interface.Link` with an `AxonClient`."""

    def __init__(
        self,
        client: AxonClient,
        miner: ConnectedMiner,
        limits: Limits,
        lost: Callable[[str], None] = lambda _why: None,
        shared: SharedClient | None = None,
        hung_up: Callable[[], bool] = lambda: False,
    ) -> None:
        """`lost` is called with the reason when the miner no longer responds at its address.

        `shared`: for a miner on this machine; complete weights and answers then bypass HTTP where they can.
        `hung_up`: see `Liveness`.
        """
        self.miner = miner
        self._client = client
        self._limits = limits
        self._lost = lost
        self._shared = shared
        self._liveness = Liveness(hung_up)
        self._held: str | None = None  # digest of the last weights that the miner got over this link

    @property
    def is_leaving(self) -> bool:
        """Whether the miner's last response has said that it goes once it has handed in its unsent steps."""
        return self._client.is_leaving

    async def offer(
        self, issued: IssuedOrder, blobs: Mapping[Digest, Blob], traffic: Traffic, lease: Lease
    ) -> ReceivedContribution:
        """See `Link`."""
        down, up = self._client.bytes_sent, self._client.bytes_received
        receiver = Receiver(issued, self._limits.header_bytes, traffic, lease)
        liveness = self._liveness
        liveness.begin()
        traffic.gone = partial(self._gone, receiver)
        try:
            if issued.mirror and issued.order.mirror:
                await self._fill_folder(issued.mirror, issued.order, blobs)
            received = await _Exchange(self._client, receiver, blobs, self._shared, liveness).run()
        except asyncio.CancelledError:
            if liveness.gone and not traffic.away:  # the next round should not count on this miner
                traffic.away = liveness.gone
                self._lost(str(liveness.gone))
            raise
        except PeerError as error:
            if error.reason in _LOST and not isinstance(error, MinerFault):
                self._lost(str(error))
            raise
        finally:
            traffic.bytes_down += self._client.bytes_sent - down
            traffic.bytes_up += self._client.bytes_received - up
            if traffic.sent:
                self._held = issued.order.parent
            traffic.gone = Traffic.gone  # which does not keep the receiver's buffer
        liveness.answer_seconds = traffic.elapsed()
        return received

    async def _fill_folder(self, mirror: Mirror, order: Order, blobs: Mapping[Digest, Blob]) -> None:
        """Upload what a miner without `ext.downloads` needs. It looks into the order's folder only once, at once."""
        needed = order.needed_state(self._held)
        mirror.upload(blobs[Digest(ref.digest)] for ref in needed)
        with self._liveness.paused():
            for ref in needed:
                await mirror.url(ref.digest)

    def _gone(self, receiver: Receiver, usual: float, rounds: int) -> PeerError | None:
        moved = self._client.bytes_sent + self._client.bytes_received + receiver.have
        # a miner may take its time to say that it is still busy with another run
        return self._liveness.check(moved, math.inf if receiver.traffic.queued else usual, rounds)

    async def cancel(self, work_id: WorkId) -> None:
        """See `Link`."""
        await self._client.cancel(work_id)

    async def deliver(self, receipt: Envelope) -> None:
        """See `Link`. After a failure the receipt is sent once more, at once."""
        try:
            await self._client.deliver_receipt(receipt)
        except PeerError:
            await self._client.deliver_receipt(receipt)

    async def read_state(self, digest: str, start: int, length: int) -> bytes:
        """See `Link`."""
        return await self._client.read_state(digest, start, length)


class _Exchange:
    """Sends one order and its blobs, and receives the contribution; tries again after a failure."""

    def __init__(
        self,
        client: AxonClient,
        receiver: Receiver,
        blobs: Mapping[Digest, Blob],
        shared: SharedClient | None,
        liveness: Liveness,
    ) -> None:
        self._liveness = liveness
        self._shared = shared
        self._client = client
        self._receiver = receiver
        self._blobs = blobs
        self._lacking = math.inf  # bytes of blobs that the miner lacks, according to its last response
        self._advances = 0  # number of polls answered, plus responses to the order that list fewer missing bytes
        self._late: PeerError | None = None  # the miner has ended the work on this order before
        self._sender = _BlobSender(client, receiver, blobs, shared, liveness)

    async def run(self) -> ReceivedContribution:
        """Return the contribution. Raises a MinerFault at once, any other PeerError when the retries end."""
        pauses, refused = iter(_BACK_OFF), None
        while True:
            reached = self._progress()
            try:
                return await self._attempt()
            except MinerFault:
                raise
            except PeerError as error:
                self._liveness.refused = error if error.reason is Reason.UNREACHABLE else None
                if self._progress() != reached:
                    pauses = iter(_BACK_OFF)
                self._late = error if error.reason is Reason.LATE else self._late
                again = isinstance(error, Refused) and error.reason is refused
                refused = error.reason if isinstance(error, Refused) else None
                pause = next(pauses, None)
                if again or pause is None:
                    raise
                await asyncio.sleep(pause)

    def _progress(self) -> tuple[int, int]:
        """Return a pair that changes when a poll returns "pending", or when either side has received more bytes."""
        return self._advances, self._receiver.have

    async def _attempt(self) -> ReceivedContribution:
        answer = None
        while answer is None:
            lacks = await self._send_order()
            if self._is_duplex(lacks):
                return await self._fetch_while_sending(lacks)
            await self._sender.put_each(lack for lack in lacks if not lack.downloading)
            self._receiver.traffic.transfer = Traffic.transfer
            if not any(lack.downloading for lack in lacks):
                break
            answer = await self._poll()  # returns when the miner has the rest from the mirror, or failed to get it
        if answer is None or answer.kind != "failure":
            self._receiver.traffic.note_sent()
        return await self._fetch(answer)

    def _is_duplex(self, lacks: Sequence[Lack]) -> bool:
        """Whether the miner may answer before it has these blobs."""
        order = self._receiver.issued.order
        updates = {ref.digest for ref in order.state if ref.base is not None}
        only_updates = all(lack.digest in updates and not lack.downloading for lack in lacks)
        return only_updates and algorithm_of_order(order).patience(order) is not None

    async def _fetch_while_sending(self, updates: Sequence[Lack]) -> ReceivedContribution:
        traffic = self._receiver.traffic
        sending = traffic.transfer

        async def fetch() -> ReceivedContribution:
            received = await self._fetch(None)
            traffic.transfer = sending
            return received

        async with _together() as group:
            fetching = group.create_task(fetch())
            await self._sender.put_each(iter(updates))
            traffic.note_sent()
            if traffic.transfer is sending:  # else it shows the answer's progress
                traffic.transfer = Traffic.transfer
        return fetching.result()

    async def _fetch(self, answer: Envelope | None) -> ReceivedContribution:
        """Wait for the signed `answer` unless it is given, and get its body."""
        await self._receiver.reserve()  # while the miner computes
        incoming = self._receiver.answer(answer) if answer else await self._answer()
        return self._receiver.contribution(await _twice(partial(self._get, incoming)))

    async def _get(self, incoming: Incoming) -> Blob:
        if self._shared and (blob := await self._shared.get(self._receiver.issued.work_id, incoming)):
            self._client.bytes_received += blob.ref.length
            return blob
        return await self._client.get_blob(incoming)

    async def _send_order(self) -> list[Lack]:
        """Send the order, then the pages that the miner lacks according to its response; return what else it lacks.

        Progress is measured by these responses, because bytes that were sent may still be in buffers on the way.
        """
        issued = self._receiver.issued
        lacks = await self._post()
        if self._shared:
            await self._shared.open()  # in every round, because the miner may have been restarted
        documents = [lack for lack in lacks if self._is_document(lack)]
        if issued.pages and documents:
            await self._sender.put_each(iter(documents))  # with these, the miner may find that it has the text itself
            lacks = await self._post()
        whole = sum(self._sender.lengths[lack.digest] for lack in lacks)
        start = whole - int(self._lacking) - self._sender.moved()
        self._receiver.traffic.transfer = lambda: (start + self._sender.moved(), whole)
        wanted = [lack for lack in lacks if not lack.downloading]
        self._sender.fill_mirror(wanted)
        await self._sender.put_pages([lack for lack in wanted if lack.digest in issued.pages])
        return [lack for lack in lacks if lack.downloading or lack.digest not in issued.pages]

    def _is_document(self, lack: Lack) -> bool:
        """Whether the blob is the manifest or the tokeniser."""
        blob = self._blobs.get(Digest(lack.digest))
        return blob is not None and blob.ref.codec == MANIFEST_CODEC

    async def _post(self) -> tuple[Lack, ...]:
        """Send the order; returns the blobs that the miner lacks."""
        lacks = (await self._accepted()).lacks
        named = {lack.digest for lack in lacks}
        if len(named) < len(lacks) or not named <= self._sender.lengths.keys():
            raise ProtocolError("asks for a blob twice, or for one that the order does not name")
        lacking = sum(max(0, self._sender.lengths[lack.digest] - lack.have) for lack in lacks)
        self._advances += lacking < self._lacking
        self._lacking = lacking
        return lacks

    async def _accepted(self) -> Accepted:
        """Send the order until its turn has come. One that was too large for a turn does not wait for another."""
        traffic, pauses = self._receiver.traffic, chain(_BUSY_PAUSES, repeat(_BUSY_PAUSES[-1]))
        while True:
            began = time.monotonic()
            try:
                accepted = await self._client.post_order(self._receiver.issued.envelope)
            except PeerError as error:
                traffic.queued = error.reason is Reason.BUSY and self._late is None
                if error.reason is not Reason.BUSY:
                    raise
                if self._late is not None:
                    raise self._late from None
                self._liveness.refused = None
                traffic.waited, traffic.sent = traffic.elapsed(), 0.0
                await asyncio.sleep(began + next(pauses) - time.monotonic())
            else:
                self._liveness.refused = None
                traffic.round_trip = traffic.round_trip or (0.0 if traffic.queued else time.monotonic() - began)
                traffic.waited, traffic.queued = traffic.elapsed() if traffic.queued else traffic.waited, False
                return accepted

    async def _answer(self) -> Incoming:
        """Ask the miner repeatedly until it has an answer, and check that; returns what receives its body."""

        async def ask() -> Incoming | None:
            answer = await self._poll()
            return self._receiver.answer(answer) if answer else None

        while True:
            if (incoming := await _twice(ask)) is not None:
                return incoming

    async def _poll(self) -> Envelope | None:
        """Return the miner's signed answer, or None if it has none yet."""
        began = time.monotonic()
        issued = self._receiver.issued
        silence = SILENT_SECONDS * may_be_silent(issued.order)
        with self._liveness.paused() if silence else nullcontext():
            status = await self._client.wait(issued.work_id, self._liveness.heartbeat, silence)
        if status.answer is None:
            self._advances += 1
            await asyncio.sleep(max(0.0, began + _POLL_INTERVAL - time.monotonic()))
        return status.answer


class _BlobSender:
    """Gets the blobs of one order to the miner: through shared memory, or else the mirror, and the rest over HTTP.

    It knows nothing of retries and turns. Its methods raise PeerError.
    """

    def __init__(
        self,
        client: AxonClient,
        receiver: Receiver,
        blobs: Mapping[Digest, Blob],
        shared: SharedClient | None,
        liveness: Liveness,
    ) -> None:
        self._liveness = liveness
        self._shared = shared
        self._client = client
        self._receiver = receiver
        self._blobs = blobs
        refs = (*(blob.ref for blob in blobs.values()), *receiver.issued.order.every_page)
        self.lengths = {ref.digest: ref.length for ref in refs}  # of all blobs for which the miner may ask
        self._max_sent = client.bytes_sent + _MAX_SENT * sum(self.lengths.values())

    def fill_mirror(self, lacks: Sequence[Lack]) -> None:
        """Begin to upload the weights among `lacks`, if the miner will get them from the mirror."""
        if mirror := self._mirror():
            digests = {lack.digest for lack in lacks}
            state = self._receiver.issued.order.state
            mirror.upload(self._blobs[Digest(ref.digest)] for ref in state if ref.digest in digests)

    async def put_pages(self, lacks: Sequence[Lack]) -> None:
        """Send pages over several connections, because each takes a round trip."""
        waiting = iter(lacks)
        async with _together() as group:
            for _ in lacks[:_PAGE_CONNECTIONS]:
                group.create_task(self.put_each(waiting))

    async def put_each(self, lacks: Iterator[Lack]) -> None:
        for lack in lacks:
            await self._put(lack)

    async def _put(self, lack: Lack) -> None:
        if self._client.bytes_sent >= self._max_sent:
            raise Refused(Reason.TIMED_OUT, f"was sent {_MAX_SENT:g} times state and manifest and still lacks some")
        read_page = self._receiver.issued.pages.get(Digest(lack.digest))
        blob = self._blobs[Digest(lack.digest)] if read_page is None else await off_loop(read_page)
        is_state = blob.ref in self._receiver.issued.order.state
        if self._shared and is_state and blob.ref.base is None and not lack.have and await self._shared.put(blob):
            self._client.bytes_sent += blob.ref.length
            return
        have = lack.have
        if is_state and (mirror := self._mirror()):
            have = await self._download(mirror, blob.ref, have)
        await _twice(partial(self._client.put_blob, blob, have))  # sends nothing if the miner has it all

    def moved(self) -> int:
        """Return a counter of the bytes that have gone to the miner, from the validator or from the mirror."""
        return self._client.bytes_sent + (self._receiver.traffic.bytes_mirrored or 0)

    def _mirror(self) -> Mirror | None:
        """Return the mirror, if the miner should get URLs now. One that shares memory is on this machine."""
        issued = self._receiver.issued
        if issued.mirror is None or not issued.miner.downloads or (self._shared and self._shared.is_open):
            return None
        return issued.mirror if issued.mirror.serves(issued.miner.axon) else None

    async def _download(self, mirror: Mirror, ref: BlobRef, have: int) -> int:
        """Let the miner get a blob from the mirror, from byte `have` on; return how many bytes it has then."""
        traffic = self._receiver.traffic
        before = traffic.bytes_mirrored = traffic.bytes_mirrored or 0
        with self._liveness.paused():
            url = await mirror.url(ref.digest)
        if url is None:
            return have
        while True:
            began = time.monotonic()
            status = await self._client.download(ref.digest, url)
            traffic.bytes_mirrored = before + max(0, min(status.have, ref.length) - have)
            if status.state == "failed":
                mirror.bypass(self._receiver.issued.miner.axon, status.detail)
            if status.state != "pending":
                return status.have
            await asyncio.sleep(began + _POLL_INTERVAL - time.monotonic())


async def _twice(request: Callable[[], Awaitable[_Result]]) -> _Result:
    """Make a request, and once more if it was damaged on the way."""
    try:
        return await request()
    except PeerError as error:
        if isinstance(error, MinerFault) or error.reason not in _DAMAGED:
            raise
    return await request()


@asynccontextmanager
async def _together() -> AsyncIterator[asyncio.TaskGroup]:
    """Yield a group for transfers at the same time. The first failure cancels the others, and is raised."""
    try:
        async with asyncio.TaskGroup() as group:
            yield group
    except ExceptionGroup as failures:
        raise failures.exceptions[0] from None
