"""Write the losses of a run for TensorBoard or Weights & Biases (`--run.scalars`).

They are plotted against tokens, because the length of a round depends on the machines and on the settings.
"""

import os
import secrets
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from queue import SimpleQueue
from typing import Any, Protocol

from fedgpt2.errors import RunDirectoryError, UsageError
from fedgpt2.protocol.round_record import RoundRecord
from fedgpt2.reporting.observe.observer import Observer, RunStart
from fedgpt2.run.run_info import read_info, without_site_data

_CLOSING = 30.0  # maximum seconds to wait for the library at the end
# The settings that W&B gets. The others describe the machine, its wallet and its addresses.
_COMPARED = ("model", "lora", "data", "optimizer", "round", "codec", "aggregation", "run", "rounds", "tokens", "epochs")
_SCALARS: Mapping[str, Callable[[RoundRecord], float | None]] = {
    "loss/train": lambda record: record.train_loss,
    "loss/held-out": lambda record: record.val_loss,
    "bits per byte": lambda record: record.val_bits_per_byte or None,
    "learning rate": lambda record: record.learning_rate,
    "tokens per second": lambda record: record.tokens / max(record.seconds.total, 1e-9),
    "miners admitted": lambda record: sum(miner.admitted for miner in record.miners),
}


@dataclass(frozen=True)
class _Run:
    """The run whose numbers are written."""

    folder: Path
    settings: dict[str, object]

    @classmethod
    def read(cls, folder: Path) -> "_Run":
        """Read its config.json. Blocking. Raises RunDirectoryError or OSError."""
        info = read_info(folder)
        if info is None:
            return cls(folder, {})
        settings = {name: value for name, value in without_site_data(info.settings).items() if name in _COMPARED}
        return cls(folder, settings)


@dataclass(frozen=True)
class _Point:
    """The numbers of one round."""

    folder: Path  # of the run
    tokens: int  # of the run so far
    values: Mapping[str, float]


class Writer(Protocol):
    """Writes the numbers of one run. Its methods may block."""

    def write(self, values: Mapping[str, float], tokens: int) -> None:
        """Write the numbers of a round, after which the run has trained on `tokens`."""

    def close(self) -> None:
        """End the output."""


def check_library(library: str) -> None:
    """Raise UsageError if the library is unknown, not installed or not ready."""
    if library not in _WRITERS:
        raise UsageError(f"--run.scalars {library}: no such library; one of {', '.join(_WRITERS)}")
    try:
        _WRITERS[library].check()
    except ImportError as error:
        raise UsageError(f"--run.scalars {library}: enter python -m pip install {library}") from error


@contextmanager
def scalars_to(library: str, notice: Callable[[str], None]) -> Iterator[Observer]:
    """Yield an observer that writes a few numbers of each round with a library, in a thread of its own.

    After an error of the library, `notice` gets its text, and no more is written. Raises UsageError as `check_library`.
    """
    check_library(library)
    observer = _Scalars()
    thread = threading.Thread(target=_write, args=(_WRITERS[library], observer.queue, notice), daemon=True)
    thread.start()
    try:
        yield observer
    finally:
        observer.queue.put(None)
        thread.join(_CLOSING)
        if thread.is_alive():
            notice(f"--run.scalars: {library} did not finish in {_CLOSING:g} s; the last numbers may be missing")


class _Scalars(Observer):
    """Passes the numbers of each round to the thread that writes them."""

    def __init__(self) -> None:
        self.queue: SimpleQueue[_Point | None] = SimpleQueue()  # None ends the thread
        self._folder = Path()
        self._tokens = 0

    def started(self, start: RunStart) -> None:
        self._folder = Path(start.run_dir)
        self._tokens = start.trained

    def round_done(self, record: RoundRecord) -> None:
        self._tokens += record.progress
        values = {name: value for name, read in _SCALARS.items() if (value := read(record)) is not None}
        self.queue.put(_Point(self._folder, self._tokens, values))


