"""A mirror: copies of the encoded weights at a web address, so that the validator does not send them to every miner.

The validator copies each blob to object storage, or to a folder that a web server publishes, and its orders name the
address. A miner downloads ADDRESS/DIGEST and checks the digest, so nobody has to trust the mirror. If a download fails,
the validator sends the blob itself.
"""

import asyncio
import math
import os
import re
import time
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, cast

from fedgpt2.config import MirrorStore
from fedgpt2.errors import UsageError
from fedgpt2.link.blobs import Blob

if TYPE_CHECKING:
    from obstore.store import ClientConfig, ObjectStore

__all__ = ["DIRECT_SECONDS", "Mirror", "open_store"]

_PAUSE_SECONDS = 600.0  # after a failure, mirrors are not used for so long
_RETRIES = 3  # of a request to the store
DIRECT_SECONDS = 600.0  # after a failed download, that miner gets its blobs from the validator for so long
_PREFIXES = {"s3": "AWS", "s3a": "AWS", "https": "AWS", "gs": "GOOGLE"}  # of a store's variables; else AZURE
_CLIENT_OPTIONS = re.compile(
    r"ALLOW_(HTTP|INVALID_CERTIFICATES)|(CONNECT_|READ_|POOL_IDLE_)?TIMEOUT|PROXY_(URL|CA_CERTIFICATE|EXCLUDES)"
    r"|HTTP[12]_ONLY|HTTP2_KEEP_ALIVE_(INTERVAL|TIMEOUT|WHILE_IDLE)|POOL_MAX_IDLE_PER_HOST|RANDOMIZE_ADDRESSES"
    r"|DEFAULT_CONTENT_TYPE|USER_AGENT"
)


class Mirror:
    """The validator's side: keeps exactly the blobs of the current weights in a store."""

    def __init__(
        self, store: "ObjectStore", address: str, run_id: str, seconds: float, say: Callable[[str], None]
    ) -> None:
        """`address`: that of the store for miners; `seconds`: time limit for copying the blobs of a round."""
        self._store = store
        self._address = f"{address.rstrip('/')}/{run_id}"
        self._folder = run_id
        self._seconds = seconds
        self._say = say
        self._held: set[str] | None = None  # digests in the store; None: unknown
        self._direct: set[str] = set()  # digests that the validator sends itself
        self._next = 0.0  # time of the next attempt (monotonic clock)
        self._pause = _PAUSE_SECONDS  # after the next failure

    async def publish(self, blobs: Sequence[Blob]) -> str:
        """Copy the blobs that the store lacks; returns the address for the orders, or "" if that failed.

        After a failure, the answer for the same blobs stays the same, because miners refuse a changed order.
        """
        digests = {blob.ref.digest for blob in blobs}
        if time.monotonic() < self._next or digests == self._direct:
            self._direct = digests
            return ""
        from obstore.exceptions import BaseError

        try:
            async with asyncio.timeout(self._seconds):
                await self._copy(blobs)
        except (BaseError, OSError) as error:  # TimeoutError is an OSError
            self._held, self._direct, self._next = None, digests, time.monotonic() + self._pause
            why = str(error).partition("\n")[0] or f"took longer than {self._seconds:g} s"
            self._say(f"--mirror.store: {why}; sending the weights directly for {self._pause / 60:g} minutes")
            self._pause *= 2  # because the rounds wait for each attempt
            return ""
        self._pause = _PAUSE_SECONDS
        return self._address

    async def _copy(self, blobs: Sequence[Blob]) -> None:
        """Copy the missing blobs, then delete those that no order names any more."""
        import obstore

        if self._held is None:
            listed = [each async for page in obstore.list(self._store, self._folder) for each in page]
            self._held = {str(each["path"]).rpartition("/")[2] for each in listed}
        for blob in blobs:
            if blob.ref.digest not in self._held:
                await obstore.put_async(self._store, f"{self._folder}/{blob.ref.digest}", blob.slices())
                self._held.add(blob.ref.digest)
        old = self._held - {blob.ref.digest for blob in blobs}
        await obstore.delete_async(self._store, [f"{self._folder}/{digest}" for digest in old])
        self._held -= old


def open_store(config: MirrorStore, seconds: float) -> "ObjectStore":
    """Open the store that `--mirror.store` names. Raises UsageError if the settings are unusable.

    `seconds`: time limit of a request. It must be that of the whole copy, because twelve parts of 5 MB share the link:
    with obstore's default of 30 s, every upload would fail below 17 Mbit/s.
    """
    if not config.url.startswith(("http://", "https://")):
        raise UsageError("--mirror.store needs --mirror.url, the http:// or https:// address of the same files")
    try:
        from obstore.exceptions import BaseError
        from obstore.store import LocalStore, from_url
    except ImportError:
        raise UsageError("--mirror.store needs a library; install it with: pip install obstore") from None
    try:
        if config.store.startswith("file:"):
            return LocalStore.from_url(config.store, mkdir=True)
        options = cast("ClientConfig", {"timeout": f"{math.ceil(seconds * 1000)}ms", **_client_options(config.store)})
        return from_url(config.store, client_options=options, retry_config={"max_retries": _RETRIES})
    except (BaseError, OSError, ValueError) as error:
        raise UsageError(f"--mirror.store {config.store}: {str(error).partition(chr(10))[0]}") from error


def _client_options(store: str) -> dict[str, str]:
    """Return the environment's options for HTTP, such as AWS_ALLOW_HTTP; obstore drops them if it is given any."""
    prefix = _PREFIXES.get(store.partition(":")[0], "AZURE")
    named = {name.partition("_")[2]: value for name, value in os.environ.items() if name.startswith(f"{prefix}_")}
    return {name.lower(): value for name, value in named.items() if _CLIENT_OPTIONS.fullmatch(name)}
