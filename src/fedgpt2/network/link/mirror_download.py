"""The miner's side of a mirror: download weights and updates from a web address, and check their digests.

The validator names the URL of each blob once it is there (`fetch`), and itself sends what does not arrive.
It could name any address, so a miner connects only to public ones, to the validator's own, and to those that its owner
has allowed.
"""

import asyncio
import errno
import re
import socket
import ssl
import time
from collections.abc import Callable
from functools import cached_property
from ipaddress import IPv4Address, IPv6Address, ip_address

import truststore
from aiohttp import AddrInfoType, ClientError, ClientSession
from yarl import URL

from fedgpt2.config import MinerLimits
from fedgpt2.errors import NetworkError, PeerError, ProtocolError, Reason, printable
from fedgpt2.network.link.axon_client import open_session
from fedgpt2.network.link.blobs import Incoming, progress_timeout, pump
from fedgpt2.protocol.messages import DownloadStatus
from fedgpt2.protocol.public_detail import PublicDetail, public_detail

_REPORT_SECONDS = 1.0  # the validator learns the progress of a download so often
_PARTIAL = 206
_BY_STATUS = {403: PublicDetail.MIRROR_DENIES, 404: PublicDetail.MIRROR_LACKS}
_QUERY = re.compile(r"\?\S*")  # of a URL; its signature must stay out of logs


class Downloader:
    """Gets one blob at a time from a mirror, over a connection that stays open between the rounds."""

    def __init__(self, limits: MinerLimits, say: Callable[[str], None], *, allowed: bool = True) -> None:
        """`allowed`: whether to use mirrors at all."""
        self.allowed = allowed
        self._limits = limits
        self._say = say
        self._session: ClientSession | None = None
        self._running: tuple[Incoming, asyncio.Task[str | None]] | None = None
        self._named_by = ""  # the address of the validator whose download this is
        self._is_vouched_for = False  # whether the miner's owner has allowed its host
        self._stalled = 0.0  # seconds that cancelled downloads have waited since the last byte

    async def fetch(self, blob: Incoming, url: str, validator: str) -> DownloadStatus:
        """Download the rest of `blob` in the background, unless that is under way; report within a second.

        `validator`: the IP address from which the `url` has come; empty if it has none, as behind a relay.
        """
        if not self.allowed:
            return DownloadStatus(state="failed", have=blob.have, detail="this miner uses no mirrors")
        if self._running is None or self._running[0] is not blob:
            self.cancel()
            self._named_by = validator
            self._running = (blob, asyncio.create_task(self._attempt(url, blob)))
        _, task = self._running
        await asyncio.wait({task}, timeout=_REPORT_SECONDS)
        if not task.done() or task.cancelled():
            return DownloadStatus(state="pending", have=blob.have)
        if why := task.result():
            return DownloadStatus(state="failed", have=blob.have, detail=why)
        return DownloadStatus(state="done", have=blob.have)

    def cancel(self) -> None:
        """End the download that `fetch` has begun. Its blob keeps the bytes that have arrived."""
        if self._running is not None:
            self._running[1].cancel()
            self._running = None

    async def close(self) -> None:
        """End the download, and close the connections."""
        self.cancel()
        if self._session is not None:
            await self._session.close()

    async def _attempt(self, url: str, blob: Incoming) -> str | None:
        """Download a blob; if that fails, return what the validator is told."""
        try:
            await self._download(url, blob)
        except PeerError as error:
            self._report(error)
            return f"{error.reason}: {public_detail(error)}"
        return None

    def _report(self, error: Exception) -> None:
        why = printable(_QUERY.sub("", str(error)))[:200] or "took too long"
        self._say(f"mirror of the weights: {why}; getting them from the validator for ten minutes")

    async def _download(self, url: str, blob: Incoming) -> None:
        if blob.verified.is_set():
            return
        # The path must end in the digest, so that a validator cannot make the miner request just any page.
        if not re.fullmatch(rf"https?://[^?#]+/{blob.ref.digest}(\?[!-~]*)?", url):
            raise ProtocolError(f"{url[:100]} is not the address of a blob")
        before = -1
        while blob.have < blob.ref.length:
            try:
                await self._request(url, blob)
            except NetworkError as error:
                if blob.have <= before or error.reason is Reason.TIMED_OUT:
                    raise
            before = blob.have
        await blob.finish()

    @cached_property
    def _tls(self) -> ssl.SSLContext:
        """Trusts the system's certificates; the Python of python.org has none of its own on a Mac."""
        return truststore.SSLContext(ssl.PROTOCOL_TLS_CLIENT)

    def _socket_to(self, found: AddrInfoType) -> socket.socket:
        """Return a socket for a resolved address, which a name thus cannot disguise. Raises PermissionError."""
        family, kind, protocol, _, (host, *_) = found
        address = _ip(str(host))
        is_validators = bool(self._named_by) and address == _ip(self._named_by)
        if not (address.is_global or is_validators or self._is_vouched_for):
            raise PermissionError(errno.EACCES, "a private address, which needs --limits.mirror_hosts")
        return socket.socket(family, kind, protocol)

    async def _request(self, url: str, blob: Incoming) -> None:
        self._session = self._session or open_session(self._limits, sockets=self._socket_to)
        headers = {"Range": f"bytes={blob.have}-"} if blob.have else {}
        # Rounds may be shorter than the time limit. So it spans them, or a silent mirror would never count as failed.
        seconds = self._limits.progress_seconds
        left = max(0.0, seconds - self._stalled)
        silent_since = time.monotonic() - self._stalled
        had = blob.have
        self._stalled = 0.0
        try:
            target = URL(url, encoded="?" in url)  # a signature covers the exact spelling
            self._is_vouched_for = target.host in self._limits.mirror_hosts
            async with (
                progress_timeout(seconds, left) as progress,
                self._session.get(
                    target, headers=headers, allow_redirects=False, ssl=target.scheme != "https" or self._tls
                ) as response,
            ):
                if response.status not in (200, _PARTIAL):
                    detail = f"status {response.status} from {url}"
                    raise NetworkError(Reason.UNREACHABLE, detail, public=_BY_STATUS.get(response.status))
                if response.status != _PARTIAL:
                    blob.restart()  # the server sends the whole blob
                await pump(response.content, blob, progress)
        except asyncio.CancelledError:
            self._stalled = time.monotonic() - (blob.moved if blob.have > had else silent_since)
            raise
        except (ClientError, OSError, ValueError) as error:  # ValueError: an address that is none
            raise NetworkError(Reason.UNREACHABLE, str(error) or type(error).__name__) from error


def _ip(text: str) -> IPv4Address | IPv6Address:
    address = ip_address(text)
    return getattr(address, "ipv4_mapped", None) or address
