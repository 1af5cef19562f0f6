"""Collect the events of a run, and send them to all open pages as server-sent events.

A page first opens the stream of events and then fetches the whole history, so that it misses no round. It does both
again whenever the connection was interrupted.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Collection, Mapping
from pathlib import Path

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from fedgpt2.protocol.round_record import RoundRecord
from fedgpt2.reporting.dashboard.history import PHASES, History, MinerRow, Pace, RoundRow, Standing
from fedgpt2.reporting.ledger.stored_end import RunEnd
from fedgpt2.reporting.observe.board import Notices
from fedgpt2.reporting.observe.observer import Observer, RunStart
from fedgpt2.reporting.observe.text import Names
from fedgpt2.reporting.observe.view import SiteRow
from fedgpt2.types import Hotkey

_WAITING = 64  # events that a slow page may be behind before it is disconnected; it then connects again
_SILENCE = 15.0  # seconds after which a line without meaning is sent, so that proxies keep the connection
_NOTICES = 50
_TRUSTED = (True,)  # readers, by their `shows_all`
_OTHERS = (False,)


class PageData(Struct, frozen=True, kw_only=True):
    """All data of a run that a page needs to draw itself; the rows are arrays, whose fields `columns` names."""

    start: RunStart
    standing: Standing
    updated: float | None  # Unix time at which the last round ended
    complete: bool = True  # False while earlier rounds are being read from the disk
    initial_loss: float | None
    columns: dict[str, tuple[str, ...]]
    phases: tuple[str, ...]
    rounds: list[msgspec.Raw]  # each a `RoundRow`
    miners: list[MinerRow]
    names: dict[str, str]  # by hotkey, see `Names.shown`
    notices: list[str] = []
    pace: Pace
    now: float | None = None  # Unix time of the validator that trains the run; the browser's clock may differ
    sites: list[SiteRow] = []

    @classmethod
    def of(cls, history: History, *, updated: float | None) -> "PageData":
        """Return the data of a history that is complete, without notices."""
        return cls(
            start=history.start,
            standing=history.standing,
            updated=updated,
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
    """The run that the page shows. Use it on the event loop's thread."""

    def __init__(self, folder: Path | None = None, *, has_sites: bool = False) -> None:
        """`folder`: see the property.

        `has_sites`: whether the host is a site, of whose files other readers of the page must learn nothing.
        """
        self.has_sites = has_sites
        self._folder = folder
        self.history = History()
        self.updated: float | None = None  # Unix time at which the last round ended
        self._sent: Standing | None = None
        self._loop = asyncio.get_running_loop()
        self._notices = Notices(_NOTICES)
        self._streams: dict[asyncio.Queue[bytes], bool] = {}  # of each page; whether it `shows_all`
        self._later: list[RoundRecord] | None = None  # rounds that came while earlier ones are read; else None

    # --- events of the run ---

    @property
    def names(self) -> Names:
        """Those of the miners."""
        return self.history.names

    def opened(self, start: RunStart) -> None:
        """Show the directory, and with it the invitation."""
        self.history.start = start
        self._send("reload", None)

    def started(self, start: RunStart) -> None:
        """Store the data of the run."""
        self.history.started(start)
        self._notices.set_reader(among_friends=start.among_friends)
        self._sent = self.history.standing
        self._send("reload", None)

    def waiting(self, message: str) -> None:
        """Show what the run waits for."""
        self.history.waiting(message)
        self._send_standing()

    def miners_connected(self, hotkeys: Collection[Hotkey]) -> None:
        """Show who is there while the run waits for the others."""
        if not self.history.has_started:
            self.history.miners_connected(hotkeys)

    def detail(self, line: str) -> None:
        """Leave the line out: the page of the settings reads it from the run's directory."""

    def round_done(self, record: RoundRecord) -> None:
        """Add a round."""
        self.updated = time.time()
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
            self._send("reload", None)

    def notice(self, line: str) -> None:
        """Add a notice. Any thread may call this."""
        line = self.names.within(line)
        self._notices.append(line)
        self._loop.call_soon_threadsafe(self._send, "notice", line, _TRUSTED)

    def explain(self, line: str) -> None:
        """Add the line as a notice, unless the run is among friends."""
        line = self.names.within(line)
        if self._notices.explain(line):
            self._loop.call_soon_threadsafe(self._send, "notice", line, _TRUSTED)

    def announce(self, line: str) -> None:
        """Leave the line out: it is for the operator, and may hold a secret."""

    def named(self, hotkey: Hotkey, name: str) -> None:
        """Show a miner by its name. Any thread may call this, but only one at a time."""
        if changed := self.names.set(hotkey, name):
            self._loop.call_soon_threadsafe(self._send, "names", changed)

    def finished(self, end: RunEnd | None) -> None:
        """Show how the run has ended; None: it goes on again."""
        self.history.end = end
        self._send_standing()

    def _send_standing(self) -> None:
        if (standing := self.history.standing) != self._sent:
            self._sent = standing
            self._send("standing", standing)

    # --- earlier rounds ---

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
        earlier.names = live.names
        earlier.started(live.start)
        earlier.wait = live.wait
        earlier.end = live.end
        self.history = earlier
        self._later = None
        self._send("reload", None)

    def renamed(self, stored: Mapping[Hotkey, str]) -> None:
        """Replace all names by those of `Ledger.names`."""
        before, self.history.names = self.names, Names(stored)
        if self.names.shown != before.shown:
            self._send("names", dict.fromkeys(before.shown, "") | self.names.shown)

    # --- pages ---

    @property
    def folder(self) -> Path:
        """Where the ledger and config.json are read: the run directory, unless another folder was given."""
        return self._folder or Path(self.history.start.run_dir)

    @property
    def complete(self) -> bool:
        """Whether the run has started and its earlier rounds are read."""
        return self.history.has_started and self._later is None

    def data(self, *, shows_all: bool = True) -> bytes:
        """Return a `PageData` as JSON; without `shows_all`, it lacks samples, notices and the data set's name."""
        data = PageData.of(self.history, updated=self.updated)
        now = None if self._folder else time.time()
        data = replace(
            data,
            now=now,
            complete=self._later is None,
            notices=list(self._notices),
        )
        if not shows_all:
            rounds = [msgspec.Raw(msgspec.json.encode(replace(row, sample=None))) for row in self.history.rounds]
            data = replace(data, start=replace(data.start, source=""), notices=[], rounds=rounds)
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
