"""Collect the events of a run, and send them to all open pages as server-sent events.

A page first opens the stream of events and then fetches the whole history, so that it misses no round. It does both
again whenever the connection was interrupted.
"""

import asyncio
import secrets
import time
from collections.abc import AsyncIterator, Collection, Mapping
from pathlib import Path

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from fedgpt2.protocol.round_record import RoundRecord
from fedgpt2.reporting.dashboard.history import PHASES, History, MinerRow, Pace, RoundRow, Standing
from fedgpt2.reporting.dashboard.live_status import Presence
from fedgpt2.reporting.observe.miner_names import Names
from fedgpt2.reporting.observe.observer import Observer, RunStart
from fedgpt2.reporting.observe.site_rows import SiteRow
from fedgpt2.run.ledger.stored_end import RunEnd
from fedgpt2.types import Hotkey

_WAITING = 64  # events that a slow page may be behind before it is disconnected; it then connects again
_SILENCE = 15.0  # seconds after which a line without meaning is sent, so that proxies keep the connection
_TRUSTED = (True,)  # readers, by their `shows_all`
_OTHERS = (False,)


class PageData(Struct, frozen=True, kw_only=True):
    """All data of a run that a page needs to draw itself; the rows are arrays, whose fields `columns` names."""

    identity: str = ""  # another one tells the page that nothing of what it has drawn holds any more
    start: RunStart
    standing: Standing
    updated: float | None  # Unix time at which the last round ended; None if that is not known
    complete: bool = True  # False while earlier rounds are being read from the disk
    initial_loss: float | None
    columns: dict[str, tuple[str, ...]]
    phases: tuple[str, ...]
    rounds: list[msgspec.Raw]  # each a `RoundRow`
    miners: list[MinerRow]
    names: dict[str, str]  # by hotkey, see `Names.shown`
    notices: list[str] = []
    pace: Pace
    now: float | None = None  # Unix time of the server; the browser's clock may differ
    sites: list[SiteRow] = []
    is_partial: bool = False  # whether this reader gets no samples and notices

    @classmethod
    def of(cls, history: History) -> "PageData":
        """Return the data of a history that is complete, without notices."""
        return cls(
            start=history.start,
            standing=history.standing,
            updated=history.updated,
            initial_loss=history.initial_loss,
            columns=_COLUMNS,
            phases=PHASES,
            rounds=history.rounds.encoded,
            miners=list(history.miners.values()),
            names=history.names.shown,
            pace=history.pace,
            sites=history.sites,
        )


_COLUMNS = {"rounds": RoundRow.__struct_fields__, "miners": MinerRow.__struct_fields__}


