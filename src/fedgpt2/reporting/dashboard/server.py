"""The web server of the live page. It only reads, and the page loads nothing from other servers.

    GET /                      the page
    GET /assets/NAME           its scripts and styles
    GET /run                   the whole history, see `live_run.PageData`
    GET /events                what happens from now on, as server-sent events
    GET /ratings?miner=HOTKEY  the ratings of one or more miners over the run
    GET /miners/HOTKEY         the same for one miner, and its records of the last rounds
    GET /settings              the settings of the run
    GET /invitation            the command with which a miner joins; null unless the operator asks
    GET /own-losses            those of a protected run's host, see `OwnLosses`; none unless the operator asks
    GET /metrics               the same numbers for Prometheus

On loopback, everybody on this machine may read the page. On other addresses, the page asks for a token: it is part of
the address that the program prints, and then kept in a cookie. Prometheus sends it as a bearer token.
Samples, notices and the settings of the data can show the operator's files. So only the operator and readers with the
token get them, unless the data set is built in. With sites, the token does not suffice.

The operator is a reader on this machine whose connection belongs to this user. Where the system does not say whose a
connection is, as on macOS, it is a reader on this machine with the token, which the address then has on loopback too.
"""

import hmac
import os
import re
import secrets
import socket
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, closing, suppress
from importlib.resources import files
from pathlib import Path

import msgspec
from aiohttp import web
from msgspec import Struct
from prometheus_client import CONTENT_TYPE_LATEST

from fedgpt2.config import Dashboard
from fedgpt2.config.network import is_loopback
from fedgpt2.errors import RunDirectoryError
from fedgpt2.event_loop import off_loop
from fedgpt2.network.link.http_server import Server, authenticated
from fedgpt2.network.link.own_addresses import reachable
from fedgpt2.network.link.ports import host_and_port
from fedgpt2.protocol.miner_status import MinerStatus
from fedgpt2.protocol.round_record import MinerRecord
from fedgpt2.reporting.dashboard.history import MinerSeries
from fedgpt2.reporting.dashboard.live_run import LiveRun
from fedgpt2.reporting.dashboard.prometheus import exposition
from fedgpt2.reporting.observe.failure_reasons import EXPLANATIONS
from fedgpt2.reporting.observe.view import DETAILS_FILE
from fedgpt2.run import invitations
from fedgpt2.run.ledger.ledger import Ledger
from fedgpt2.run.own_losses import OwnLosses, read_own_losses
from fedgpt2.run.run_info import read_info, without_site_data
from fedgpt2.system.storage.files import disk_errors, write_durably

Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]

LAST_ROUNDS = 50  # of a miner that its page lists
POLICY = "default-src 'self'; style-src 'self' 'unsafe-inline'"  # the page loads and runs only its own files
PUBLIC_TEXTS = ("sample", "refinedweb")  # values of `--data.source`

_TYPES = {".html": "text/html", ".js": "text/javascript", ".css": "text/css", ".svg": "image/svg+xml"}
_HEADERS = {
    "Content-Security-Policy": f"{POLICY}; frame-ancestors 'none'",
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cache-Control": "no-store",
}
_TOKEN = Path("~/.fedgpt2/reporting/dashboard.token")  # the same for all runs, so that bookmarks stay valid
_SEARCHED = 200  # rounds in which a miner's last ones are searched
_OF_PROXIES = ("Forwarded", "X-Forwarded-For", "X-Real-IP", "Via")
_SOCKETS = (Path("/proc/net/tcp"), Path("/proc/net/tcp6"))
_ESTABLISHED = "01"  # states in these tables
_LISTENING = "0A"


class MinerRound(Struct, frozen=True):
    """What the ledger says about a miner in a round."""

    round: int
    applied: bool
    record: MinerRecord


class MinerData(Struct, frozen=True):
    """The data of a miner's page: its ratings over the run, and its last rounds, newest first."""

    series: Mapping[str, Sequence[float]]
    rounds: list[MinerRound]


class InvitationData(Struct, frozen=True):
    """How further miners can join."""

    possible: bool = False  # whether the run takes invitations
    command: str | None = None  # it holds a secret
    error: str | None = None


@asynccontextmanager
async def serve(run: LiveRun, config: Dashboard) -> AsyncIterator[str]:
    """Serve the page of `run`; yields its address. Raises PortInUseError, or SetupError if it cannot listen."""
    is_open = not is_loopback(config.host)
    knows_users = await off_loop(_knows_users)
    token = await off_loop(_token) if is_open or not knows_users else ""
    pages = _Pages(run, token, is_open=is_open, knows_users=knows_users)
    server = Server(pages.app(), config.host, config.port, "--dashboard.port")
    await server.start()
    pages.cookie = f"fedgpt2-{server.port}"
    try:
        yield f"http://{host_and_port(reachable(config.host), server.port)}/" + (f"?token={token}" if token else "")
    finally:
        await server.stop()


