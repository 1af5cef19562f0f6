"""Show a run on the live page: one that a validator trains now, or one on disk."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from pathlib import Path

from msgspec.structs import replace

from fedgpt2.config import Dashboard
from fedgpt2.errors import PortInUseError, RunDirectoryError, SetupError
from fedgpt2.event_loop import Stop, Stopped, cancel_all, off_loop, until_stopped
from fedgpt2.protocol.round_record import RoundRecord
from fedgpt2.reporting.dashboard.history import History
from fedgpt2.reporting.dashboard.live_run import LiveRun
from fedgpt2.reporting.dashboard.live_status import Presence, Wait, keeping_presence
from fedgpt2.reporting.dashboard.server import serve
from fedgpt2.reporting.dashboard.stored_run import Stored, read_rounds, read_stored
from fedgpt2.reporting.observe.observer import Both, Observer, RunStart
from fedgpt2.setting_fields import Auto

_POLL_SECONDS = 1.0  # between two looks at a run on disk


@asynccontextmanager
async def watched(
    config: Dashboard, shown: Observer, opened: Callable[[str], None] | None = None, *, has_sites: bool = False
) -> AsyncIterator[Observer]:
    """Serve the live page; yields an observer that passes all events to it and to `shown`.

    `opened` gets the address of the page when the run is opened. For `has_sites`, see `LiveRun`.
    If the page cannot be served, a lasting line says so. Then, and with port 0, `fedgpt2 dashboard` still shows it.
    """
    async with AsyncExitStack() as stack:
        observer = shown
        if config.port:
            run = _TrainedRun(has_sites=has_sites)
            try:
                address = await _serve_somewhere(run, config, stack, shown.announce)
                run.set_up = partial(_announce, address, shown, opened)
                observer = Both(shown, run)
            except SetupError as error:
                shown.announce(f"no live page: {error}")
        yield Both(observer, stack.enter_context(keeping_presence()))


async def _serve_somewhere(run: LiveRun, config: Dashboard, stack: AsyncExitStack, say: Callable[[str], None]) -> str:
    """Serve the page until `stack` is closed, and return its address. A default port in use gives way to a free one."""
    try:
        return await stack.enter_async_context(serve(run, config))
    except PortInUseError:
        if not isinstance(config.port, Auto):
            raise
    say(f"port {config.port} is in use, perhaps by another run, so this page has another address")
    return await stack.enter_async_context(serve(run, Dashboard(0, config.host)))


def _announce(address: str, shown: Observer, opened: Callable[[str], None] | None) -> None:
    shown.announce(f"live page: {address}")
    if opened:
        opened(address)


class _TrainedRun(LiveRun):
    """A run that this process trains.

    If it is resumed, its rounds are read from the ledger when they are first requested, because there may be many.
    """

    set_up: Callable[[], None] | None = None  # called when the run is opened: before that, it may still be refused
    _unread = 0  # the last round, if no round is read yet
    _reading: asyncio.Task[None] | None = None

    def opened(self, start: RunStart) -> None:
        super().opened(start)
        self._recall(start.resumed_after)

    def started(self, start: RunStart) -> None:
        super().started(start)
        self._recall(start.resumed_after)

    def _recall(self, last: int) -> None:
        """Let the page have the rounds up to `last`, in place of those that a start may have discarded."""
        if self.set_up:
            self.set_up()
            self.set_up = None
        if self._reading:
            self._reading.cancel()
        self._unread = last
        if last:
            self.begin_reading()
        elif self.history.rounds or self._later is not None:
            self.begin_reading()
            self.end_reading(History())

    def round_done(self, record: RoundRecord) -> None:
        super().round_done(record)
        if self._unread:
            self.begin_reading()  # forgets this round, too: it is in the ledger
            self._unread = record.round

    def requested(self) -> None:
        if self._unread:
            self._reading = asyncio.create_task(self._read(self.folder, self._unread))
            self._unread = 0

    async def _read(self, folder: Path, last: int) -> None:
        try:
            self.end_reading(await off_loop(read_rounds, folder, last))
        except SetupError as error:
            self.end_reading(History())
            self.notice(f"earlier rounds are not shown: {error}")


SimpleLosses = Callable[[], tuple[float, float] | None]
"""Returns the losses of a unigram and a bigram model of a run's data, if that is at hand. It may take long."""


