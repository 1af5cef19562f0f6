"""Run a program's event loop, stop it on signals, and run blocking calls in threads.

Nothing may block the loop, so torch runs only through `off_loop` or `Threads`. Start no worker thread in another way:
the virtual clock of the tests waits only for these.
"""

import asyncio
import contextlib
import gc
import itertools
import math
import os
import resource
import signal
import sys
import threading
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Collection
from concurrent.futures import Future
from functools import cached_property, partial
from queue import Empty, PriorityQueue, SimpleQueue
from typing import Any, ClassVar, ParamSpec, TypeVar

_INTERRUPTED = 130
_PREEMPTED = 138  # as a shell reports a process that SIGUSR1 has ended on Linux
_REPEATED = 2.0  # seconds in which a further SIGINT is the same Ctrl-C: wrappers such as `uv run` pass it on once more
_CANCEL_SECONDS = 1.0
_OPEN_FILES = 1 << 16

P = ParamSpec("P")
T = TypeVar("T")


class Stopped(Exception):
    """Shutdown was requested while the program waited."""


class Stop(asyncio.Event):
    """Event for a shutdown request. Call `set` only on the event loop's thread; any thread may call `is_set`."""

    @cached_property
    def repeated(self) -> "Stop":
        """Is set if a Python caller interrupts the shutdown too. The program then skips all that can wait."""
        return Stop()


async def until_stopped(stop: Stop, work: Awaitable[T]) -> T:
    """Return the result of `work`. If `stop` is set first, cancel `work`, wait until it has ended, and raise Stopped.

    If `work` waits for a thread (`off_loop`), this thread goes on, so it must not write to shared data.
    """
    task = asyncio.ensure_future(work)
    waiter = asyncio.ensure_future(stop.wait())
    try:
        await asyncio.wait({task, waiter}, return_when=asyncio.FIRST_COMPLETED)
        if not task.done():
            raise Stopped
        return task.result()
    finally:
        waiter.cancel()
        if not task.done():
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)


async def beside(earlier: asyncio.Future[Any], work: Awaitable[T]) -> T:
    """Wait for both arguments; return the result of `work`. If `earlier` fails, cancel `work` and raise its error."""
    task = asyncio.ensure_future(work)
    try:
        await asyncio.wait({earlier, task}, return_when=asyncio.FIRST_EXCEPTION)
        if earlier.done():
            earlier.result()
        return await task
    finally:
        if not task.done():
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)


async def cancel_all(tasks: Collection[asyncio.Future[Any]]) -> None:
    """Cancel the `tasks`, and wait until all have ended; their errors stay in them.

    A task that goes on is cancelled again each second. Before Python 3.13, a `TaskGroup` drops a cancellation that
    arrives together with the error of one of its tasks.
    """
    ending = asyncio.gather(*tasks, return_exceptions=True)
    while not ending.done():
        for task in tasks:
            task.cancel()
        await asyncio.wait([ending], timeout=_CANCEL_SECONDS)


