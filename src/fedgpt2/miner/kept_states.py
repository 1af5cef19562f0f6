"""The states of a miner's local steps, which it keeps until it knows whether the validator opens one. Blocking.

The receipt of a round names at most one state. The miner writes that one to its disk, where it stays until the same run
opens another, and drops the rest. States without a receipt stay in memory, unless that is short or the miner stops.
Receipts can be many rounds late, because a leader holds them back for its followers.

A file is named VALIDATOR.RUN.ROUND.DIGEST, with `open` in place of the round once a receipt has named it.
"""

import logging
import re
import threading
from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import accumulate
from pathlib import Path

from fedgpt2.errors import Reason, Refused, SetupError
from fedgpt2.model.device.host_limits import physical_memory
from fedgpt2.protocol.messages import Order, Receipt
from fedgpt2.system.storage.files import disk_errors, write_parts

_LOGGER = logging.getLogger(__name__)
_MIN_ORDERS = 4  # of one validator whose states wait for a receipt, however large they are
_MAX_ORDERS = 128  # while their states take at most `_MEMORY_SHARE`; a validator waits so many rounds for an upload
_OPEN_RUNS = 4  # of one validator that may have an open check
_MEMORY_SHARE = 0.25  # of the host's memory
_OPEN = "open"
_NAME = re.compile(r"([0-9A-Za-z]+)\.([0-9a-f]{64})\.([0-9]+|open)\.([0-9a-f]{64})")


@dataclass(frozen=True)
class _State:
    validator: str
    run_id: str
    round: int | None  # None: a receipt has opened it
    digest: str
    size: int  # bytes
    body: bytes | memoryview | None  # None: it is in a file

    @property
    def name(self) -> str:
        return f"{self.validator}.{self.run_id}.{_OPEN if self.round is None else self.round}.{self.digest}"


class KeptStates:
    """The states of one miner, for all its validators. Any thread may call the methods."""

    def __init__(self, folder: Path | None = None) -> None:
        """Take over the states in `folder`; None: keep all in memory. Raises RunDirectoryError."""
        self._folder = folder
        self._lock = threading.Lock()
        self._states = _stored(folder) if folder else []  # oldest first
        self._is_closed = False

    def find(self, digest: str) -> tuple[str, int] | None:
        """Return the validator and the bytes of a state; None if it is not kept. This alone never blocks."""
        return next(((each.validator, each.size) for each in self._states if each.digest == digest), None)

    def keep(self, order: Order, states: Mapping[str, bytes | memoryview]) -> None:
        """Keep the `states`, by digest, that the log of the answer to `order` names."""
        new = [
            _State(order.sender, order.run_id, order.round, digest, len(body), body) for digest, body in states.items()
        ]
        names = {each.name for each in new}
        budget = _MEMORY_SHARE * physical_memory()
        with self._lock:
            self._drop(lambda each: each.name in names)  # an order that is computed again may give the same states
            self._states += new
            surplus = self._surplus(order.sender, budget)
            self._drop(lambda each: each.validator == order.sender and (each.run_id, each.round) in surplus)
            if self._is_closed or sum(len(each.body or b"") for each in self._states) > budget:
                self._states = [self._saved(each) for each in self._states]

    def _surplus(self, validator: str, budget: float) -> list[tuple[str, int | None]]:
        """Return run and round of the oldest orders of `validator`, which exceed the limits. `budget`: in bytes."""
        sizes: Counter[tuple[str, int | None]] = Counter()  # newest first
        for state in reversed(self._states):
            if state.validator == validator and state.round is not None:
                sizes[state.run_id, state.round] += state.size
        fitting = sum(total <= budget for total in accumulate(sizes.values()))
        return [*sizes][min(max(fitting, _MIN_ORDERS), _MAX_ORDERS) :]

    def take_receipt(self, receipt: Receipt) -> bool:
        """Save the state that `receipt` opens, and drop the others up to its round; return whether it opens one."""

        def is_of_run(state: _State) -> bool:
            return (state.validator, state.run_id) == (receipt.sender, receipt.run_id)

        with self._lock:
            opened = self._opened(receipt)
            if opened:
                checks = [each for each in self._states if each.validator == receipt.sender and each.round is None]
                oldest = [each for each in checks if not is_of_run(each)][: 1 - _OPEN_RUNS]
                self._drop(lambda each: each.round is None and (is_of_run(each) or each in oldest))
                self._states.append(self._saved(opened))
            self._drop(lambda each: is_of_run(each) and each.round is not None and each.round <= receipt.round)
        return opened is not None

    def _opened(self, receipt: Receipt) -> _State | None:
        """Return the state that `receipt` opens, in memory; None if it opens none, or one that is lost."""
        # of any validator, because one that has taken over may check an answer that another has ordered
        for state in self._states:
            if state.digest == receipt.opens:
                with suppress(Refused):  # its file is gone; the validator would repeat a refused receipt for ever
                    return _State(receipt.sender, receipt.run_id, None, state.digest, state.size, self._read(state))
        if receipt.opens:
            _LOGGER.warning("round %d checks a step whose state is lost, which costs unpaid credit", receipt.round)
        return None

    def read(self, digest: str, start: int, length: int) -> bytes:
        """Return up to `length` bytes of a state from `start` on. Raises Refused(unknown_blob)."""
        with self._lock:
            for state in self._states:
                if state.digest == digest:
                    return self._read(state, start, length)
        raise Refused(Reason.UNKNOWN_BLOB, f"no kept state is {digest}")

    def close(self) -> None:
        """Write the states that are only in memory, and later ones at once. Call it when the program begins to end."""
        with self._lock:
            self._is_closed = True
            self._states = [self._saved(each) for each in self._states]

    def _read(self, state: _State, start: int = 0, length: int | None = None) -> bytes:
        if state.body is not None or self._folder is None:
            return bytes((state.body or b"")[start : None if length is None else start + length])
        try:
            with (self._folder / state.name).open("rb") as file:
                file.seek(min(start, state.size))
                return file.read(length)
        except OSError as error:
            raise Refused(Reason.UNKNOWN_BLOB, f"the state {state.digest} cannot be read: {error.strerror}") from error

    def _saved(self, state: _State) -> _State:
        """Move a state to the disk. If that fails, it stays in memory, and only a restart would lose it."""
        if state.body is None or self._folder is None:
            return state
        path = self._folder / state.name
        try:
            with disk_errors(self._folder):
                self._folder.mkdir(parents=True, exist_ok=True)
                write_parts(path, [state.body], durable=False)
        except SetupError as error:
            _LOGGER.warning("%s; if this miner stops now, it may lose unpaid credit", error)
            self._remove(state)
            return state
        return replace(state, body=None)

    def _drop(self, is_dropped: Callable[[_State], bool]) -> None:
        dropped = [each for each in self._states if is_dropped(each)]
        self._states = [each for each in self._states if not is_dropped(each)]
        for state in dropped:
            if state.body is None:
                self._remove(state)

    def _remove(self, state: _State) -> None:
        if self._folder is not None:
            with suppress(OSError):  # the file only takes room
                (self._folder / state.name).unlink()


def _stored(folder: Path) -> list[_State]:
    """List the states in `folder`, oldest first. Raises RunDirectoryError."""
    with disk_errors(folder):
        paths = folder.iterdir() if folder.is_dir() else ()
        files = [(found.groups(), path.stat()) for path in paths if (found := _NAME.fullmatch(path.name))]
    return [
        _State(validator, run, None if at == _OPEN else int(at), digest, file.st_size, None)
        for (validator, run, at, digest), file in sorted(files, key=lambda each: each[1].st_mtime_ns)
    ]
