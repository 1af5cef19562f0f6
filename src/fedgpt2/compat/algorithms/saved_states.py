"""Keep a miner's residual and optimizer (`local_state`) after each of its latest answers, on disk or in memory.

A state of GPT-2 small has up to 1.15 GB. Writing one per round would delay every answer and wear out the disk. A miner
keeps the latest states in the host's memory, and writes one only as often as its `WriteBudget` allows.
"""

import logging
import math
import shutil
import time
from collections.abc import Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from torch import Tensor

from fedgpt2.errors import CheckpointError, DiskFullError, RunDirectoryError
from fedgpt2.miner.retention import Kept, surplus
from fedgpt2.model.hardware import first_line, physical_memory
from fedgpt2.protocol.messages import Order, Receipt
from fedgpt2.system.storage import checkpoints
from fedgpt2.system.storage.budget import WriteBudget
from fedgpt2.system.storage.checkpoints import Checkpoint, checkpoint_name
from fedgpt2.system.storage.files import disk_errors
from fedgpt2.system.storage.pinned import host_buffer
from fedgpt2.types import Schema

__all__ = ["RecentStates", "SavedStates", "run_name"]

_LOGGER = logging.getLogger(__name__)
_ROUNDS, _RUNS = 4, 3  # maximum number of saved rounds of a run, and of saved runs of a validator
_OLD = 30 * 86400.0  # seconds without a new round after which a run's state is removed
_UNUSED = "unused"  # this file in the folder of a saved round says that the validator did not use its answer
_MEMORY_SHARE = 0.25  # of the host's memory, for all states together; the newest is kept in any case
_CLOSE_SECONDS = 2.0  # for writing states at the end, after which older ones are left out; Ctrl-C must not take long


def run_name(message: Order | Receipt) -> str:
    """Name of a run's folder. It names the validator too: any other one may use the same `run_id`."""
    return f"{message.run_id[:16]}-{message.sender}"


