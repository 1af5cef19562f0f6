"""Show a run on the live page: one that a validator trains now, or one on disk."""

import asyncio
import math
from collections import defaultdict, deque
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress
from functools import partial
from itertools import takewhile
from pathlib import Path
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from fedgpt2.config import Dashboard
from fedgpt2.errors import PortInUseError, SetupError, UsageError
from fedgpt2.event_loop import Stop, Stopped, off_loop, until_stopped
from fedgpt2.protocol.round_record import MinerRecord, RoundRecord
from fedgpt2.reporting.dashboard.history import History, with_stored_sizes
from fedgpt2.reporting.dashboard.live import LiveRun, PageData
from fedgpt2.reporting.dashboard.server import LAST_ROUNDS, POLICY, PUBLIC_TEXTS, assets, explanations, serve
from fedgpt2.reporting.ledger.ledger import Ledger
from fedgpt2.reporting.ledger.stored_end import RunEnd, read_outcome, records_with_stop_losses
from fedgpt2.reporting.observe.observer import Both, Observer, RunStart
from fedgpt2.reporting.observe.text import Names
from fedgpt2.settings import Auto
from fedgpt2.system.storage.files import disk_errors, write_durably
from fedgpt2.types import Hotkey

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

    def opened(self, start: RunStart) -> None:
        super().opened(start)
        if self.set_up:
            self.set_up()
            self.set_up = None

    def started(self, start: RunStart) -> None:
        self.opened(start)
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


# --- Write the page of a run as files for any web host.
#     index.html assets/    the same page that a validator serves
#     page.json             the rounds and the table of miners, see `live.PageData`
#     miners/N.json         ratings and last rounds of the miner in row N of that table, from 0
# The files hold hotkeys, names and numbers. They lack all that may be private: addresses, paths, settings, notices, the
# details of errors, and the model's samples, which may repeat the text.

_MARK = b'<meta name="fedgpt2" content="static">'  # tells the scripts that there is no server
_OF_RESULT = ("status", "fault", "reason", "verdict", "unpaid")
_OF_WORK = ("claimed_loss", "sent", "committed", "rating", "sigma", "pay", "weight")


def write_page(folder: Path, start: RunStart, out: Path) -> None:
    """Write the page of the run in `folder` to the folder `out`, over an earlier page. Blocking.

    Raises UsageError if `out` holds something else, and RunDirectoryError for a damaged ledger or a failed write.
    """
    _check_target(out)
    files = {f"assets/{name}": body for name, body in assets().items()}
    page = files.pop("assets/index.html")
    policy = f'<meta http-equiv="Content-Security-Policy" content="{POLICY}">'.encode()
    index = page.replace(b"<title>", b"\n    ".join([_MARK, policy, b"<title>"]))
    for name, body in {**files, **_data_files(folder, start), "index.html": index}.items():
        with disk_errors(out):
            (out / name).parent.mkdir(parents=True, exist_ok=True)
        write_durably(out / name, body)


def _check_target(out: Path) -> None:
    """Refuse a folder whose other files would be published, such as the run's. Hidden ones, like .git, may be there."""
    index = out / "index.html"
    if not out.exists() or (index.is_file() and _MARK in index.read_bytes()):
        return
    if not out.is_dir() or any(not each.name.startswith(".") for each in out.iterdir()):
        raise UsageError(f"--out {out}: holds something else than a run's page; name a new or empty folder")


def _data_files(folder: Path, start: RunStart) -> dict[str, bytes]:
    """Return the content of page.json and of the miners' files, by name."""
    last_rounds: defaultdict[str, deque[object]] = defaultdict(lambda: deque(maxlen=LAST_ROUNDS))
    with closing(Ledger(folder / "ledger.sqlite", reading=True)) as ledger:
        history = History(with_stored_sizes(_public_start(start), folder), names=Names(ledger.names()))
        for record in records_with_stop_losses(ledger):
            history.add(_public_round(record))
            for miner in record.miners:
                last_rounds[miner.hotkey].appendleft(_miner_round(record, miner))
        history.end = read_outcome(ledger)
    history.waiting("a saved copy")
    updated = max(file.stat().st_mtime for file in folder.glob("ledger.sqlite*") if not file.name.endswith("-shm"))
    data = PageData.of(history, updated=updated)
    files = {"page.json": msgspec.json.encode({"run": data, **explanations()})}
    for row, hotkey in enumerate(history.miners):
        details = {"series": history.series[hotkey].columns(), "rounds": list(last_rounds[hotkey])}
        files[f"miners/{row}.json"] = msgspec.json.encode(details)
    return files


def _public_start(start: RunStart) -> RunStart:
    return RunStart(
        model=start.model,
        source=start.source if start.source in PUBLIC_TEXTS else "",
        rounds=start.rounds,
        tokens=start.tokens,
        unigram_loss=start.unigram_loss,
        bigram_loss=start.bigram_loss,
        among_friends=start.among_friends,
    )


def _public_round(record: RoundRecord) -> RoundRecord:
    direct = record.is_direct  # then the detail only counts the steps
    miners = tuple(
        replace(miner, axon=miner.hotkey, detail=miner.detail if direct else None) for miner in record.miners
    )
    return replace(record, miners=miners, sample=None)


def _miner_round(record: RoundRecord, miner: MinerRecord) -> Mapping[str, object]:
    """Return the public part of a `server.MinerRound`."""
    public = {name: getattr(miner, name) for name in (*_OF_RESULT, *_OF_WORK)}
    return {"round": record.round, "applied": record.applied, "record": public}