class Threads:
    """Daemon threads for blocking calls; each call runs in the oldest idle thread, or in a new one if none is idle.

    So successive calls run in the same thread, and reuse the memory that torch and malloc keep for each thread. (With a
    new thread for every call, a validator's memory grew from round to round.) Calls that need much memory should use a
    `Threads` object of their own, so that other calls do not occupy their thread.
    """

    all: ClassVar[list["Threads"]] = []

    def __init__(self, name: str = "worker") -> None:
        """`name`: what the threads are for; a debugger shows it."""
        self.name = name
        self.all.append(self)
        self._idle: PriorityQueue[tuple[int, _Calls]] = PriorityQueue()
        self._numbers = itertools.count()

    async def run(self, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Run `function` in one of these threads; return its result or raise its exception.

        This class does not use a ThreadPoolExecutor: at exit, Python waits for the threads of an executor, so a long
        computation would delay the end of the program after Ctrl-C.
        """
        future: Future[T] = Future()
        future.set_running_or_notify_cancel()  # so that cancelling the caller does not cancel `future`

        def call() -> Callable[[], None]:
            try:
                return partial(future.set_result, function(*args, **kwargs))
            except BaseException as error:  # raised where the future is awaited
                return partial(future.set_exception, error)

        self._start(call)
        return await asyncio.wrap_future(future)

    def _start(self, call: "_Call") -> None:
        """Run `call` in a thread. Then run the function that `call` returned; it passes the result to `run`."""
        try:
            number, calls = self._idle.get_nowait()
        except Empty:
            number, calls = next(self._numbers), SimpleQueue()
            name = f"{self.name} {number}"
            threading.Thread(target=self._run, args=(number, calls), name=name, daemon=True).start()
        calls.put(call)

    def end_idle(self) -> None:
        """End the idle threads."""
        with contextlib.suppress(Empty):
            while True:
                self._idle.get_nowait()[1].put(None)

    def _run(self, number: int, calls: "_Calls") -> None:
        while call := calls.get():
            deliver = call()
            del call  # so that the memory of the arguments can be freed
            self._idle.put((number, calls))  # before the caller goes on, so that its next call finds this thread idle
            deliver()
            del deliver  # so that the memory of the result can be freed


_Call = Callable[[], Callable[[], None]]
_Calls = SimpleQueue[_Call | None]  # None ends the thread
_THREADS = Threads()


def renew_threads() -> None:
    """Let later calls run in new threads. Call it after changing a setting that applies only to new threads."""
    for threads in Threads.all:
        threads.end_idle()


async def off_loop(function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
    """Run `function` in one of the daemon threads that all callers of `off_loop` share; see `Threads.run`."""
    return await _THREADS.run(function, *args, **kwargs)


@contextlib.asynccontextmanager
async def entered_off_loop(manager: contextlib.AbstractContextManager[T]) -> AsyncIterator[T]:
    """Enter and exit a context manager in threads, because it may block."""
    value = await off_loop(manager.__enter__)
    try:
        yield value
    except BaseException as error:
        if not await off_loop(manager.__exit__, type(error), error, error.__traceback__):
            raise
    else:
        await off_loop(manager.__exit__, None, None, None)


def run(main: Callable[[Stop], Awaitable[T]]) -> T:
    """Run `main` on a new event loop; return its result or raise its exception.

    SIGINT, SIGTERM and SIGHUP (a closed terminal) set the `Stop` that `main` gets. A SIGINT more than two seconds after
    that ends the program at once, with exit code 130; an earlier one is ignored, even if `main` has returned by then.
    Under `nohup`, SIGHUP is ignored. SIGUSR1, a scheduler's warning before its time limit, sets the `Stop` too, unless
    the caller handles it. This function then raises SystemExit(138) in place of returning, as the job is not done.

    Objects created so far are exempt from garbage collection, because a pass over torch's objects stops all threads for
    150 ms.
    """
    gc.freeze()
    with asyncio.Runner(loop_factory=new_loop) as runner:
        result, is_preempted = runner.run(_with_signals(main))
    if is_preempted:
        raise SystemExit(_PREEMPTED)
    return result


def _allow_files() -> None:
    """Raise the limit of open files, if the system allows it: a validator needs about four for each miner."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    most = _OPEN_FILES if hard == resource.RLIM_INFINITY else min(hard, _OPEN_FILES)
    if most > soft != resource.RLIM_INFINITY:
        with contextlib.suppress(ValueError, OSError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (most, hard))


def new_loop() -> asyncio.AbstractEventLoop:
    """Return an event loop for a miner or validator: uvloop's if it is installed."""
    _allow_files()
    try:
        import uvloop
    except ImportError:
        return asyncio.new_event_loop()
    loop: asyncio.AbstractEventLoop = uvloop.new_event_loop()
    return loop


async def _with_signals(main: Callable[[Stop], Awaitable[T]]) -> tuple[T, bool]:
    """Return the result of `main`, and whether SIGUSR1 has stopped it."""
    stop = Stop()
    patient_until = math.inf  # by the monotonic clock; infinite before the first signal
    is_preempted = False

    def request() -> None:
        nonlocal patient_until
        patient_until = min(patient_until, time.monotonic() + _REPEATED)
        stop.set()

    def preempt() -> None:
        nonlocal is_preempted
        is_preempted = True
        request()

    def interrupt() -> None:
        if time.monotonic() > patient_until:
            _exit_now()
        request()

    handlers: dict[signal.Signals, Callable[[], None]] = {signal.SIGINT: interrupt, signal.SIGTERM: request}
    if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:  # ignored under nohup
        handlers[signal.SIGHUP] = request
    if signal.getsignal(signal.SIGUSR1) is signal.SIG_DFL:
        handlers[signal.SIGUSR1] = preempt
    loop = asyncio.get_running_loop()
    for number, handler in handlers.items():
        loop.add_signal_handler(number, handler)
    try:
        return await main(stop), is_preempted
    finally:
        for number in handlers:
            loop.remove_signal_handler(number)
        if time.monotonic() < patient_until < math.inf:
            _ignore_interrupts(patient_until)


def _ignore_interrupts(until: float) -> None:
    """Let SIGINT raise KeyboardInterrupt only after the time `until`, so that it does not break off an export."""

    def interrupt(_number: int, _frame: object) -> None:
        if time.monotonic() > until:
            signal.signal(signal.SIGINT, signal.default_int_handler)
            raise KeyboardInterrupt

    signal.signal(signal.SIGINT, interrupt)


def _exit_now() -> None:
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(OSError):  # the output may be closed
            stream.flush()
    os._exit(_INTERRUPTED)