def _write(
    kind: "type[_TensorBoard | _Wandb]", queue: "SimpleQueue[_Point | None]", notice: Callable[[str], None]
) -> None:
    # The output begins with a round, so a command that finds its run finished changes nothing.
    point = queue.get()
    if point is None:
        return
    errors: tuple[type[Exception], ...] = (RunDirectoryError, *kind.errors())
    try:
        writer: Writer = kind(_Run.read(point.folder))
        while point is not None:
            writer.write(point.values, point.tokens)
            point = queue.get()
        writer.close()
    except errors as error:
        notice(f"--run.scalars: nothing more is written: {' '.join(str(error).split())[:200]}")


class _TensorBoard:
    """Event files in the run directory."""

    def __init__(self, run: _Run) -> None:
        import tensorboard.summary

        self._writer = tensorboard.summary.Writer(str(run.folder / "tensorboard"))

    @staticmethod
    def check() -> None:
        import tensorboard.summary  # noqa: F401  (raises ImportError)

    @staticmethod
    def errors() -> tuple[type[Exception], ...]:
        return (OSError,)

    def write(self, values: Mapping[str, float], tokens: int) -> None:
        for name, value in values.items():
            self._writer.add_scalar(name, value, tokens)
        self._writer.flush()

    def close(self) -> None:
        self._writer.close()


# By default, W&B also uploads the console, the command line, the machine's name and the state of the repository.
_WITHHELD: dict[str, Any] = {
    "console": "off",
    "host": "fedgpt2",
    "disable_git": True,
    "disable_code": True,
    "x_disable_meta": True,
    "x_disable_machine_info": True,
    "x_save_requirements": False,
}


class _Wandb:
    """A run of Weights & Biases: the one that the calling program has opened, or else the run directory's own."""

    def __init__(self, run: _Run) -> None:
        import wandb

        callers = wandb.run
        self._run: Any = wandb.init(
            project=os.environ.get("WANDB_PROJECT") or wandb.setup().settings.project or "fedgpt2",
            id=os.environ.get("WANDB_RUN_ID") or _wandb_id(run.folder),
            name=os.environ.get("WANDB_NAME") or run.folder.resolve().name,
            dir=str(run.folder),
            resume="allow",
            settings=wandb.Settings(reinit="return_previous", **_WITHHELD),  # or a notebook's own run would end
        )
        self._is_ours = self._run is not callers
        # The caller's run keeps its own settings and steps.
        self._run.config.update(run.settings if self._is_ours else {"fedgpt2": run.settings}, allow_val_change=True)
        for name in _SCALARS:
            self._run.define_metric(name, step_metric="tokens")

    @staticmethod
    def check() -> None:
        import wandb

        try:
            if wandb.setup().settings.mode == "online" and not wandb.login(prompt=False):
                raise UsageError("--run.scalars wandb: enter wandb login first")
        except wandb.Error as error:
            raise UsageError(f"--run.scalars wandb: {' '.join(str(error).split())[:200]}") from error

    @staticmethod
    def errors() -> tuple[type[Exception], ...]:
        import wandb

        return OSError, wandb.Error

    def write(self, values: Mapping[str, float], tokens: int) -> None:
        self._run.log({**values, "tokens": tokens})  # W&B would drop a repeated `step`, as after a crash

    def close(self) -> None:
        if self._is_ours:
            self._run.finish()


def _wandb_id(folder: Path) -> str:
    """Return the id of a run directory's W&B run, and store it there. Raises OSError.

    A moved directory keeps its id. A copy gets another one, as does a follower, although both have the same `run_id`.
    """
    file = folder.resolve() / "wandb" / "id"
    stored, _, written_at = os.fsdecode(file.read_bytes() if file.exists() else b"").partition("\n")
    is_copy = bool(written_at) and Path(written_at) != file and Path(written_at).exists()
    name = stored if stored and not is_copy else secrets.token_hex(8)
    file.parent.mkdir(exist_ok=True)
    file.write_bytes(os.fsencode(f"{name}\n{file}"))
    return name


_WRITERS: "Mapping[str, type[_TensorBoard | _Wandb]]" = {"tensorboard": _TensorBoard, "wandb": _Wandb}
