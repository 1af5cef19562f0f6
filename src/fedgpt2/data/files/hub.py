"""Read dataset repositories of the Hugging Face hub: list the files of a commit, and fetch ranges of bytes.

HTTP session, token, endpoint (`HF_ENDPOINT`) and offline mode (`HF_HUB_OFFLINE`) come from huggingface_hub. Every
request has a time limit and is retried after temporary failures. If a connection breaks while a file is read, the next
request asks only for the missing bytes.
"""

import hashlib
import json
import logging
import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import PurePosixPath
from time import monotonic, sleep
from typing import Any, TypeVar
from urllib.parse import quote

import blake3
import httpx2
from huggingface_hub import constants, get_token
from huggingface_hub.errors import OfflineModeIsEnabled
from huggingface_hub.utils import get_session, parse_ratelimit_headers

from fedgpt2.data.disk_cache import Store
from fedgpt2.data.files.globs import matches_parts
from fedgpt2.data.files.shards import Shards, fixed_folder, to_json
from fedgpt2.data.page_source import SourceFile
from fedgpt2.errors import CorpusError
from fedgpt2.version import __version__

ADVICE = "use --data.source sample, or run fedgpt2 data prefetch with your --data flags while there is a network"

T = TypeVar("T")

_LOGGER = logging.getLogger(__name__)

_COMMIT = re.compile(r"[0-9a-f]{40}")
_SHA256 = re.compile(r"[0-9a-f]{64}")
_CONTENT_RANGE = re.compile(r"bytes (\d{1,18})-(\d{1,18})/(\d{1,18})", re.ASCII)
_CONNECT_SECONDS = 5.0
_SILENCE_SECONDS = 30.0  # longest time without receiving a byte
_SLOWEST = 4096  # minimum speed in bytes per second, on average over a response
_LISTING_PARTS = 1000  # maximum number of requests for one listing
_LISTING_BYTES = 16 << 20  # maximum size of one part of a listing; a part with 1,000 files has 0.4 MB

_TRIES, _LISTING_TRIES = 6, 3  # tries for a file; fewer for a listing, because the user waits for it
_FIRST_WAIT, _LONGEST_WAIT = 0.5, 8.0  # seconds between tries; doubled each time
_LONGEST_ASKED = 330.0  # seconds; longest wait that a server may ask for (the hub limits requests per 300 s)


@dataclass(frozen=True)
class Hub:
    """A dataset repository at one revision."""

    repo: str  # OWNER/NAME
    revision: str  # commit or branch

    @property
    def name(self) -> str:
        """Repository and revision as users write them in `--data.source`."""
        return f"hf://datasets/{self.repo}@{self.revision}"

    def commit(self) -> str:
        """Return the revision's commit hash; asks the hub if `revision` is a branch name. Raises CorpusError."""
        if _COMMIT.fullmatch(self.revision):
            return self.revision
        answer, _ = self._json(self._url("revision"))
        commit = answer.get("sha") if isinstance(answer, dict) else None
        if not isinstance(commit, str) or not _COMMIT.fullmatch(commit):
            raise CorpusError(f"{self.name}: the hub does not name the commit of {self.revision}; {ADVICE}")
        return commit

    def listing(self, pattern: str) -> list[SourceFile]:
        """List the files whose path matches a glob, in path order; `**` matches any number of folders.

        Size and SHA-256 come from the repository's Git LFS pointers. Raises CorpusError, also if no file matches.
        """
        files = self._tree(fixed_folder(PurePosixPath(pattern)))
        matching = (file for file in files if matches_parts(str(file.get("path", "")).split("/"), pattern.split("/")))
        entries = sorted(_source_file(self.name, file) for file in matching)
        if not entries:
            raise CorpusError(f"{self.name}/{pattern}: the hub has no such file at this revision; {ADVICE}")
        return entries

    def read(self, file: SourceFile, start: int, stop: int) -> bytes:
        """Read bytes [start, stop) of a file.

        Raises CorpusError if that fails, or if the hub states another size or SHA-256 than the listing.
        """
        url = f"{constants.ENDPOINT}/datasets/{self.repo}/resolve/{quote(self.revision, safe='')}/{quote(file.path)}"
        received = bytearray()

        def attempt() -> bytes:
            if len(received) < stop - start:  # false if the last try failed after receiving all bytes
                _receive(url, file, start + len(received), stop, received)
            return bytes(received)

        return _retry(f"{self.name}/{file.path}", attempt, _TRIES)

    def _url(self, route: str) -> str:
        return f"{constants.ENDPOINT}/api/datasets/{self.repo}/{route}/{quote(self.revision, safe='')}"

    def _tree(self, folder: PurePosixPath) -> Iterator[Mapping[str, Any]]:
        path = f"/{quote(str(folder))}" if folder.name else ""
        url = f"{self._url('tree')}{path}?recursive=true&expand=false"
        for _ in range(_LISTING_PARTS):
            entries, following = self._json(url)
            if not isinstance(entries, list) or not all(isinstance(entry, dict) for entry in entries):
                raise CorpusError(f"{self.name}: the hub's answer is not a listing; {ADVICE}")
            yield from (entry for entry in entries if entry.get("type") == "file")
            if following is None:
                return
            url = following
        raise CorpusError(f"{self.name}: the hub's listing has more than {_LISTING_PARTS} parts; {ADVICE}")

    def _json(self, url: str) -> tuple[Any, str | None]:
        """Fetch a JSON document; returns it and the URL of its next part, None after the last part."""

        def attempt() -> tuple[Any, str | None]:
            with _get(url, expected=200) as answer:
                try:
                    return json.loads(_body(answer)), answer.links.get("next", {}).get("url")
                except (ValueError, RecursionError) as error:
                    raise _TemporaryError(f"not JSON: {error}") from error

        return _retry(self.name, attempt, _LISTING_TRIES)


