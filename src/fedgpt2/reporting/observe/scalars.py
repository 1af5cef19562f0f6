"""Write the losses of a run for TensorBoard or Weights & Biases (`--run.scalars`)."""

import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from queue import SimpleQueue
from typing import Any, Protocol

from fedgpt2.errors import UsageError
from fedgpt2.protocol.round_record import RoundRecord
from fedgpt2.reporting.observe.observer import Observer, RunStart

__all__ = ["check_library", "scalars_to"]


class Writer(Protocol):
    """Writes the numbers of one run. Its methods may block."""

    def write(self, values: Mapping[str, float], number: int) -> None:
        """Write the numbers of round `number`."""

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


_CLOSING = 30.0  # maximum seconds to wait for the library at the end
_Item = str | tuple[int, Mapping[str, float]] | None  # run directory, numbers of a round, or the end


class _Scalars(Observer):
    """Passes the run directory and the numbers of each round to the thread that writes them."""

    def __init__(self) -> None:
        self.queue: SimpleQueue[_Item] = SimpleQueue()

    def started(self, start: RunStart) -> None:
        self.queue.put(start.run_dir)

    def round_done(self, record: RoundRecord) -> None:
        values = {
            "loss/train": record.train_loss,
            "loss/held-out": record.val_loss,
            "bits per byte": record.val_bits_per_byte or None,
            "learning rate": record.learning_rate,
            "tokens per second": record.tokens / max(record.seconds.total, 1e-9),
            "miners admitted": sum(miner.admitted for miner in record.miners),
        }
        self.queue.put((record.round, {name: value for name, value in values.items() if value is not None}))


def _write(kind: "type[_TensorBoard | _Wandb]", queue: "SimpleQueue[_Item]", notice: Callable[[str], None]) -> None:
    writer: Writer | None = None
    try:
        while (item := queue.get()) is not None:
            if isinstance(item, str):
                writer = writer or kind(item)
            elif writer:
                writer.write(item[1], item[0])
        if writer:
            writer.close()
    except kind.errors() as error:
        notice(f"--run.scalars: nothing more is written: {' '.join(str(error).split())[:200]}")


class _TensorBoard:
    """Event files in the run directory."""

    def __init__(self, run_dir: str) -> None:
        import tensorboard.summary

        self._writer = tensorboard.summary.Writer(str(Path(run_dir) / "tensorboard"))

    @staticmethod
    def check() -> None:
        import tensorboard.summary  # noqa: F401  (raises ImportError)

    @staticmethod
    def errors() -> tuple[type[Exception], ...]:
        return (OSError,)

    def write(self, values: Mapping[str, float], number: int) -> None:
        for name, value in values.items():
            self._writer.add_scalar(name, value, number)
        self._writer.flush()

    def close(self) -> None:
        self._writer.close()


class _Wandb:
    """A run on the server of Weights & Biases."""

    def __init__(self, run_dir: str) -> None:
        import wandb

        self._run: Any = wandb.init(project="fedgpt2", name=Path(run_dir).name, dir=run_dir)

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

    def write(self, values: Mapping[str, float], number: int) -> None:
        self._run.log(dict(values), step=number)

    def close(self) -> None:
        self._run.finish()


_WRITERS: "Mapping[str, type[_TensorBoard | _Wandb]]" = {"tensorboard": _TensorBoard, "wandb": _Wandb}
