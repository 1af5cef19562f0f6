"""Keep the exact checks that were open at the last checkpoint, because a restart returns to that round. Blocking.

    checks/HOTKEY.ROUND.json   a drawn step; ROUND is `HeldCheck.since`
    checks/DIGEST              the broadcast weights that it names, or its uploaded state, by their BLAKE3

Until the next checkpoint, the files also get what a miner could not send again after a crash: a state that arrives, and
a step that replaces the drawn one. Such a step stands for the whole stake, so it can also settle the earlier draw.
"""

import logging
import threading
from collections.abc import Callable, Mapping
from pathlib import Path

import msgspec
import numpy as np
import torch

from fedgpt2.model.flat_state import FlatState
from fedgpt2.protocol.digests import blob_digest
from fedgpt2.protocol.messages import Order
from fedgpt2.protocol.step_log import LoggedStep, StepLog
from fedgpt2.protocol.work_log import LogRequest
from fedgpt2.run.directory import RunDirectory
from fedgpt2.system.storage.files import disk_errors, replace_durably, write_durably
from fedgpt2.types import Hotkey
from fedgpt2.validator.audit.exact import DrawnStep
from fedgpt2.validator.audit.open_checks import HeldCheck, OpenChecks, upload_for

_LOGGER = logging.getLogger(__name__)


class _Stored(msgspec.Struct, frozen=True):
    """A `HeldCheck` as JSON."""

    order: Order
    request: LogRequest
    steps: list[LoggedStep]
    sketches: list[list[float]]
    step: int
    base: str | None  # the name of its file
    reach: float
    is_excused: bool
    since: int


class KeptChecks:
    """The open exact checks of a run, with their files."""

    def __init__(self, directory: RunDirectory) -> None:
        """Begin without checks. From now on, each checkpoint of `directory` saves the open ones."""
        self.open = OpenChecks()
        self.files = CheckFiles(directory.path / "checks")
        self._allocate = directory.buffers.take
        directory.companion = self

    def restore(self, listed: Mapping[Hotkey, int], leader: str) -> None:
        """Replace the open checks by the stored ones. The arguments are those of `CheckFiles.load`."""
        self.open = OpenChecks(self.files.load(listed, leader, self._allocate))

    def save(self) -> None:
        """Write the open checks for a new checkpoint."""
        self.files.save(self.open.held)

    def prune(self) -> None:
        """Remove the files of all other checks."""
        self.files.prune()


class CheckFiles:
    """The stored checks of a run. Any thread may call the methods, which raise DiskFullError or RunDirectoryError."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._lock = threading.Lock()
        self._needed: set[str | None] = set()  # the names of the files that the newest checkpoint needs

    def save(self, held: Mapping[Hotkey, HeldCheck]) -> None:
        """Write the checks of a new checkpoint."""
        with self._lock, disk_errors(self._folder):
            self._needed.clear()
            for check in held.values():
                self._folder.mkdir(exist_ok=True)
                self._write(check)

    def prune(self) -> None:
        """Remove the files of all other checks, once the checkpoint of the last `save` is committed."""
        with self._lock, disk_errors(self._folder):
            for path in self._folder.glob("*"):
                if path.name not in self._needed:
                    path.unlink()

    def note_draw(self, check: HeldCheck) -> None:
        """Write a new `check` if it replaces a stored one. Call it before its miner learns of the draw."""
        with self._lock:
            if self._path(check).exists():
                self._write(check)

    def note_upload(self, check: HeldCheck) -> None:
        """Write the complete state of `check`, if that is stored. Call it before its miner is told that it may go."""
        with self._lock:
            if self._path(check).exists():
                self._write_blob(check.upload.buffer)

    def load(
        self, listed: Mapping[Hotkey, int], leader: str, allocate: Callable[[int], memoryview]
    ) -> dict[Hotkey, HeldCheck]:
        """Return the stored checks that are still open; damaged ones are left out with a warning.

        `listed`: the ranking's open checks, with the rounds of their draws.
        `leader`: of the run. Another one's checks are left out, because their miners may have uploaded and gone.
        `allocate`: returns a buffer for a state.
        """
        held = {}
        for hotkey, number in listed.items():
            for path in sorted(self._folder.glob(f"{hotkey}.*.json")):
                try:
                    stored = msgspec.json.decode(path.read_bytes(), type=_Stored)
                    if stored.order.sender == leader and stored.since <= number <= stored.order.round:
                        held[hotkey] = self._check_of(stored, number, allocate)
                except (OSError, ValueError, msgspec.DecodeError) as error:
                    _LOGGER.warning("the exact check in %s cannot be read, and is cancelled: %s", path, error)
        return held

    def _path(self, check: HeldCheck) -> Path:
        return self._folder / f"{check.drawn.order.receiver}.{check.since}.json"

    def _write(self, check: HeldCheck) -> None:
        order, request, log, step = check.drawn
        base = None if check.base is None else self._write_blob(check.base.flat.view(torch.uint8).numpy().data)
        if check.upload.is_complete:
            self._write_blob(check.upload.buffer)
        sketches = log.sketches.tolist()
        stored = _Stored(order, request, [*log.steps], sketches, step, base, check.reach, check.is_excused, check.since)
        write_durably(self._path(check), msgspec.json.encode(stored))
        self._needed |= {self._path(check).name, base, check.upload.digest}

    def _check_of(self, stored: _Stored, number: int, allocate: Callable[[int], memoryview]) -> HeldCheck:
        drawn = DrawnStep(stored.order, stored.request, StepLog(stored.steps, np.array(stored.sketches)), stored.step)
        base = None
        if stored.base:
            values = torch.frombuffer(self._read_blob(stored.base), dtype=torch.float32)
            base = FlatState(stored.order.model.schema(), values)
        upload = upload_for(drawn, allocate)
        if (self._folder / upload.digest).exists():
            # A miner may name the digest of any file here. That must lose its check, and not count as damage.
            upload.add(self._read_blob(upload.digest)[: upload.buffer.nbytes])
        return HeldCheck(drawn, base, stored.reach, stored.is_excused, upload, number, stored.since)

    def _write_blob(self, data: memoryview) -> str:
        digest = blob_digest(data)
        if data.nbytes and not (self._folder / digest).exists():
            replace_durably(self._folder / digest, [data])
        return digest

    def _read_blob(self, digest: str) -> memoryview:
        data = np.memmap(self._folder / digest, np.uint8, "c").data  # torch warns about read-only memory
        if blob_digest(data) != digest:
            raise ValueError(f"the file {digest} is damaged")
        return data