def hub_shards(hub: Hub, pattern: str, store: Store) -> Shards:
    """List the files of a dataset repository that match a glob, at the commit that the revision names now.

    The listing is cached, because a commit never changes. If the hub cannot be reached, the revision means the commit
    that it named last. Raises CorpusError.
    """
    hub = Hub(hub.repo, _commit(hub, store))
    name = f"{hub.name}/{pattern}"
    cached = f"{blake3.blake3(name.encode()).hexdigest()[:32]}.json"
    listing = store.get("listings", cached)
    if listing is None:
        listing = to_json(hub.listing(pattern))
        store.put("listings", cached, listing)
    return Shards(name, [SourceFile(*entry) for entry in json.loads(listing)], hub.read)


def beginning(shards: Shards, file: SourceFile, size: int, store: Store) -> bytes:
    """Return the first bytes of a small file, which are cached for starts without a network. Raises CorpusError."""
    cached = f"{file.sha256[:32]}.{size}"
    if (content := store.get("listings", cached)) is None:
        store.put("listings", cached, content := shards.read(file, 0, min(size, file.size)) if file.size else b"")
    return content


def _commit(hub: Hub, store: Store) -> str:
    """Return the commit that the revision names, or last named if the hub cannot be reached. Raises CorpusError."""
    cached = f"{blake3.blake3(hub.name.encode()).hexdigest()[:32]}.commit"
    try:
        commit = hub.commit()
    except CorpusError as error:
        known = store.get("listings", cached)
        if known is None:
            raise
        _LOGGER.warning("%s; going on with commit %s, which the cache has", error, known.decode())
        return known.decode()
    if commit != hub.revision:
        store.put("listings", cached, commit.encode())
    return commit


def _source_file(name: str, entry: Mapping[str, Any]) -> SourceFile:
    """Parse one file's entry in the hub's listing. Raises CorpusError for a parquet file without an LFS pointer.

    Small files of other formats have none. They are read whole, and the hash of their git id only tells versions apart.
    """
    path, lfs = str(entry.get("path")), entry.get("lfs")
    if lfs is None and "oid" in entry and not path.endswith(".parquet"):
        lfs = {"size": entry.get("size"), "oid": hashlib.sha256(f"git {entry['oid']!a}".encode()).hexdigest()}
    size, sha256 = (lfs.get("size"), lfs.get("oid")) if isinstance(lfs, dict) else (None, None)
    if not isinstance(size, int) or not isinstance(sha256, str) or not _SHA256.fullmatch(sha256):
        raise CorpusError(f"{name}/{path}: the hub's listing has no size and SHA-256 of it; {ADVICE}")
    return SourceFile(path, size, sha256)


class _TemporaryError(Exception):
    """A failure after which a retry may succeed; `wait`: seconds that the server asks to wait."""

    def __init__(self, what: str, wait: float | None = None) -> None:
        super().__init__(what)
        self.wait = wait


class _PermanentError(Exception):
    """A failure that a retry would repeat."""


def _retry(what: str, attempt: Callable[[], T], tries: int) -> T:
    """Return the result of `attempt`; retry temporary failures with exponential back-off.

    Raises CorpusError after `tries` attempts, after a permanent failure, or if the server asks to wait too long.
    """
    number = 0
    while True:
        number += 1
        try:
            return attempt()
        except _TemporaryError as error:
            wait = error.wait or min(_FIRST_WAIT * 2 ** (number - 1), _LONGEST_WAIT)
            if number < tries and wait <= _LONGEST_ASKED:
                if wait > _LONGEST_WAIT:
                    _LOGGER.warning("%s: %s; trying again in %.0f s", what, error, wait)
                sleep(wait)
                continue
            cause: Exception = error
            detail = f"{error}, asking to wait {wait:g} s" if wait > _LONGEST_ASKED else f"{error} ({number} tries)"
        except _PermanentError as error:
            cause, detail = error, str(error)
        raise CorpusError(f"{what}: cannot be read: {detail}; {ADVICE}") from cause


