"""What only the process of a run knows: its settings, what it waits for, who is connected, and its notices.

While it lives, it keeps these in a file of the run's directory, so that `fedgpt2 dashboard` shows what its own page
shows. A kill leaves the file behind; so it counts only while a process has the lock of the directory.
"""

import os
import socket
import threading
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import msgspec
import psutil
from msgspec import Struct

from fedgpt2.protocol.round_record import RoundRecord
from fedgpt2.reporting.observe.observer import Absence, Both, Observer, RunStart, Waiting
from fedgpt2.reporting.observe.recent_notices import Notices
from fedgpt2.reporting.observe.view import RunView
from fedgpt2.run.ledger.stored_end import RunEnd
from fedgpt2.system.storage.files import disk_errors, write_parts
from fedgpt2.system.storage.locks import is_in_use
from fedgpt2.types import Hotkey

FILE = "running.json"

_NOTICES = 50


class Wait(Struct, frozen=True):
    """The line and the attributes of a `Waiting`."""

    line: str
    round: int = 0
    awaited: dict[Hotkey, str] = {}
    is_held_up: bool = False
    advice: str = ""


class Presence(Struct, frozen=True, kw_only=True):
    """All that the page shows of a run beside its rounds and its names."""

    start: RunStart
    has_started: bool = True
    end: RunEnd | None = None
    wait: Wait | None = None
    present: list[Hotkey] | None = None  # see `RunView`
    notices: list[str] = []
    settings: dict[str, Any] | None = None  # None: they are those of config.json


@dataclass
class PageView(RunView):
    """The view with the notices and the settings that the page shows."""

    notices: Notices = field(default_factory=lambda: Notices(_NOTICES), compare=False)
    settings: dict[str, Any] | None = None

    def presence(self) -> Presence:
        """Return the present state. Any thread may call this."""
        wait = self.wait
        present = self.present
        return Presence(
            start=self.start,
            has_started=self.has_started,
            end=self.end,
            wait=Wait(str(wait), wait.round, dict(wait.awaited), wait.is_held_up, wait.advice) if wait else None,
            present=None if present is None else sorted(present),
            notices=[str(line) for line in [*self.notices]],
            settings=self.settings,
        )

    def adopt(self, presence: Presence) -> None:
        """Take the state of another view."""
        self.started(presence.start)
        self.has_started = presence.has_started
        self.end = presence.end
        if wait := presence.wait:
            self.wait = Waiting(wait.line, wait.round, wait.awaited, is_held_up=wait.is_held_up, advice=wait.advice)
        self.present = presence.present
        self.notices.clear()
        self.notices.extend(presence.notices)
        self.settings = presence.settings

    def started(self, start: RunStart) -> None:
        """See `Observer`."""
        super().started(start)
        self.notices.set_reader(among_friends=start.among_friends)

    def configured(self, settings: Mapping[str, object]) -> None:
        """See `Observer`."""
        self.settings = dict(settings)

    def notice(self, line: str) -> None:
        """Add a notice, with the names of the miners in it. Any thread may call this."""
        labelled = self.names.within(line)
        self.notices.append(Absence(labelled, line.hotkey) if isinstance(line, Absence) else labelled)

    def explain(self, line: str) -> None:
        """Add the line as a notice, unless the run is among friends."""
        self.notices.explain(self.names.within(line))

    def announce(self, line: str) -> None:
        """Leave the line out: it is for the operator, and may hold a secret."""

    def miners_connected(self, hotkeys: Collection[Hotkey]) -> None:
        """Replace the notice that a miner has left by one that it is back."""
        super().miners_connected(hotkeys)
        for hotkey in self.notices.drop_absences(hotkeys):
            self.notices.append(f"{self.names.label(hotkey)} is back")


class _File(Struct, frozen=True):
    machine: str
    pid: int
    presence: Presence


def read_presence(run_dir: Path) -> Presence | None:
    """Return what the last process of a run has left of itself; None if nothing. Blocking. See `is_running`."""
    found = _read(run_dir)
    return found.presence if found else None


def is_running(run_dir: Path) -> bool:
    """Whether a process has the run open. Blocking. Raises RunDirectoryError."""
    if (is_locked := is_in_use(run_dir)) is not None:
        return is_locked
    found = _read(run_dir)
    return found is not None and (found.machine != socket.gethostname() or psutil.pid_exists(found.pid))


def _read(run_dir: Path) -> _File | None:
    # the file is not flushed, so a power cut can tear it; its process is gone then
    with disk_errors(run_dir / FILE), suppress(FileNotFoundError, msgspec.DecodeError, UnicodeError):
        return msgspec.json.decode((run_dir / FILE).read_bytes(), type=_File)
    return None


@contextmanager
def keeping_presence() -> Iterator[Observer]:
    """Yield an observer that keeps the file up to date once the run is opened; the file is removed at the end."""
    writer = _Writer(PageView())
    thread = threading.Thread(target=writer.keep_writing, name="presence", daemon=True)
    thread.start()
    try:
        yield writer
    finally:
        writer.close()
        thread.join()


class _Writer(Both):
    """Passes the events to a view, and writes that in a thread of its own, so that no round waits for the disk."""

    def __init__(self, view: PageView) -> None:
        super().__init__(view, Observer())
        self._view = view
        self._changed = threading.Event()
        self._is_closed = False

    def event(self, name: str, value: object) -> None:
        super().event(name, value)
        self._changed.set()

    def miners_connected(self, hotkeys: Collection[Hotkey]) -> None:
        self.event("miners_connected", hotkeys)

    def round_done(self, record: RoundRecord) -> None:
        wait = self._view.wait
        self._view.round_done(record)
        if self._view.wait is not wait:
            self._changed.set()

    def close(self) -> None:
        self._is_closed = True
        self._changed.set()

    def keep_writing(self) -> None:
        """Write each new state until `close`, and then remove the file."""
        written = None
        while not self._is_closed:
            self._changed.wait()
            self._changed.clear()
            presence = self._view.presence()
            if presence.start.run_dir and presence != written:
                self._replace(presence)
                written = presence
        if written:
            _remove(Path(written.start.run_dir))

    @staticmethod
    def _replace(presence: Presence) -> None:
        folder = Path(presence.start.run_dir)
        temporary = folder / f".{FILE}.tmp"
        try:
            content = msgspec.json.encode(_File(socket.gethostname(), os.getpid(), presence))
            write_parts(temporary, [content], 0o600, durable=False)
            temporary.replace(folder / FILE)
        except (OSError, UnicodeError):  # the run reports a full disk itself; no file is better than an outdated one
            _remove(folder)


def _remove(run_dir: Path) -> None:
    for name in (FILE, f".{FILE}.tmp"):
        with suppress(OSError):  # without the lock, the file means nothing
            (run_dir / name).unlink()
