"""Run a program's event loop for a Python caller, which may have an event loop of its own, such as a notebook's."""

import asyncio
import threading
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import Future, wait
from contextlib import contextmanager, suppress
from typing import Generic, TextIO, TypeVar

from fedgpt2 import event_loop
from fedgpt2.event_loop import Stop
from fedgpt2.reporting.observe.experiment_trackers import scalars_to
from fedgpt2.reporting.observe.log_format import observer_for
from fedgpt2.reporting.observe.observer import Both, Observer

T = TypeVar("T")


class Background(Generic[T]):
    """A program on an event loop in a thread of its own; `ended` gets its result or its error."""

    def __init__(self, main: Callable[[Stop], Awaitable[T]]) -> None:
        self.ended: Future[T] = Future()
        self._stop = Stop()
        self._loop = event_loop.new_loop()
        threading.Thread(target=self._run, args=(main,), name="fedgpt2", daemon=True).start()

    def _run(self, main: Callable[[Stop], Awaitable[T]]) -> None:
        async def outcome() -> asyncio.Future[T]:
            task = asyncio.ensure_future(main(self._stop))
            await asyncio.wait([task])
            return task

        with asyncio.Runner(loop_factory=lambda: self._loop) as runner:
            task = runner.run(outcome())
        if (error := task.exception()) is None:
            self.ended.set_result(task.result())
        else:
            self.ended.set_exception(error)

    def stop(self) -> T:
        """Ask the program to end, and wait for it; return its result or raise its error.

        Ctrl-C meanwhile lets it skip all that can wait, and is raised once it has ended and freed its run directory.
        """
        try:
            self._request(self._stop)
            return self.ended.result()
        except KeyboardInterrupt:
            self._request(self._stop.repeated)
            wait([self.ended])
            raise

    def _request(self, stop: Stop) -> None:
        with suppress(RuntimeError):  # the loop is closed: it has ended already
            self._loop.call_soon_threadsafe(stop.set)

    def wait(self, *or_for: Future[object]) -> None:
        """Wait until the program has ended, or one of `or_for` is done. Ctrl-C stops the program, and is raised."""
        try:
            wait([self.ended, *or_for], return_when="FIRST_COMPLETED")  # type: ignore[arg-type]
        except KeyboardInterrupt:
            self.stop()
            raise


def run(main: Callable[[Stop], Awaitable[T]], *, handle_signals: bool) -> T:
    """Run a program to its end; return its result or raise its error.

    Ctrl-C stops it cleanly, and then raises KeyboardInterrupt. With `handle_signals`, which needs the main thread,
    SIGINT, SIGTERM and SIGHUP stop it, and its result is returned; SIGUSR1 then raises SystemExit (`event_loop.run`).
    """
    if handle_signals:
        return event_loop.run(main)
    program = Background(main)
    program.wait()
    return program.ended.result()


@contextmanager
def observing(observer: Observer | None, stream: TextIO, format_: str, scalars: str) -> Iterator[Observer]:
    """Yield the caller's observer, or else a display on `stream`; `format_` and `scalars`: see `observer_for`."""
    if observer is None:
        with observer_for(stream, format_, scalars) as shown:
            yield shown
    elif scalars:
        with scalars_to(scalars, observer.notice) as written:
            yield Both(observer, written)
    else:
        yield observer
