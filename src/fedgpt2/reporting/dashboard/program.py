"""Show a run on the live page: one that a validator trains now, or one on disk."""

import asyncio
import math
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress
from functools import partial
from itertools import takewhile
from pathlib import Path
from typing import NamedTuple

from fedgpt2.config import Dashboard
from fedgpt2.errors import PortInUseError, SetupError
from fedgpt2.event_loop import Stop, Stopped, off_loop, until_stopped
from fedgpt2.protocol.round_record import RoundRecord
from fedgpt2.reporting.dashboard.history import History, with_stored_sizes
from fedgpt2.reporting.dashboard.live import LiveRun
from fedgpt2.reporting.dashboard.server import serve
from fedgpt2.reporting.ledger.ledger import Ledger
from fedgpt2.reporting.ledger.stop_losses import records_with_stop_losses
from fedgpt2.reporting.ledger.stored_end import RunEnd, read_outcome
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

    `opened` gets the address of the page when the run is opened. For `has_sites`, see `LiveRun`.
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

    set_up: Callable[[], None] | None = None  # called when the run is opened: before that, it may still be refused
    _unread = 0  # the last round, if no round is read yet
    _reading: asyncio.Task[None] | None = None

    def opened(self, run_dir: str) -> None:
        super().opened(run_dir)
        if self.set_up:
            self.set_up()
            self.set_up = None

    def started(self, start: RunStart) -> None:
        self.opened(start.run_dir)
        super().started(start)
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
    run = LiveRun(folder)
    run.updated = (folder / "ledger.sqlite").stat().st_mtime
    run.started(start)
    run.begin_reading()
    async with serve(run, config) as address:
        opened(address)
        with suppress(Stopped):
            state = await off_loop(_stored, folder, start.run_dir, math.inf)
            run.renamed(state.names)
            run.finished(state.end)
            run.end_reading(await until_stopped(stop, off_loop(read_rounds, folder)))
            run.started(await until_stopped(stop, off_loop(lambda: with_stored_sizes(simple(), folder))))
            run.finished(state.end)
            while True:  # another process may go on with the run
                attempt = state.attempt
                state = await until_stopped(stop, off_loop(_stored, folder, start.run_dir, run.history.round))
                if state.attempt != attempt:  # some rounds were discarded
                    run.end_reading(await until_stopped(stop, off_loop(read_rounds, folder)))
                run.renamed(state.names)
                for record in state.later:
                    if record.round > run.history.round:
                        run.round_done(record)
                run.finished(state.end)
                await until_stopped(stop, asyncio.sleep(_POLL_SECONDS))


def read_rounds(folder: Path, last: int = 0) -> History:
    """Read the rounds of a run up to round `last`, or all if it is 0. Blocking. Raises RunDirectoryError."""
    history = History()
    with closing(Ledger(folder / "ledger.sqlite", reading=True)) as ledger:
        for record in takewhile(lambda record: not last or record.round <= last, records_with_stop_losses(ledger)):
            history.add(record)
    return history


class _Stored(NamedTuple):
    """What may change in the ledger of a run that another process trains."""

    attempt: int  # a validator raises it when it discards rounds
    names: dict[Hotkey, str]
    later: list[RoundRecord]
    end: RunEnd | None


def _stored(folder: Path, run_dir: str, last: float) -> _Stored:
    """Read the ledger in `folder`, with the rounds after the `last` one, in order."""
    with closing(Ledger(folder / "ledger.sqlite", reading=True)) as ledger:
        later = [*takewhile(lambda record: record.round > last, ledger.newest())][::-1]
        return _Stored(ledger.attempt(), ledger.names(), later, read_outcome(ledger, run_dir))
