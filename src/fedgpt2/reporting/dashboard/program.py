"""Show a run on the live page: one that a validator trains now, or one on disk."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress
from functools import partial
from itertools import takewhile
from pathlib import Path

from msgspec.structs import replace

from fedgpt2.config import Dashboard
from fedgpt2.errors import PortInUseError, SetupError
from fedgpt2.event_loop import Stop, Stopped, off_loop, until_stopped
from fedgpt2.protocol.round_record import RoundRecord
from fedgpt2.reporting.dashboard.history import History
from fedgpt2.reporting.dashboard.live import LiveRun
from fedgpt2.reporting.dashboard.server import serve
from fedgpt2.reporting.ledger.ledger import Ledger
from fedgpt2.reporting.ledger.stop_losses import records_with_stop_losses
from fedgpt2.reporting.observe.observer import Both, Observer, RunStart
from fedgpt2.settings import Auto
from fedgpt2.types import Hotkey

__all__ = ["show_run", "watched"]

_POLL_SECONDS = 3.0  # between two looks for new rounds of a run that another process trains


@asynccontextmanager
async def watched(
    config: Dashboard, shown: Observer, opened: Callable[[str], None] | None = None, *, has_sites: bool = False
) -> AsyncIterator[Observer]:
    """Serve the live page; yields an observer that passes all events to it and to `shown`.

    `opened` gets the address of the page when the run is set up. For `has_sites`, see `LiveRun`.
    If the page cannot be served, a lasting line says so. Then, and with port 0, `shown` itself is yielded.
    """
    async with AsyncExitStack() as stack:
        run = _TrainedRun(has_sites=has_sites)
        observer = shown
        if config.port:
            try:
                address = await _serve_somewhere(run, config, stack, shown)
                run.set_up = partial(_announce, address, shown, opened)
                observer = Both(shown, run)
            except SetupError as error:
                shown.announce(f"no live page: {error}")
        yield observer


async def _serve_somewhere(run: LiveRun, config: Dashboard, stack: AsyncExitStack, shown: Observer) -> str:
    """Serve the page until `stack` is closed, and return its address. A default port in use gives way to a free one."""
    try:
        return await stack.enter_async_context(serve(run, config))
    except PortInUseError:
        if not isinstance(config.port, Auto):
            raise
    shown.announce(f"port {config.port} is in use, perhaps by another run, so this run's page has another address")
    return await stack.enter_async_context(serve(run, Dashboard(0, config.host)))


def _announce(address: str, shown: Observer, opened: Callable[[str], None] | None) -> None:
    shown.announce(f"live page: {address}")
    if opened:
        opened(address)


class _TrainedRun(LiveRun):
    """A run that this process trains.

    If it is resumed, its rounds are read from the ledger when they are first requested, because there may be many.
    """

    set_up: Callable[[], None] | None = None  # called when the run is set up: before that, it may still be refused
    _unread = 0  # the last round, if no round is read yet
    _reading: asyncio.Task[None] | None = None

    def started(self, start: RunStart) -> None:
        super().started(start)
        if self.set_up:
            self.set_up()
        if start.resumed_after:
            self.begin_reading()
            self._unread = start.resumed_after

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


async def show_run(
    start: RunStart,
    config: Dashboard,
    stop: Stop,
    opened: Callable[[str], None],
    simple: Callable[[], RunStart],
    folder: Path | None = None,
) -> None:
    """Serve the page of a run on disk until `stop` is set; `opened` gets the address of the page.

    `simple` returns `start` with the losses of simple models; it may take long. Rounds that another process adds to the
    run appear on the page. Raises SetupError if the page cannot be served, and RunDirectoryError for a damaged ledger.
    `folder`: where the run's files are read, if not in `start.run_dir`.
    """
    folder = folder or Path(start.run_dir)
    run = LiveRun("from disk", folder)
    run.updated = (folder / "ledger.sqlite").stat().st_mtime
    run.started(start)
    run.begin_reading()
    async with serve(run, config) as address:
        opened(address)
        with suppress(Stopped):
            attempt = await off_loop(_attempt, folder)
            run.renamed(await off_loop(_names, folder))
            run.end_reading(await until_stopped(stop, off_loop(read_rounds, folder)))
            run.started(await until_stopped(stop, off_loop(lambda: _with_size(simple(), folder))))
            while True:  # another process may go on with the run
                await until_stopped(stop, asyncio.sleep(_POLL_SECONDS))
                if attempt != (attempt := await off_loop(_attempt, folder)):  # some rounds were discarded
                    run.end_reading(await until_stopped(stop, off_loop(read_rounds, folder)))
                run.renamed(await off_loop(_names, folder))
                last = run.history.rounds[-1].round if run.history.rounds else 0
                for record in await until_stopped(stop, off_loop(_later, folder, last)):
                    run.round_done(record)


def read_rounds(folder: Path, last: int = 0) -> History:
    """Read the rounds of a run up to round `last`, or all if it is 0. Blocking. Raises RunDirectoryError."""
    history = History()
    with closing(Ledger(folder / "ledger.sqlite", reading=True)) as ledger:
        for record in takewhile(lambda record: not last or record.round <= last, records_with_stop_losses(ledger)):
            history.add(record)
    return history


def _with_size(start: RunStart, folder: Path) -> RunStart:
    """Add the size of the text, if the run has stored it."""
    with closing(Ledger(folder / "ledger.sqlite", reading=True)) as ledger:
        return replace(start, text_tokens=int(ledger.meta("text_tokens") or 0))


def _attempt(folder: Path) -> int:
    """Return the run's attempt number, which a validator raises when it discards rounds."""
    with closing(Ledger(folder / "ledger.sqlite", reading=True)) as ledger:
        return ledger.attempt()


def _names(folder: Path) -> dict[Hotkey, str]:
    with closing(Ledger(folder / "ledger.sqlite", reading=True)) as ledger:
        return ledger.names()


def _later(folder: Path, last: int) -> list[RoundRecord]:
    """Read the rounds after round `last`, in order."""
    with closing(Ledger(folder / "ledger.sqlite", reading=True)) as ledger:
        return [*takewhile(lambda record: record.round > last, ledger.newest())][::-1]
