"""The requests of a follower to its leader and to other followers, which `server` lists, and to miners."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import TypeVar
from urllib.parse import quote

import aiohttp

from fedgpt2.config import PeerLimits
from fedgpt2.errors import BaseModelError, NetworkError, PeerError, ProtocolError, Reason, Refused, printable
from fedgpt2.event_loop import off_loop
from fedgpt2.network.link.axon_address import Address
from fedgpt2.network.link.axon_client import AxonClient
from fedgpt2.network.link.blobs import Blob, Incoming
from fedgpt2.network.link.tls import NoTlsError, Vouched
from fedgpt2.protocol.base_model import BaseOffer
from fedgpt2.protocol.following import (
    FOLLOWER_PROTOCOL,
    TLS_FAILED,
    PastRounds,
    RunStatement,
    Served,
    Testimony,
)
from fedgpt2.protocol.identity.signing import Signer, open_envelope
from fedgpt2.protocol.messages import MANIFEST_CODEC, BlobRef, Envelope, decode
from fedgpt2.validator.followers.blob_folder import BlobFolder
from fedgpt2.validator.step.device_memory import Lease
from fedgpt2.version import __version__

T = TypeVar("T")

DOCUMENT_BYTES = 1 << 26  # most bytes of a manifest, or of a round's record
_POLL_SECONDS = 10
_SAME_VERSION = f"install the same version of fedgpt2 on both validators (this one has {__version__})"
_PAUSES = (0.1, 0.2, 0.5)  # seconds before each retry; the last one is repeated
_QUIET_RETRIES = 4  # before the operator is told
_BEAT_SECONDS = 5.0  # between two signs of life


class OutOfStepError(Exception):
    """The leader's next round is gone, or does not follow from the follower's last one; it must join again."""


class ValidatorClient(AxonClient):
    """Sends signed requests to a validator's `--followers.port`, or to a miner. Every method raises PeerError.

    A validator has no info, so TLS is tried. If that fails, the signed requests say so, and a validator that has TLS
    refuses them; so nobody on the way can strip it (as in RFC 7507).
    """

    def __init__(self, session: aiohttp.ClientSession, signer: Signer, address: Address, limits: PeerLimits) -> None:
        super().__init__(session, signer, address, limits)
        if address.hotkey and limits.encrypts(loopback=address.loopback):
            self._tls = Vouched.by(address.hotkey)

    async def get(self, target: str, seconds: int = 0) -> bytes:
        """Return the response to a GET; `seconds`: how long the other side may wait before it responds."""
        return await self._with_tls_if_possible(partial(self._request, "GET", target, seconds=seconds))

    async def get_blob(self, incoming: Incoming) -> Blob:
        """See `AxonClient`."""
        return await self._with_tls_if_possible(partial(super().get_blob, incoming))

    async def _with_tls_if_possible(self, request: Callable[[], Awaitable[T]]) -> T:
        try:
            with suppress(NoTlsError):
                return await request()
            self._tls, self._query = None, TLS_FAILED
            return await request()
        except PeerError as error:
            may_be_another = isinstance(error, NetworkError) or error.reason is Reason.FORWARDED
            if self._query and may_be_another and self.address.hotkey:
                self._tls, self._query = Vouched.by(self.address.hotkey), ""
            raise

    async def statement(self, number: int) -> Envelope | None:
        """Return the statement that the validator has of round `number`, or of its last round if that is earlier."""
        return decode(await self.get(f"/v1/statements/{number}"), Served).statement

    async def testimony(self, leader: str, run_id: str, number: int) -> tuple[Envelope, Testimony]:
        """Return a miner's account of its order of round `number`."""
        envelope = decode(await self._request("GET", f"/v1/testimony/{leader}/{run_id}/{number}"), Envelope)
        return envelope, open_envelope(envelope, "testimony", Testimony, signer=self.receiver)


