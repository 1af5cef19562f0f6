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
from fedgpt2.reporting.dashboard.history import PHASES, History, MinerRow, Pace, RoundRow
from fedgpt2.reporting.observe.names import Names
from fedgpt2.reporting.observe.notices import Notices
from fedgpt2.reporting.observe.observer import Observer, RunEnd, RunStart
from fedgpt2.reporting.observe.sites import SiteRow
from fedgpt2.reporting.observe.text import outlasts
from fedgpt2.types import Hotkey

__all__ = ["LiveRun", "PageData"]

_WAITING = 64  # events that a slow page may be behind before it is disconnected; it then connects again
_SILENCE = 15.0  # seconds after which a line without meaning is sent, so that proxies keep the connection
_NOTICES = 50
_TRUSTED = (True,)  # readers, by their `shows_all`
_OTHERS = (False,)


class PageData(Struct, frozen=True, kw_only=True):
    """All data of a run that a page needs to draw itself; the rows are arrays, whose fields `columns` names."""

    start: RunStart
    state: str
    updated: float | None  # Unix time at which the last round ended
    ended: bool = False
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
    awaited: list[str] = []  # hotkeys of the miners that `state` names
    sites: list[SiteRow] = []

    @classmethod
    def of(cls, history: History, names: Names, *, state: str, updated: float | None) -> "PageData":
        """Return the data of a history that is complete, without notices."""
        return cls(
            start=history.start,
            state=state,
            updated=updated,
            initial_loss=history.initial_loss,
            columns=_COLUMNS,
            phases=PHASES,
            rounds=history.rounds.encoded,
            miners=list(history.miners.values()),
            names=names.shown,
            pace=history.pace,
            sites=history.sites,
        )


_COLUMNS = {"rounds": RoundRow.__struct_fields__, "miners": MinerRow.__struct_fields__}


class LiveRun(Observer):
    """The run that the page shows. Use it on the event loop's thread."""

    def __init__(self, usual: str = "training", folder: Path | None = None, *, has_sites: bool = False) -> None:
        """`usual`: what the page says about the run unless it waits; `folder`: see the property.

        `has_sites`: whether the host is a site, of whose files other readers of the page must learn nothing.
        """
        self.has_sites = has_sites
        self._folder = folder
        self.history = History()
        self.names = Names()
        self.updated: float | None = None  # Unix time at which the last round ended
        self.ended = False
        self.state = "starting"  # what the run does or waits for
        self._usual = usual
        self._awaited: list[str] = []
        self._loop = asyncio.get_running_loop()
        self._notices = Notices(_NOTICES)
        self._streams: dict[asyncio.Queue[bytes], bool] = {}  # of each page; whether it `shows_all`
        self._later: list[RoundRecord] | None = None  # rounds that came while earlier ones are read; else None

    # --- events of the run ---

    def started(self, start: RunStart) -> None:
        """Store the data of the run."""
        self.history.start = start
        self.names.recall(start.hotkeys)
        self._notices.set_reader(among_friends=start.among_friends)
        self.state = self._usual
        self._send("reload", None)

    def waiting(self, message: str) -> None:
        """Show what the run waits for."""
        self.state, awaited = self.names.awaited(message)
        self._send("state", self.state)
        if awaited != self._awaited:
            self._send("awaited", awaited)
        self._awaited = awaited

    def round_done(self, record: RoundRecord) -> None:
        """Add a round."""
        self.updated = time.time()
        self.names.locate(record.miners)
        if self._later is None:
            update = self.history.add(record)
            self._send("round", update, _TRUSTED)
            self._send("round", replace(update, round=replace(update.round, sample=None)), _OTHERS)
        else:
            self._later.append(record)
        if self.state != self._usual and not outlasts(self.state, record):
            self.waiting(self._usual)

    def evaluated_at_stop(self, number: int, loss: float) -> None:
        """Add the loss to the last round. Those of earlier stops are read from the ledger with their rounds."""
        rounds = self.history.rounds
        if rounds and (last := rounds[-1]).round == number:
            rounds.encoded.pop()
            rounds.append(replace(last, val_loss=loss))
            self.history.held_out_loss = loss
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

    def finished(self, end: RunEnd) -> None:
        """Show that the run is over."""
        self.ended, self.state = True, f"over after round {end.rounds}"
        self._send("finished", self.state)

    # --- earlier rounds ---

    def requested(self) -> None:
        """Called whenever somebody requests the rounds."""

    def begin_reading(self) -> None:
        """Keep new rounds back until `end_reading`, because the earlier ones are being read."""
        self._later = []

    def end_reading(self, earlier: History) -> None:
        """Continue from the history that was read, with the rounds that came meanwhile."""
        earlier.start = self.history.start
        self.history, later, self._later = earlier, self._later or [], None
        for record in later:
            self.history.add(record)
        self._send("reload", None)

    def renamed(self, stored: Mapping[Hotkey, str]) -> None:
        """Replace all names by those of `Ledger.names`."""
        before, self.names = self.names, Names(stored)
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
        return bool(self.history.start.run_dir) and self._later is None

    def data(self, *, shows_all: bool = True) -> bytes:
        """Return a `PageData` as JSON; without `shows_all`, it lacks samples, notices and the data set's name."""
        data = PageData.of(self.history, self.names, state=self.state, updated=self.updated)
        now = None if self._folder else time.time()
        data = replace(
            data,
            now=now,
            awaited=self._awaited,
            ended=self.ended,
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
