"""A mirror: copies of weights and updates in a store, so that each crosses the validator's uplink only once.

A blob is uploaded when the first remote miner lacks it. The upload runs in the background, and only the miners that
need this blob wait for it. Each then gets its URL, which is signed if the bucket is private. The URL is no part of the
order, so a repeated order keeps its work id, and followers never see a signature. Miners check the digest, so nobody
has to trust the mirror. Whatever fails, the validator sends the blob itself.

`link.mirror_download` is the miner's side.
"""

import asyncio
import math
import os
import re
import time
from collections.abc import Callable, Coroutine, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import timedelta
from typing import TYPE_CHECKING, cast

from fedgpt2.config import MirrorStore
from fedgpt2.errors import UsageError, printable
from fedgpt2.network.link.blobs import Blob
from fedgpt2.protocol.messages import BlobRef

if TYPE_CHECKING:
    from obstore import SignCapableStore
    from obstore.store import ClientConfig, ObjectStore


DIRECT_SECONDS = 600.0  # after a failed download, that miner gets its blobs from the validator for so long
_PAUSE_SECONDS = 60.0  # after a failure of the store, nobody uses it for so long; doubles until an upload succeeds
_URL_LIFETIME = timedelta(minutes=15)  # S3 lets the validator's clock be off by as much
_LEAST_SECONDS = 10.0  # of the time limit for an update's upload
_SLOWDOWN = 8.0  # an update may be so many times slower than the one before
_SINGLE_BYTES = 16 << 20  # most bytes of an upload in one request; one in parts takes two more round trips
_CONNECTIONS = 12  # of an upload in parts that a round waits for
_RETRIES = 3  # of a request to the store
_NEEDS_URL = "--mirror.store needs --mirror.url, the http:// or https:// address of the same files"
_PREFIXES = {"s3": "AWS", "s3a": "AWS", "https": "AWS", "gs": "GOOGLE"}  # of a store's variables; else AZURE
_CLIENT_OPTIONS = re.compile(
    r"ALLOW_(HTTP|INVALID_CERTIFICATES)|(CONNECT_|READ_|POOL_IDLE_)?TIMEOUT|PROXY_(URL|CA_CERTIFICATE|EXCLUDES)"
    r"|HTTP[12]_ONLY|HTTP2_KEEP_ALIVE_(INTERVAL|TIMEOUT|WHILE_IDLE)|POOL_MAX_IDLE_PER_HOST|RANDOMIZE_ADDRESSES"
    r"|DEFAULT_CONTENT_TYPE|USER_AGENT"
)