class Leader:
    """The leader as a follower reaches it. A request is repeated until it succeeds, however long the leader is away."""

    def __init__(self, client: ValidatorClient, follower: str, notice: Callable[[str], None]) -> None:
        """`follower`: the hotkey with which `client` signs."""
        self.hotkey = str(client.receiver)
        self._client = client
        self._follower = follower
        self._notice = notice
        self._told: Reason | None = None
        self._readable = False

    async def run(self) -> tuple[Envelope, RunStatement]:
        """Fetch the leader's settings. If the leader has another protocol, wait until it is replaced."""

        async def fetch() -> tuple[Envelope, RunStatement]:
            try:
                envelope = decode(await self._client.get(f"/v1/run/{FOLLOWER_PROTOCOL}"), Envelope)
            except ProtocolError as error:  # it does not know the route
                raise Refused(Reason.UNSUPPORTED_VERSION, error.detail) from error
            return envelope, open_envelope(envelope, "run", RunStatement, signer=self.hotkey)

        return await self._retried(fetch)

    async def base(self) -> BaseOffer:
        """Fetch the description of a LoRA run's base. Raises BaseModelError or ProtocolError."""
        return decode(await self._of_base("/v1/base"), BaseOffer)

    async def base_piece(self, offset: int) -> bytes:
        """Fetch a piece of a shared base. Raises BaseModelError."""
        return await self._of_base(f"/v1/base/{offset}")

    async def report_base(self, failure: str) -> None:
        """Tell the leader why this follower cannot use the base, if it can be reached."""
        with suppress(PeerError):
            await self._client.get(f"/v1/base?failed={quote(printable(failure), safe='')}")

    async def _of_base(self, target: str) -> bytes:
        try:
            return await self._retried(partial(self._client.get, target))
        except OutOfStepError as error:
            raise BaseModelError("the leader no longer sends it; let the host add --base.share") from error

    async def history(self, after: int, most: int) -> PastRounds:
        """Fetch up to `most` rounds after round `after`."""

        async def fetch() -> PastRounds:
            envelope = decode(await self._client.get(f"/v1/history?after={after}&most={most}"), Envelope)
            return open_envelope(envelope, "history", PastRounds, signer=self.hotkey)

        return await self._retried(fetch)

    async def checkpoint(self, least: int) -> Served:
        """Wait a few seconds for a checkpoint of round `least` or a later one."""
        return await self._served(f"/v1/checkpoint?from={least}&wait={_POLL_SECONDS}")

    async def round(self, number: int) -> Served:
        """Wait a few seconds for a round."""
        return await self._served(f"/v1/rounds/{number}?wait={_POLL_SECONDS}")

    async def acknowledge(self, last: tuple[int, str] | None, *, checkpoint: bool) -> None:
        """Name the follower's last round and its head, None while it joins; `checkpoint`: ask for one. No retries."""
        query = [*([f"round={last[0]}&head={last[1]}"] if last else []), *(["checkpoint=1"] if checkpoint else [])]
        await self._client.get(f"/v1/progress?{'&'.join(query)}".removesuffix("?"))

    async def blob(self, ref: BlobRef, most_bytes: int, lease: Lease) -> memoryview:
        """Fetch the bytes of a blob into a buffer. Raises OutOfStepError if it is too long, or the leader lacks it."""
        if not 0 < ref.length <= most_bytes:
            raise OutOfStepError(f"it names a blob of {ref.length:,} bytes")
        buffer = await off_loop(lease, "download", ref.length)
        whole = BlobRef(digest=ref.digest, length=ref.length, codec=MANIFEST_CODEC)  # the header is checked later
        incoming = Incoming(whole, header_limit=0, open_data=lambda _header: buffer)
        return (await self._retried(lambda: self._client.get_blob(incoming))).data

    async def download(self, refs: Iterable[BlobRef], most_bytes: int, lease: Lease, folder: BlobFolder) -> None:
        """Fetch the blobs that `folder` lacks. Raises as `blob` does."""
        for ref in refs:
            if not await off_loop(folder.has, ref.digest):
                await off_loop(folder.add, Blob(ref, b"", await self.blob(ref, most_bytes, lease)))

    async def _served(self, target: str) -> Served:
        async def fetch() -> Served:
            return decode(await self._client.get(target, _POLL_SECONDS), Served)

        return await self._retried(fetch)

    async def _retried(self, request: Callable[[], Awaitable[T]]) -> T:
        failures = 0
        while True:
            try:
                result = await request()
            except PeerError as error:
                if error.reason is Reason.UNKNOWN_BLOB:
                    raise OutOfStepError("it no longer has the data of the next round") from error
                if failures >= _QUIET_RETRIES:
                    self._tell(error)
                await asyncio.sleep(_PAUSES[min(failures, len(_PAUSES) - 1)])
                failures += 1
            else:
                if self._told is not None:
                    self._notice(f"leader {self._client.address}: answers again")
                if self._client.is_readable and not self._readable:
                    self._notice(f"leader {self._client.address}: the connection is not encrypted")
                self._told, self._readable = None, self._client.is_readable
                return result

    def _tell(self, error: PeerError) -> None:
        advice = {
            Reason.UNKNOWN_CALLER: f"refuses this validator; start it with --followers.hotkeys {self._follower}",
            Reason.WRONG_RECEIVER: "has another hotkey than --follow names; `fedgpt2 key` on its machine prints it",
            Reason.UNSUPPORTED_VERSION: f"has another protocol; {_SAME_VERSION}",
        }
        if error.reason is not self._told:
            self._notice(f"leader {self._client.address}: {advice.get(error.reason, error)}; trying again")
        self._told = error.reason


class Progress:
    """Tells the leader the follower's last round: at once, and every few seconds as a sign of life."""

    def __init__(self, leader: Leader) -> None:
        self.wants_checkpoint = False
        self._leader = leader
        self._last: tuple[int, str] | None = None
        self._changed = asyncio.Event()

    def reach(self, last: tuple[int, str] | None) -> None:
        """Set the last round and the head that its receipts quote; None while the follower joins."""
        self._last = last
        self._changed.set()

    async def tell(self) -> None:
        """Send it once."""
        with suppress(PeerError):  # the follower's other requests say if the leader is away
            await self._leader.acknowledge(self._last, checkpoint=self.wants_checkpoint)

    async def keep_telling(self) -> None:
        """Send it until cancelled."""
        while True:
            self._changed.clear()
            await self.tell()
            with suppress(TimeoutError):
                await asyncio.wait_for(self._changed.wait(), _BEAT_SECONDS)