class SavedStates:
    """States on disk, by run (`run_name`) and round. `put` writes at once."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    def rounds(self, run: str) -> list[int]:
        """Return the rounds with a state, oldest first."""
        return sorted(int(path.name.partition("-")[2]) for path in (self._folder / run).glob("round-*"))

    def get(self, run: str, number: int, schema: Schema, optimizer: Schema | None) -> Checkpoint:
        """Return a state on the CPU, to be read only. Arguments and errors as for `checkpoints.load`."""
        return checkpoints.load(self._folder / run, checkpoint_name(number), schema, optimizer)

    def put(self, run: str, number: int, state: Checkpoint) -> None:
        """Keep the state after round `number`, and forget those of later rounds."""
        self._write(run, number, state, newest=number)

    def mark_unused(self, run: str, number: int) -> None:
        """Store that the validator did not use the answer of a round."""
        with suppress(OSError):  # the state was not written, or is removed by now, or the disk is full
            (self._folder / run / checkpoint_name(number) / _UNUSED).touch()

    def is_unused(self, run: str, number: int) -> bool:
        """Whether `mark_unused` was called for this state."""
        return (self._folder / run / checkpoint_name(number) / _UNUSED).exists()

    def wait(self) -> None:
        """Wait until the tensors passed to `put` may be changed."""

    def close(self) -> None:
        """Write what is not yet on disk."""

    def _write(self, run: str, number: int, state: Checkpoint, *, newest: int) -> None:
        """Write a state; remove those after round `newest`. If the disk is full, go on: answers are worth more."""
        folder = self._folder / run
        try:
            with disk_errors(folder):
                folder.mkdir(parents=True, exist_ok=True)
                checkpoints.save(folder, number, state)
                recent = [each for each in SavedStates.rounds(self, run) if each <= newest][-_ROUNDS:]
                checkpoints.prune(folder, [checkpoint_name(each) for each in recent])
                self._remove_old_runs(validator=_validator(run))
        except (DiskFullError, RunDirectoryError) as error:
            _LOGGER.warning("%s; going on without saving the state for local steps", error)
            shutil.rmtree(folder, ignore_errors=True)  # frees the space for the journal of orders

    def _remove_old_runs(self, validator: str) -> None:
        used = {path: path.stat().st_mtime for path in self._folder.iterdir()}
        own = sorted((path for path in used if path.name.endswith(validator)), key=lambda path: used[path])
        for old in (path for path in used if path in own[:-_RUNS] or used[path] < time.time() - _OLD):
            shutil.rmtree(old, ignore_errors=True)


@dataclass
class _Run:
    """The states of a run that are in memory."""

    states: dict[int, Checkpoint] = field(default_factory=dict)  # by round, oldest first
    written: set[int] = field(default_factory=set)  # rounds of `states` that are on disk or on their way there
    size: int = 0  # of one state, in bytes
    used: float = 0.0  # time of the last state
    saved: float = -math.inf  # time of the last write

    def keep(self, numbers: Sequence[int]) -> None:
        """Forget the states of all other rounds."""
        self.states = {number: self.states[number] for number in numbers}
        self.written &= self.states.keys()


class RecentStates(SavedStates):
    """Keeps the latest states of the recent runs in memory. `put` returns at once; other threads copy and write them.

    It writes a run's newest state when the budget allows, and the others too when the miner ends or needs the memory.
    """

    def __init__(self, folder: Path, budget: WriteBudget) -> None:
        super().__init__(folder)
        self._budget = budget
        self._runs: dict[str, _Run] = {}
        self._unused: set[tuple[str, int]] = set()
        self._copier, self._writer = ThreadPoolExecutor(1, "copy state"), ThreadPoolExecutor(1, "write state")
        self._copying: Future[None] | None = None
        self._writing: Future[None] | None = None
        self._in_writing: Checkpoint | None = None

    def rounds(self, run: str) -> list[int]:
        """See `SavedStates`."""
        kept = list(self._states(run))
        return [number for number in super().rounds(run) if not kept or number < kept[0]] + kept

    def get(self, run: str, number: int, schema: Schema, optimizer: Schema | None) -> Checkpoint:
        """See `SavedStates`."""
        if (state := self._states(run).get(number)) is None:
            return super().get(run, number, schema, optimizer)
        if _shapes(state.model) != schema:
            raise CheckpointError(f"the state of round {number} is of another model")
        return state

    def put(self, run: str, number: int, state: Checkpoint) -> None:
        """See `SavedStates`. Call `wait` before any other method but `mark_unused`, and before `state` changes."""
        self._unused.discard((run, number))  # of an earlier answer in this round
        self._copying = self._copier.submit(self._keep, run, number, state)

    def mark_unused(self, run: str, number: int) -> None:
        """See `SavedStates`. Any thread may call it."""
        self._unused.add((run, number))
        super().mark_unused(run, number)

    def is_unused(self, run: str, number: int) -> bool:
        """See `SavedStates`."""
        return (run, number) in self._unused if number in self._states(run) else super().is_unused(run, number)

    def wait(self) -> None:
        """See `SavedStates`. Raises RuntimeError or MemoryError if the copy has failed."""
        copying, self._copying = self._copying, None
        if copying is not None:
            copying.result()

    def close(self) -> None:
        """See `SavedStates`."""
        try:
            self.wait()
        except (MemoryError, RuntimeError) as error:
            _LOGGER.info("the newest state for local steps is lost: %s", first_line(error))  # older ones are intact
        self._write_all(list(self._runs), time.monotonic() + _CLOSE_SECONDS)

    def _states(self, run: str) -> Mapping[int, Checkpoint]:
        return self._runs[run].states if run in self._runs else {}

    def _keep(self, run: str, number: int, state: Checkpoint) -> None:
        """Copy a state to the host, into the memory of one that is no longer needed; start a write if one is due."""
        own = self._runs.setdefault(run, _Run())
        own.size, own.used = _size(state), time.monotonic()
        most = self._make_room(run)
        earlier = [each for each in own.states if each < number]
        kept = earlier[max(0, len(earlier) + 1 - most) :]
        free = (each for key, each in own.states.items() if key not in kept and each is not self._in_writing)
        spare = next(free, Checkpoint({}, {}, {}))
        own.keep(kept)
        self._unused -= {mark for mark in self._unused.copy() if mark[1] not in self._states(mark[0])} - {(run, number)}
        # without local steps, a round is short, and the device would idle for much of it during a slow copy
        model = _copied(state.model, spare.model, pinned=not state.optimizer)
        optimizer = _copied(state.optimizer, spare.optimizer)
        own.states[number] = Checkpoint(model, optimizer, state.state, state.further)  # `further`: on the host, final
        behind = [name for name, each in self._runs.items() if each.states and max(each.states) not in each.written]
        oldest = min(behind, key=lambda name: self._runs[name].saved)
        if self._in_writing is None and self._budget.due(time.monotonic(), self._runs[oldest].size):
            self._start_write(oldest, max(self._states(oldest)))

    def _make_room(self, run: str) -> int:
        """Write and drop runs, and forget older states of the others, until `run` fits; return the states per run."""
        own, memory = self._runs[run], _MEMORY_SHARE * physical_memory()
        others = {
            name: Kept(_validator(name), each.size, each.used) for name, each in self._runs.items() if name != run
        }
        for name in surplus(others, _validator(run), own.used, memory - own.size):
            self._write_all([name], time.monotonic() + _CLOSE_SECONDS)
            del self._runs[name], others[name]
        most = max(1, min(_ROUNDS, int(memory / sum(each.size for each in self._runs.values()))))
        for name in others:
            self._runs[name].keep(list(self._states(name))[-most:])
        return most

    def _write_all(self, runs: Sequence[str], end: float) -> None:
        """Write the states of these runs, the newest first: one in any case, the others until the time `end`."""
        self._finish_write()
        ages = sorted((age, run, number) for run in runs for age, number in enumerate(reversed([*self._states(run)])))
        lacking = [(age, run, number) for age, run, number in ages if number not in self._runs[run].written]
        for index, (age, run, number) in enumerate(lacking):
            if not (index or age) or time.monotonic() + self._budget.last < end:
                self._start_write(run, number)
                self._finish_write()

    def _start_write(self, run: str, number: int) -> None:
        self._finish_write()
        own = self._runs[run]
        own.written.add(number)
        own.saved, self._in_writing = time.monotonic(), own.states[number]
        self._writing = self._writer.submit(self._timed_write, run, number, self._in_writing, max(own.states))

    def _finish_write(self) -> None:
        writing, self._writing = self._writing, None
        if writing is not None:
            writing.result()

    def _timed_write(self, run: str, number: int, state: Checkpoint, newest: int) -> None:
        start = time.monotonic()
        self._write(run, number, state, newest=newest)
        if (run, number) in self._unused:
            super().mark_unused(run, number)
        self._budget.add(time.monotonic() - start, _size(state))
        self._in_writing = None


def _validator(run: str) -> str:
    return run.partition("-")[2]


def _shapes(tensors: Mapping[str, Tensor]) -> Schema:
    return {name: tuple(tensor.shape) for name, tensor in tensors.items()}


def _size(state: Checkpoint) -> int:
    parts = (state.model, state.optimizer, *state.further.values())
    return sum(tensor.nbytes for part in parts for tensor in part.values())


def _on_host(like: Tensor, *, pinned: bool) -> Tensor:
    return host_buffer(like.nbytes, like.device if pinned else None).view(like.dtype).view(like.shape)


def _copied(tensors: Mapping[str, Tensor], spare: Mapping[str, Tensor], *, pinned: bool = False) -> dict[str, Tensor]:
    """Return copies of `tensors` on the CPU; in the memory of `spare`, if that has the same names and shapes."""
    if _shapes(spare) != _shapes(tensors):
        spare = {name: _on_host(tensor, pinned=pinned) for name, tensor in tensors.items()}
    return {name: spare[name].copy_(tensor) for name, tensor in tensors.items()}