async def show_run(
    run_dir: Path,
    config: Dashboard,
    stop: Stop,
    opened: Callable[[str], None],
    *,
    say: Callable[[str], None] = print,
    simple: SimpleLosses = lambda: None,
    copy: Path | None = None,
) -> None:
    """Serve the page of the run in `run_dir` until `stop` is set. It follows what other processes do with the run.

    `opened`: gets the address of the page.
    `say`: gets a line if that is not the usual one.
    `simple`: is called in a thread, once for each run.
    `copy`: see `read_stored`.

    Raises SetupError if the page cannot be served, and RunDirectoryError if the run is damaged at first.
    """
    followed = _FollowedRun(run_dir, copy, simple)
    async with AsyncExitStack() as stack:
        stack.push_async_callback(followed.close)
        stored = await off_loop(read_stored, run_dir, copy)
        followed.run.begin_reading()
        followed.adopt(stored)
        opened(await _serve_somewhere(followed.run, config, stack, say))
        with suppress(Stopped):
            await until_stopped(stop, followed.follow())


class _FollowedRun:
    """Keeps a `LiveRun` equal to the run in a directory."""

    def __init__(self, run_dir: Path, copy: Path | None, simple: SimpleLosses) -> None:
        self.run = LiveRun()
        self._run_dir = run_dir
        self._copy = copy
        self._simple = simple
        self._run_id = ""
        self._shown: Stored | None = None  # whose rounds the page has
        self._losses: dict[str, asyncio.Task[tuple[float, float] | None]] = {}  # of `simple`, by the run's id

    async def follow(self) -> None:
        """Look at the directory until cancelled. Raises RunDirectoryError if the first look fails."""
        await self._look()
        while True:
            await asyncio.sleep(_POLL_SECONDS)
            try:
                await self._look()
            except RunDirectoryError as error:  # somebody is replacing the run
                self._lose(str(error))

    async def close(self) -> None:
        """Stop waiting for the simple models."""
        await cancel_all(list(self._losses.values()))

    def adopt(self, stored: Stored) -> None:
        """Show all but the rounds."""
        run = self.run
        self._run_id = stored.run_id
        run.has_sites = stored.has_sites
        run.copy = stored.copy
        run.renamed(stored.names)
        start = stored.presence.start
        if start.unigram_loss is None and stored.round:
            if stored.run_id not in self._losses:
                self._losses[stored.run_id] = asyncio.create_task(off_loop(self._simple))
            fitting = self._losses[stored.run_id]
            if fitting.done() and (losses := fitting.result()):
                start = replace(start, unigram_loss=losses[0], bigram_loss=losses[1])
        run.adopt(replace(stored.presence, start=start))

    async def _look(self) -> None:
        run = self.run
        shown = self._shown
        stored = await off_loop(read_stored, self._run_dir, self._copy, shown.round if shown else None)
        if shown and stored.continues(shown):
            for record in stored.later:
                run.round_done(record)
            self.adopt(stored)
        else:
            rounds = await off_loop(read_rounds, stored.copy or self._run_dir, stored.round)
            if stored.run_id != self._run_id:
                run.forget()
            self.adopt(stored)
            run.end_reading(rounds)
        self._shown = stored

    def _lose(self, why: str) -> None:
        if self._shown:
            self._shown = None
            self.run.forget()
        start = RunStart(run_dir=str(self._run_dir))
        self.run.adopt(Presence(start=start, has_started=False, wait=Wait(why, is_held_up=True)))
