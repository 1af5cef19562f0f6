"""Choose the leader by a lease in etcd.

    /fedgpt2/NAME/mandate   the last term and its leader; a term is won by replacing this value in a transaction
    /fedgpt2/NAME/lease     exists while that leader renews its lease

The leader counts its lease from before each request, so it stops before etcd lets another validator begin.
"""

import asyncio
import time
from base64 import b64encode
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, TypeVar
from urllib.parse import urlsplit

import msgspec

from fedgpt2.config import Takeover, path_of
from fedgpt2.errors import SetupError, UsageError, printable
from fedgpt2.event_loop import off_loop
from fedgpt2.protocol.following import Mandate
from fedgpt2.validator.followers.takeover.election import Election, ElectionError

if TYPE_CHECKING:
    from etcd3gw.client import Etcd3Client


T = TypeVar("T")

_PATIENCE = 6  # leases; enough for the machine of the last leader to start again
_REQUEST = 1 / 3  # of a lease, for one request; so another member of the cluster can be asked before the lease ends

# Words in etcd's answer, and the lasting cause that they show. With users, the gateway also refuses client certificates
# that have a name.
_USERS = "it has users, and a validator cannot log in; use an etcd without them, protected by --takeover.etcd_tls"
_LASTING = {
    "user name is empty": _USERS,
    "CommonName of client": _USERS,
    "404 page not found": "it has no JSON gateway; use etcd 3.4 or later, started with --enable-grpc-gateway",
}


class _UnusableError(ElectionError):
    """A member of the cluster is set up so that it refuses every request."""


class EtcdElection(Election):
    """See `Election`. Call one method at a time."""

    automatic = True

    def __init__(self, config: Takeover) -> None:
        """Raises UsageError for a wrong address or missing certificates, and SetupError without the client library."""
        self.patience = _PATIENCE * config.lease
        self._clients = deque(_client(address, config) for address in config.etcd)  # the one that works is first
        self._folder = f"/fedgpt2/{config.name}/"
        self._seconds = config.lease
        self._revision = 0  # in which the mandate of the last `read` was written
        self._leased = True
        self._lease: int | None = None  # the id of this validator's own
        self._until = 0.0

    async def check(self) -> None:
        """See `Election`. One usable member is enough."""
        answers = await asyncio.gather(*map(self._refusal, self._clients))
        lasting = [answer for answer in answers if isinstance(answer, _UnusableError)]
        if lasting and None not in answers:
            raise lasting[0]

    async def read(self) -> Mandate:
        """See `Election`."""
        if self._lease is not None:
            await self._renew(self._lease)
        found = await self._request(lambda client: client.get_prefix(self._folder))
        values = {meta["key"].removeprefix(self._folder.encode()): (value, meta) for value, meta in found}
        self._leased = b"lease" in values
        if b"mandate" not in values:
            self._revision = 0
            return Mandate()
        value, meta = values[b"mandate"]
        self._revision = int(meta["mod_revision"])
        try:
            return msgspec.json.decode(value, type=Mandate)
        except (msgspec.DecodeError, UnicodeError) as error:
            raise ElectionError(f"etcd: {self._folder}mandate is damaged; delete it with etcdctl del") from error

    def vacant(self, *, silent: bool) -> bool:
        """See `Election`. Only the lease counts."""
        return not self._leased

    async def claim(self, mandate: Mandate) -> bool:
        """See `Election`."""
        began = time.monotonic()
        lease = await self._request(lambda client: client.lease(self._seconds).id)
        key, value = _base64(f"{self._folder}mandate".encode()), _base64(msgspec.json.encode(mandate))
        transaction = {
            "compare": [{"key": key, "target": "MOD", "result": "EQUAL", "mod_revision": self._revision}],
            "success": [
                {"request_put": {"key": key, "value": value}},
                {"request_put": {"key": _base64(f"{self._folder}lease".encode()), "value": value, "lease": lease}},
            ],
        }
        won = await self._request(lambda client: client.transaction(transaction).get("succeeded", False))
        self._leased = True
        if won:
            self._lease, self._until = lease, began + self._seconds
        return won

    def holds(self) -> bool:
        """See `Election`."""
        return time.monotonic() < self._until

    async def release(self) -> None:
        """See `Election`."""
        lease, self._lease, self._until = self._lease, None, 0.0
        if lease is not None:
            await self._request(partial(_revoke, lease))

    async def _renew(self, lease: int) -> None:
        began = time.monotonic()
        if await self._request(partial(_refresh, lease)) > 0:
            self._until = began + self._seconds
        else:
            self._lease, self._until = None, 0.0

    async def _request(self, request: "Callable[[Etcd3Client], T]") -> T:
        """Send a request to one member of the cluster; after a failure, the next request goes to the next member."""
        try:
            return await _ask(self._clients[0], request)
        except ElectionError:
            self._clients.rotate(-1)
            raise

    async def _refusal(self, member: "Etcd3Client") -> ElectionError | None:
        """Return why a member does not answer a read; None if it does."""
        try:
            await _ask(member, lambda client: client.get_prefix(self._folder))
        except ElectionError as error:
            return error
        return None