class Mirror:
    """Uploads the blobs that miners lack, and deletes those that no order names any more. Raises no store's error."""

    def __init__(
        self,
        store: "ObjectStore",
        address: str,
        run_id: str,
        seconds: float,
        say: Callable[[str], None],
        spawn: Callable[[Coroutine[None, None, None]], asyncio.Task[None]],
    ) -> None:
        """`address`: the store's public one, or "" to sign URLs; `seconds`: the deadline of a round.

        `spawn` starts a background task; its owner cancels the tasks at the end of the run.
        """
        self.public_folder = address and f"{address.rstrip('/')}/{run_id}"
        self._store = store
        self._folder = run_id
        self._seconds = seconds
        self._say = say
        self._spawn = spawn
        self._state: Sequence[BlobRef] = ()  # what the latest orders name, oldest first
        self._lasting = False
        self._held: set[str] = set()  # digests in the store
        self._listed = False  # whether these include what an earlier process has left there
        self._listing = asyncio.Lock()
        self._uploads: dict[str, asyncio.Task[None]] = {}  # by digest
        self._backlog = asyncio.Lock()  # held while a blob for newcomers is uploaded
        self._sweep: asyncio.Task[None] | None = None
        self._pace = math.inf  # seconds per byte of the last update's upload
        self._wasted = 0.0  # seconds of uploads that were cancelled at the end of their rounds, since the last success
        self._next = 0.0  # time from which the store is used (monotonic clock)
        self._pause = _PAUSE_SECONDS  # after the next failure
        self._bypassed: dict[str, float] = {}  # axon -> time from which its miner uses the mirror again

    @contextmanager
    def serving(self, state: Sequence[BlobRef], *, lasting: bool) -> Iterator[None]:
        """Serve the orders of a round, which name `state`; older blobs are deleted in the background.

        `lasting`: whether the bytes stay valid after the round. Only then do uploads outlast this context.
        """
        self._state = state
        self._lasting = lasting
        self._cancel(self._uploads.keys() - {ref.digest for ref in state})
        if self._is_usable() and (self._sweep is None or self._sweep.done()):
            self._sweep = self._spawn(self._delete_old())
        began = time.monotonic()
        try:
            yield
        finally:
            if not lasting and self._cancel(self._uploads):
                # Such an upload never reaches a time limit, so a silent store would keep miners waiting for ever.
                self._wasted += time.monotonic() - began
                if self._wasted >= self._seconds:
                    self._fail(f"no upload has ended within {self._seconds:g} s")

    def serves(self, axon: str) -> bool:
        """Whether the miner at `axon` should use the mirror now."""
        return self._is_usable() and time.monotonic() >= self._bypassed.get(axon, 0.0)

    def bypass(self, axon: str, why: str) -> None:
        """Leave out the miner at `axon` for some time, because its download has failed."""
        self._bypassed[axon] = time.monotonic() + DIRECT_SECONDS
        self._say(f"{axon}: cannot use the mirror ({printable(why)}); it gets the weights directly for ten minutes")

    def upload(self, blobs: Iterable[Blob]) -> None:
        """Begin to upload those of these blobs that are neither in the store nor on their way."""
        for blob in blobs:
            digest = blob.ref.digest
            if self._is_usable() and digest not in self._held and digest not in self._uploads:
                self._uploads[digest] = self._spawn(self._upload(blob))

    async def url(self, digest: str) -> str | None:
        """Wait for a blob's `upload`, and return its URL; None if it failed. Cancelling does not end the upload."""
        import obstore
        from obstore.exceptions import BaseError

        if digest in self._uploads:
            await asyncio.wait({self._uploads[digest]})
        if digest not in self._held:
            return None
        if self.public_folder:
            return f"{self.public_folder}/{digest}"
        try:
            store = cast("SignCapableStore", self._store)  # `open_store` has checked that
            return await obstore.sign_async(store, "GET", f"{self._folder}/{digest}", _URL_LIFETIME)
        except (BaseError, OSError) as error:
            self._fail(_cause(error))
            return None

    async def _upload(self, blob: Blob) -> None:
        with self._reporting_failure():
            await self._list()
            if blob.ref.digest in self._held:
                return
            updates = [ref for ref in self._state if ref.base]
            if not self._lasting:
                await self._put(blob, _CONNECTIONS)
            elif blob.ref in updates[-1:]:
                # All remote miners wait for the newest update, so a store that has gone silent must show soon.
                limit = max(_LEAST_SECONDS, _SLOWDOWN * self._pace * blob.ref.length)
                began = time.monotonic()
                async with asyncio.timeout(min(limit, self._seconds)):
                    await self._put(blob, _CONNECTIONS)
                self._pace = (time.monotonic() - began) / blob.ref.length
            else:
                # TCP shares a link by connections. With one for all newcomers, the updates keep half of the uplink.
                async with self._backlog:
                    await self._put(blob, connections=1)

    async def _put(self, blob: Blob, connections: int) -> None:
        path = f"{self._folder}/{blob.ref.digest}"
        if blob.ref.length <= _SINGLE_BYTES:
            await self._store.put_async(path, blob.header + blob.data, use_multipart=False)
        else:
            await self._store.put_async(path, blob.slices(), max_concurrency=connections)
        self._held.add(blob.ref.digest)
        self._pause = _PAUSE_SECONDS
        self._wasted = 0.0

    async def _list(self) -> None:
        """Learn what the store holds, at the start and after a failure."""
        async with self._listing, asyncio.timeout(_LEAST_SECONDS):
            if not self._listed:
                found = await self._store.list(self._folder).collect_async()
                self._held = {each["path"].rpartition("/")[2] for each in found}
                self._listed = True

    async def _delete_old(self) -> None:
        with self._reporting_failure():
            await self._list()
            while old := self._held - {ref.digest for ref in self._state}:
                digest = old.pop()
                self._held.remove(digest)
                with suppress(FileNotFoundError):  # a rule of the bucket may have deleted it
                    await self._store.delete_async(f"{self._folder}/{digest}")

    def _cancel(self, digests: Iterable[str]) -> int:
        """Forget these uploads; return how many of them were still running."""
        return sum(self._uploads.pop(digest).cancel() for digest in list(digests))

    def _is_usable(self) -> bool:
        return time.monotonic() >= self._next

    @contextmanager
    def _reporting_failure(self) -> Iterator[None]:
        from obstore.exceptions import BaseError

        try:
            yield
        except (BaseError, OSError) as error:  # TimeoutError is an OSError
            self._fail(_cause(error))

    def _fail(self, why: str) -> None:
        """Pause the mirror. The miners that wait for an upload get their blobs from the validator at once."""
        self._cancel(self._uploads)
        self._held = set()
        self._listed = False
        self._pace = math.inf
        if self._is_usable():  # else another request has just reported the same failure
            self._say(f"--mirror.store: {why}; sending the weights directly for {self._pause:g} s")
            self._next = time.monotonic() + self._pause
            self._pause *= 2