class LiveRun(Observer):
    """The run that the page shows. Use it on the event loop's thread.

    It follows the events of a run that this process trains, or `adopt`s the state of one on disk. Earlier rounds are
    read between `begin_reading` and `end_reading`. The server gets `data` and `events` for each page.
    """

    def __init__(self, *, has_sites: bool = False) -> None:
        """`has_sites`: whether the host is a site, of whose files other readers of the page must learn nothing."""
        self.has_sites = has_sites
        self.copy: Path | None = None  # a converted copy of the run, if an earlier release has stored it
        self.history = History()
        self._identity = secrets.token_hex(8)
        self._sent: Standing | None = None
        self._loop = asyncio.get_running_loop()
        self._streams: dict[asyncio.Queue[bytes], bool] = {}  # of each page; whether it `shows_all`
        self._later: list[RoundRecord] | None = None  # rounds that came while earlier ones are read; else None

    @property
    def names(self) -> Names:
        """Those of the miners."""
        return self.history.names

    def opened(self, start: RunStart) -> None:
        """Show the directory, and with it the invitation."""
        self.history.opened(start)
        self._reload()

    def started(self, start: RunStart) -> None:
        """Store the data of the run."""
        self.history.started(start)
        self._reload()

    def configured(self, settings: Mapping[str, object]) -> None:
        """Show the settings of this start; config.json has the former ones until a round is committed."""
        self.history.configured(settings)
        self._reload()

    def prolonged(self, seconds: float) -> None:
        """Show the longer time."""
        self.history.prolonged(seconds)
        self._reload()

    def waiting(self, message: str) -> None:
        """Show what the run waits for."""
        self.history.waiting(message)
        self._send_standing()

    def miners_connected(self, hotkeys: Collection[Hotkey]) -> None:
        """Show who is there, and who is back."""
        before = list(self.history.notices)
        self.history.miners_connected(hotkeys)
        self._send_standing()
        if list(self.history.notices) != before:
            self._send_notices()

    def detail(self, line: str) -> None:
        """Leave the line out: the page of the settings reads it from the run's directory."""

    def round_done(self, record: RoundRecord) -> None:
        """Add a round."""
        self.history.updated = time.time()
        if self._later is None:
            update = self.history.add(record)
            self._send("round", update, _TRUSTED)
            self._send("round", replace(update, round=replace(update.round, sample=None)), _OTHERS)
        else:
            self._later.append(record)
            self.history.round_done(record)
        self._send_standing()

    def evaluated_at_stop(self, number: int, loss: float) -> None:
        """Add the loss to the last round. Those of earlier stops are read from the ledger with their rounds."""
        rounds = self.history.rounds
        if rounds and (last := rounds[-1]).round == number:
            rounds.encoded.pop()
            rounds.append(replace(last, val_loss=loss))
            self.history.evaluated_at_stop(number, loss)
            self._reload()

    def notice(self, line: str) -> None:
        """Add a notice. Any thread may call this."""
        self.history.notice(line)
        self._loop.call_soon_threadsafe(self._send_notices)

    def explain(self, line: str) -> None:
        """Add the line as a notice, unless the run is among friends."""
        self.history.explain(line)
        self._loop.call_soon_threadsafe(self._send_notices)

    def announce(self, line: str) -> None:
        """Leave the line out: it is for the operator, and may hold a secret."""

    def named(self, hotkey: Hotkey, name: str) -> None:
        """Show a miner by its name. Any thread may call this, but only one at a time."""
        if changed := self.names.set(hotkey, name):
            self._loop.call_soon_threadsafe(self._send, "names", changed)

    def finished(self, end: RunEnd) -> None:
        """Show how the run has ended."""
        self.history.finished(end)
        self._send_standing()

    def _reload(self) -> None:
        self._sent = self.history.standing
        self._send("reload", None)

    def _send_standing(self) -> None:
        if (standing := self.history.standing) != self._sent:
            self._sent = standing
            self._send("standing", standing)

    def _send_notices(self) -> None:
        self._send("notices", self._notices(), _TRUSTED)

    def _notices(self) -> list[str]:
        return [str(line) for line in [*self.history.notices]]

    def adopt(self, presence: Presence) -> None:
        """Show the state of a run that another process trains, or that none does."""
        before = self.history.presence()
        self.history.adopt(presence)
        if (presence.start, presence.settings) != (before.start, before.settings):
            self._reload()
        self._send_standing()
        if presence.notices != before.notices:
            self._send_notices()

    def forget(self) -> None:
        """Drop all that is known, and disconnect the pages: they may have other rights in the next run."""
        self.history = History()
        self._send("reload", None)
        self._streams.clear()

    def renamed(self, stored: Mapping[Hotkey, str]) -> None:
        """Replace all names by those of `Ledger.names`."""
        before, self.history.names = self.names, Names(stored)
        if self.names.shown != before.shown:
            self._send("names", dict.fromkeys(before.shown, "") | self.names.shown)

    def requested(self) -> None:
        """Called whenever somebody requests the rounds."""

    def begin_reading(self) -> None:
        """Keep new rounds back until `end_reading`, because the earlier ones are being read."""
        self._later = []

    def end_reading(self, earlier: History) -> None:
        """Continue from the history that was read, with the rounds that came meanwhile."""
        live = self.history
        for record in self._later or ():
            earlier.add(record)
            earlier.updated = live.updated
        earlier.names = live.names
        earlier.adopt(live.presence())
        earlier.notices = live.notices
        self.history = earlier
        self._later = None
        self._identity = secrets.token_hex(8)
        self._reload()

    @property
    def folder(self) -> Path:
        """Where the ledger and config.json are read: the run directory, unless it has a `copy`."""
        return self.copy or Path(self.history.start.run_dir)

    @property
    def complete(self) -> bool:
        """Whether the run has started and its earlier rounds are read."""
        return self.history.has_started and self._later is None

    def data(self, *, shows_all: bool = True) -> bytes:
        """Return a `PageData` as JSON; without `shows_all`, it lacks samples, notices and the data set's name."""
        data = replace(
            PageData.of(self.history),
            identity=self._identity,
            now=time.time(),
            complete=self._later is None,
            notices=self._notices(),
        )
        if not shows_all:
            rounds = [msgspec.Raw(msgspec.json.encode(replace(row, sample=None))) for row in self.history.rounds]
            data = replace(data, start=replace(data.start, source=""), notices=[], rounds=rounds, is_partial=True)
        return msgspec.json.encode(data)

    async def events(self, *, shows_all: bool = True) -> AsyncIterator[bytes]:
        """Yield the events from now on, encoded as server-sent events, until the page is too far behind.

        Without `shows_all`, samples and notices are left out.
        """
        queue: asyncio.Queue[bytes] = asyncio.Queue(_WAITING)
        self._streams[queue] = shows_all
        try:
            yield b"retry: 2000\n\n"
            while queue in self._streams or not queue.empty():
                try:
                    async with asyncio.timeout(_SILENCE):
                        event = await queue.get()
                except TimeoutError:
                    event = b": nothing new\n\n"
                yield event  # outside the time limit, which would cancel a reader that is slow to send the event
        finally:
            self._streams.pop(queue, None)

    def _send(self, name: str, value: object, readers: Collection[bool] = _TRUSTED + _OTHERS) -> None:
        """Send an event to the pages whose `shows_all` is among `readers`."""
        if queues := [queue for queue, shows_all in self._streams.items() if shows_all in readers]:
            event = b"event: %s\ndata: %s\n\n" % (name.encode(), msgspec.json.encode(value))
            for queue in queues:
                if queue.full():
                    del self._streams[queue]
                else:
                    queue.put_nowait(event)