async def _ask(client: "Etcd3Client", request: "Callable[[Etcd3Client], T]") -> T:
    """Send a request to one member. Raises ElectionError."""
    from etcd3gw.exceptions import Etcd3Exception

    try:
        return await off_loop(request, client)
    except (Etcd3Exception, OSError, ValueError, LookupError, TypeError) as error:  # the last three: not etcd
        answer = str(getattr(error, "detail_text", ""))
        if cause := next((cause for words, cause in _LASTING.items() if words in answer), None):
            raise _UnusableError(f"etcd at {client.base_url}: {cause}") from error
        raise ElectionError(f"etcd at {client.base_url}: {_why(error)}; check --takeover.etcd") from error


def _refresh(lease: int, client: "Etcd3Client") -> int:
    """Renew a lease; returns its seconds, or -1 if it has expired."""
    from etcd3gw.lease import Lease

    return Lease(lease, client).refresh()


def _revoke(lease: int, client: "Etcd3Client") -> None:
    from etcd3gw.lease import Lease

    Lease(lease, client).revoke()


def _why(error: Exception) -> str:
    from etcd3gw.exceptions import ConnectionFailedError, ConnectionTimeoutError

    if isinstance(error, ConnectionFailedError | ConnectionTimeoutError):
        return "a certificate is refused" if "SSL" in str(error.detail_text) else "no answer"
    return f"unexpected answer ({printable(str(getattr(error, 'detail_text', error))[:100].strip())})"


def _base64(data: bytes) -> str:
    return b64encode(data).decode()


def _client(address: str, config: Takeover) -> "Etcd3Client":
    try:
        from etcd3gw.client import Etcd3Client
    except ImportError as error:
        raise SetupError("--takeover.etcd needs a client library: pip install etcd3gw") from error
    try:
        url = urlsplit(address)
        port = url.port or 2379
    except ValueError:
        url, port = urlsplit(""), 0
    if url.scheme not in ("http", "https") or not url.hostname or url.path.strip("/") or url.username:
        raise UsageError(f"--takeover.etcd {printable(address[:100])}: not http://HOST:PORT or https://HOST:PORT")
    ca, key, certificate = _certificates(config.etcd_tls)
    client = Etcd3Client(url.hostname, port, url.scheme, ca, key, certificate, _REQUEST * config.lease, "/v3/")
    client.session.trust_env = False  # no proxy
    return client


def _certificates(folder: str) -> list[str | None]:
    """Return the files of the authority, of the client's key and of its certificate; None for a missing one."""
    if not folder:
        return [None] * 3
    files = [path_of("--takeover.etcd_tls", folder) / name for name in ("ca.crt", "tls.key", "tls.crt")]
    if not files[0].is_file() or files[1].is_file() != files[2].is_file():
        raise UsageError(f"--takeover.etcd_tls {folder}: needs ca.crt, and both or neither of tls.crt and tls.key")
    return [str(file) if file.is_file() else None for file in files]