def _cause(error: Exception) -> str:
    """Return one line about a store's error. obstore's own text has the whole request and response."""
    if code := re.search(r"<Code>(\w+)</Code>", str(error)):
        return f"the store answers {code[1]}; check the bucket's name, and the keys and region in the environment"
    return str(error).partition("\n")[0] or "the store takes too long"


def open_store(config: MirrorStore, seconds: float) -> "ObjectStore":
    """Open the store that `--mirror.store` names. Raises UsageError if the settings are unusable.

    `seconds`: time limit of a request. It must be that of the whole copy, because twelve parts of 5 MB share the link:
    with obstore's default of 30 s, every upload would fail below 17 Mbit/s.
    """
    try:
        from obstore.exceptions import BaseError
        from obstore.store import AzureStore, GCSStore, LocalStore, S3Store, from_url
    except ImportError:
        raise UsageError("--mirror.store needs a library; install it with: pip install obstore") from None
    is_public = config.url.startswith(("http://", "https://"))
    if not is_public and (config.url or config.store.startswith(("file:", "memory:"))):
        raise UsageError(_NEEDS_URL)
    try:
        if config.store.startswith("file:"):
            return LocalStore.from_url(config.store, mkdir=True)
        options = cast("ClientConfig", {"timeout": f"{math.ceil(seconds * 1000)}ms", **_client_options(config.store)})
        store = from_url(config.store, client_options=options, retry_config={"max_retries": _RETRIES})
    except (BaseError, OSError, ValueError) as error:
        raise UsageError(f"--mirror.store {config.store}: {str(error).partition(chr(10))[0]}") from error
    if not is_public and not isinstance(store, S3Store | GCSStore | AzureStore):  # only these sign URLs
        raise UsageError(_NEEDS_URL)
    return store


def _client_options(store: str) -> dict[str, str]:
    """Return the environment's options for HTTP, such as AWS_ALLOW_HTTP; obstore drops them if it is given any."""
    prefix = _PREFIXES.get(store.partition(":")[0], "AZURE")
    named = {name.partition("_")[2]: value for name, value in os.environ.items() if name.startswith(f"{prefix}_")}
    return {name.lower(): value for name, value in named.items() if _CLIENT_OPTIONS.fullmatch(name)}