@contextmanager
def _get(url: str, expected: int, headers: Mapping[str, str] | None = None) -> Iterator[httpx2.Response]:
    """Send a GET request; yields the response before its body is read. Raises _TemporaryError, _PermanentError."""
    token = _token()
    authorization = {"Authorization": f"Bearer {token}"} if token else {}
    headers = {"User-Agent": f"fedgpt2/{__version__}", **authorization, **(headers or {})}
    timeout = httpx2.Timeout(_SILENCE_SECONDS, connect=_CONNECT_SECONDS)
    try:
        with get_session().stream("GET", url, headers=headers, timeout=timeout) as answer:
            _check_status(answer, expected)
            yield answer
    except httpx2.TransportError as error:
        raise _TemporaryError(str(error) or type(error).__name__) from error
    except OfflineModeIsEnabled as error:
        raise _PermanentError("HF_HUB_OFFLINE is set") from error
    except (httpx2.HTTPError, httpx2.InvalidURL) as error:
        raise _PermanentError(str(error)) from error


def _token() -> str | None:
    return None if constants.HF_HUB_DISABLE_IMPLICIT_TOKEN else get_token()


def _check_status(answer: httpx2.Response, expected: int) -> None:
    status = answer.status_code
    withheld = ", if you unset HF_HUB_DISABLE_IMPLICIT_TOKEN" if constants.HF_HUB_DISABLE_IMPLICIT_TOKEN else ""
    if status == 429:
        remedy = "" if _token() else f"; HF_TOKEN raises the limit{withheld}"
        raise _TemporaryError(f"the hub limits the rate of requests (429{remedy})", _asked_wait(answer.headers))
    if status == 408 or 500 <= status < 600:
        raise _TemporaryError(f"the hub answers {status}", _asked_wait(answer.headers))
    if status in (401, 403):
        raise _PermanentError(f"the hub denies access ({status}); HF_TOKEN may help{withheld}")
    if status != expected:
        raise _PermanentError(f"the hub answers {status}, not {expected}")


def _asked_wait(headers: Mapping[str, str]) -> float | None:
    """Return the wait in seconds that the header `Retry-After` or `RateLimit` asks for, plus 1: servers round down."""
    asked = headers.get("Retry-After", "").strip()
    if asked.isascii() and asked.isdecimal():
        return float(asked) + 1
    limit = parse_ratelimit_headers(headers)
    return None if limit is None or limit.remaining else limit.reset_in_seconds + 1.0


def _body(answer: httpx2.Response) -> bytes:
    """Read a body of unknown length. Raises _TemporaryError if it is too slow, _PermanentError if it is too long."""
    began, body = monotonic(), bytearray()
    for piece in answer.iter_bytes():
        body += piece
        if len(body) > _LISTING_BYTES:
            raise _PermanentError(f"an answer of more than {_LISTING_BYTES} bytes")
        _check_speed(began, len(body))
    return bytes(body)


def _receive(url: str, file: SourceFile, start: int, stop: int, received: bytearray) -> None:
    """Append bytes [start, stop) of a file to `received`. Raises _TemporaryError if they are not complete."""
    wanted = len(received) + stop - start
    headers = {"Range": f"bytes={start}-{stop - 1}", "Accept-Encoding": "identity"}
    with _get(url, expected=206, headers=headers) as answer:
        _check_range(answer, file, start, stop)
        began, before = monotonic(), len(received)
        for piece in answer.iter_raw():  # read to the end of the body, so that the connection can be reused
            if len(received) == wanted:
                return  # the body is longer than the requested range
            received += piece[: wanted - len(received)]
            if len(received) < wanted:
                _check_speed(began, len(received) - before)
    if len(received) < wanted:
        raise _TemporaryError(f"the answer ended {wanted - len(received)} bytes early")


def _check_speed(began: float, received: int) -> None:
    if monotonic() - began > _SILENCE_SECONDS + received / _SLOWEST:
        raise _TemporaryError(f"slower than {_SLOWEST} bytes a second")


def _check_range(answer: httpx2.Response, file: SourceFile, start: int, stop: int) -> None:
    """Raise _PermanentError unless the response is the requested range of the listed file."""
    found = _CONTENT_RANGE.fullmatch(answer.headers.get("Content-Range", ""))
    if found is None or int(found[1]) != start or not start <= int(found[2]) < stop:
        raise _PermanentError("the hub does not answer ranges")
    redirects = [hop.headers for hop in (*answer.history, answer)]
    for size in (found[3], *(headers.get("X-Linked-Size") for headers in redirects)):
        if size and size != str(file.size):
            raise _PermanentError(f"it has {size} bytes, {file.size} in the listing")
    for headers in redirects:
        etag = headers.get("X-Linked-ETag", "").strip('"')
        if _SHA256.fullmatch(etag) and etag != file.sha256:
            raise _PermanentError(f"its SHA-256 is {etag[:16]}…, {file.sha256[:16]}… in the listing")