def assets() -> dict[str, bytes]:
    """Return the page, its scripts and its styles, by name."""
    folder = files("fedgpt2.reporting.dashboard") / "assets"
    return {each.name: each.read_bytes() for each in folder.iterdir() if Path(each.name).suffix in _TYPES}


def explanations() -> dict[str, object]:
    """Return the page's words for the reasons of failures and for the statuses of miners."""
    reasons = {reason.value: each._asdict() for reason, each in EXPLANATIONS.items()}
    statuses = {status.value: f"{status.words}: {status.meaning}" for status in MinerStatus}
    return {"reasons": reasons, "statuses": statuses}


class _Pages:
    """The handlers of all requests."""

    def __init__(self, run: LiveRun, token: str, *, is_open: bool, knows_users: bool) -> None:
        """`token`: empty if none is needed. `is_open`: whether other machines reach the page."""
        self._run = run
        self._is_open = is_open
        self._knows_users = knows_users
        self._token = token
        self.cookie = "fedgpt2"  # its name; `serve` adds the port, because browsers send a cookie to all ports
        self._assets = assets()

    def app(self) -> web.Application:
        """Build the application."""
        app = web.Application(middlewares=[self._guard, _unless_unreadable])
        app.router.add_get("/", self._page)
        app.router.add_get("/assets/{name}", self._asset)
        app.router.add_get("/run", self._data)
        app.router.add_get("/events", self._events)
        app.router.add_get("/ratings", self._ratings)
        app.router.add_get("/miners/{hotkey}", self._miner)
        app.router.add_get("/settings", self._settings)
        app.router.add_get("/invitation", self._invitation)
        app.router.add_get("/own-losses", self._own_losses)
        app.router.add_get("/metrics", self._metrics)
        return app

    @web.middleware
    async def _guard(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Refuse requests without the token if the page is open; if not, those that name this machine otherwise.

        The latter keeps out other web sites, whose scripts could read the page under a name that points to loopback.
        """
        if not (self._is_open or names_loopback(request)):
            raise web.HTTPForbidden(text="open this page as http://127.0.0.1 or http://localhost\n")
        if self._allows(request.query.get("token", "")):
            found = web.HTTPFound(request.path)
            found.set_cookie(self.cookie, self._token, httponly=True, samesite="Lax")
            raise found
        if self._has_token(request):
            authenticated(request)
        elif self._is_open:
            raise web.HTTPForbidden(text="open the address that the validator printed, with its token\n")
        return await handler(request)

    def _allows(self, given: str) -> bool:
        return bool(self._token) and hmac.compare_digest(given.encode(errors="replace"), self._token.encode())

    def _has_token(self, request: web.Request) -> bool:
        bearer = request.headers.get("Authorization", "").removeprefix("Bearer ")
        return self._allows(request.cookies.get(self.cookie, bearer))

    async def _is_operator(self, request: web.Request) -> bool:
        if self._knows_users:
            return await is_operator(request)
        return _is_local(request) and self._has_token(request)

    async def _page(self, _request: web.Request) -> web.Response:
        return self._file("index.html")

    async def _asset(self, request: web.Request) -> web.Response:
        return self._file(request.match_info["name"])

    def _file(self, name: str) -> web.Response:
        if name not in self._assets:
            raise web.HTTPNotFound
        kind = _TYPES[Path(name).suffix]
        return web.Response(body=self._assets[name], content_type=kind, charset="utf-8", headers=_HEADERS)

    async def _shows_all(self, request: web.Request) -> bool:
        """Whether the reader of `request` may see what can name or quote the host's files."""
        is_allowed = self._has_token(request) or self._run.history.start.source in PUBLIC_TEXTS
        return (is_allowed and not self._run.has_sites) or await self._is_operator(request)

    async def _data(self, request: web.Request) -> web.Response:
        self._run.requested()
        return _json(self._run.data(shows_all=await self._shows_all(request)))

    async def _events(self, request: web.Request) -> web.StreamResponse:
        response = web.StreamResponse(headers={**_HEADERS, "Content-Type": "text/event-stream"})
        shows_all = await self._shows_all(request)
        await response.prepare(request)
        with suppress(ConnectionError):  # the page was closed
            async for event in self._run.events(shows_all=shows_all):
                await response.write(event)
        return response

    async def _ratings(self, request: web.Request) -> web.Response:
        series = self._run.history.series
        known = [hotkey for hotkey in request.query.getall("miner", []) if hotkey in series]
        return _json(msgspec.json.encode({hotkey: series[hotkey].columns() for hotkey in known}))

    async def _miner(self, request: web.Request) -> web.Response:
        hotkey, history = request.match_info["hotkey"], self._run.history
        if hotkey not in history.miners:
            raise web.HTTPNotFound
        rounds = await off_loop(_rounds_of, self._run.folder, hotkey)
        return _json(msgspec.json.encode(MinerData(history.series.get(hotkey, MinerSeries()).columns(), rounds)))

    async def _settings(self, request: web.Request) -> web.Response:
        history = self._run.history
        settings = history.settings
        if settings is None and history.start.run_dir:
            info = await off_loop(read_info, self._run.folder)
            settings = info.settings if info else None
        groups = without_site_data(settings or {})
        groups.pop("wallet", None)
        details: list[str] = []
        if not await self._shows_all(request):
            groups.pop("data", None)
            groups.pop("terms", None)
        elif settings and (file := self._run.folder / DETAILS_FILE).exists():
            details = (await off_loop(file.read_text, "utf-8")).splitlines()
        return _json(msgspec.json.encode({"settings": groups, "details": details, **explanations()}))

    async def _invitation(self, request: web.Request) -> web.Response:
        if not self._run.history.start.run_dir:
            return _json(msgspec.json.encode(InvitationData()))
        found = await off_loop(_invitation_of, self._run.folder, secret=await self._is_operator(request))
        return _json(msgspec.json.encode(found))

    async def _own_losses(self, request: web.Request) -> web.Response:
        is_shown = self._run.history.start.run_dir and await self._is_operator(request)
        losses = await off_loop(read_own_losses, self._run.folder) if is_shown else OwnLosses()
        return _json(msgspec.json.encode(losses))

    async def _metrics(self, _request: web.Request) -> web.Response:
        self._run.requested()
        if not self._run.complete:  # counters must not begin at 0 again when a run is resumed
            raise web.HTTPServiceUnavailable(text="the run has not started yet\n")
        metrics = exposition(self._run.history, self._run.names)
        return web.Response(body=metrics, headers={"Content-Type": CONTENT_TYPE_LATEST})


@web.middleware
async def _unless_unreadable(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Answer 503 while the run's files cannot be read, as when somebody replaces them. The page then asks again."""
    try:
        return await handler(request)
    except RunDirectoryError as error:
        raise web.HTTPServiceUnavailable(text="the run's files cannot be read at present\n") from error


def _token() -> str:
    """Read the user's token; create it the first time. Raises DiskFullError or RunDirectoryError."""
    file = _TOKEN.expanduser()
    if not file.is_file():
        with disk_errors(file):
            file.parent.mkdir(parents=True, exist_ok=True)
        write_durably(file, secrets.token_urlsafe(16).encode(), mode=0o600)
    return file.read_text().strip()


def _json(body: bytes) -> web.Response:
    return web.Response(body=body, content_type="application/json", headers=_HEADERS)


def _invitation_of(folder: Path, *, secret: bool) -> InvitationData:
    """Read whether a run takes invitations and, with `secret`, the command of an open link."""
    try:
        command = invitations.join_command(folder) if secret else None
    except RunDirectoryError as error:
        return InvitationData(possible=True, error=str(error))
    return InvitationData((folder / invitations.FILE).exists(), command)


def _rounds_of(folder: Path, hotkey: str) -> list[MinerRound]:
    """Read a miner's last rounds from the ledger, newest first."""
    found: list[MinerRound] = []
    with closing(Ledger(folder / "ledger.sqlite", reading=True)) as ledger:
        for searched, record in enumerate(ledger.newest(), 1):
            found += [MinerRound(record.round, record.applied, each) for each in record.miners if each.hotkey == hotkey]
            if len(found) == LAST_ROUNDS or searched == _SEARCHED:
                break
    return found


async def is_operator(request: web.Request) -> bool:
    """Whether a request comes from this machine without a proxy, and the system says that this user or root sent it.

    Only such a reader may see the invitation's secret. The page's token does not suffice: Prometheus has it, and so has
    everyone to whom the operator has shown the run.
    """
    if request.transport is None or not _is_local(request):
        return False
    theirs, ours = (request.transport.get_extra_info(end)[1] for end in ("peername", "sockname"))
    users = await off_loop(_users, theirs, ours, _ESTABLISHED)
    return bool(users) and users <= {os.getuid(), 0}


def _is_local(request: web.Request) -> bool:
    is_forwarded = any(name in request.headers for name in _OF_PROXIES)
    return is_loopback(request.remote or "") and names_loopback(request) and not is_forwarded


def names_loopback(request: web.Request) -> bool:
    """Whether a request calls this machine by a name of loopback."""
    try:
        return is_loopback(request.url.host or "")
    except ValueError:  # not the name of a host
        return False


def _users(port: int, peer: int, state: str) -> set[int]:
    """Return the ids of the users with a socket from `port` to the port `peer` in this `state`, as Linux lists them."""
    tables = [file.read_text(encoding="ascii") for file in _SOCKETS if file.exists()]
    row = rf":{port:04X} \w+:{peer:04X} {state} \S+ \S+ \S+ +(\d+) "
    return {int(user) for table in tables for user in re.findall(row, table)}


def _knows_users() -> bool:
    """Whether the system says whose a socket is. macOS has no such table, and that of WSL 1 is empty."""
    with socket.create_server(("127.0.0.1", 0)) as trial:
        return os.getuid() in _users(trial.getsockname()[1], 0, _LISTENING)
