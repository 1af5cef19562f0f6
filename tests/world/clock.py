"""Virtual time: an event loop that jumps to its next timer, and worker threads that take turns with it."""

import asyncio
import contextvars
import itertools
import selectors
import threading
from queue import SimpleQueue

CALL_SECONDS = {"training": 0.02, "judging": 0.02}  # of each phase of a validator's round, besides its passes
OTHER_CALL_SECONDS = 0.001

_spending = contextvars.ContextVar("spending")


class Clock(selectors.DefaultSelector):
    """The selector of a loop that never waits. Loopback delivers at once, so without a ready socket, time can pass."""

    def __init__(self):
        super().__init__()
        self.now = 0.0

    def monotonic(self):
        return self.now

    def select(self, timeout=None):
        ready = super().select(0)
        if not ready and timeout is None:
            raise RuntimeError("deadlock: no socket is ready, and no timer is set")
        if not ready and timeout:
            self.now += timeout + 1e-9
        return ready


class _Moment(float):
    """The time of a timer. Many are equal here, and asyncio's heap would order those by its own past."""

    def __new__(cls, seconds, number):
        moment = super().__new__(cls, seconds)
        moment.key = (float(seconds), number)
        return moment

    def __lt__(self, other):
        return self.key < other.key if isinstance(other, _Moment) else float(self) < other


class VirtualLoop(asyncio.SelectorEventLoop):
    """`connect` replaces `sock_connect`, and returns False for a connection that it leaves to the system."""

    def __init__(self, clock, connect):
        super().__init__(clock)
        self._connect = connect
        self._timers = itertools.count()

    def call_at(self, when, callback, *args, context=None):
        return super().call_at(_Moment(when, next(self._timers)), callback, *args, context=context)

    def run_in_executor(self, executor, function, *args):
        future = self.create_future()
        future.set_result(function(*args))
        return future

    async def sock_connect(self, sock, address):
        if not await self._connect(sock, address):
            await super().sock_connect(sock, address)


def spend(work):
    """Let the blocking call that is under way take as long as the coroutine function `work`."""
    if (spending := _spending.get(None)) is not None:
        spending(work)


class Workers:
    """Runs the product's blocking calls. The loop stands still while one runs, and goes on while it `spend`s time."""

    def __init__(self):
        self._idle = []
        self._all = []
        self._calls = set()

    async def run(self, threads, function, *args, **kwargs):
        """Replaces `Threads.run`."""
        if threads.name == "worker":  # many short calls, which need no thread
            return await self._run_at_once(function, *args, **kwargs)
        call = asyncio.create_task(self._run_in_turns(threads.name, lambda: function(*args, **kwargs)))
        self._calls.add(call)
        call.add_done_callback(self._forget)
        return await asyncio.shield(call)  # a thread goes on when its caller is cancelled

    def close(self):
        for worker in self._all:
            worker.close()

    def _forget(self, call):
        self._calls.discard(call)
        if not call.cancelled():
            call.exception()

    async def _run_at_once(self, function, *args, **kwargs):
        debts = []
        context = contextvars.copy_context()
        context.run(_spending.set, debts.append)
        result = context.run(function, *args, **kwargs)
        for work in debts:
            await work()
        await asyncio.sleep(OTHER_CALL_SECONDS)
        return result

    async def _run_in_turns(self, name, call):
        if not self._idle:
            self._all.append(_Worker())
            self._idle.append(self._all[-1])
        worker = self._idle.pop()
        kind, value = worker.turn((contextvars.copy_context(), call))
        while kind == "spend":
            await value()
            kind, value = worker.turn(True)
        self._idle.append(worker)
        await asyncio.sleep(CALL_SECONDS.get(name, OTHER_CALL_SECONDS))
        if kind == "error":
            raise value
        return value


class _Closed(BaseException):
    """Ends a call that is still under way when the world ends."""


class _Worker:
    def __init__(self):
        self._to_thread = SimpleQueue()
        self._to_loop = SimpleQueue()
        self._thread = threading.Thread(target=self._serve, daemon=True)
        self._thread.start()

    def turn(self, message):
        """Let the thread run until it spends time or its call ends; return which, and with what."""
        self._to_thread.put(message)
        return self._to_loop.get()

    def close(self):
        self._to_thread.put(None)
        self._to_thread.put(None)
        self._thread.join()

    def _serve(self):
        while self._serve_one(self._to_thread.get()):
            pass

    def _serve_one(self, message):
        if message is None:
            return False
        context, call = message
        context.run(_spending.set, self._spend)
        try:
            self._to_loop.put(("result", context.run(call)))
        except BaseException as error:  # raised on the loop
            self._to_loop.put(("error", error))
        return True

    def _spend(self, work):
        self._to_loop.put(("spend", work))
        if self._to_thread.get() is None:
            raise _Closed
