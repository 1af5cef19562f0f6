"""Work off the loop: its result and its error come back, and it never holds up the exit."""

import asyncio
import os
import subprocess
import sys
import threading
import time
import weakref
from contextlib import contextmanager, suppress

import pytest
import torch

from fedgpt2.event_loop import entered_off_loop, off_loop
from fedgpt2.model.device import selection
from tests.support.waiting import FOREVER, TIMEOUT


async def test_results_and_errors_come_back():
    assert await off_loop(lambda a, b=0: (a, b, threading.current_thread().daemon), 1, b=2) == (1, 2, True)
    with pytest.raises(ZeroDivisionError):
        await off_loop(lambda: 1 // 0)


async def test_calls_that_follow_each_other_share_a_thread():
    first = await off_loop(threading.get_ident)
    await asyncio.gather(*(off_loop(time.sleep, 0.01) for _ in range(8)))
    assert {await off_loop(threading.get_ident) for _ in range(20)} == {first}


async def test_the_number_of_torchs_threads_holds_for_later_calls():
    before = torch.get_num_threads()
    try:
        for threads in (1, 2, 1):
            selection.set_threads(threads)
            assert await off_loop(torch.get_num_threads) == threads
    finally:
        selection.set_threads(before)


async def test_a_thread_lets_go_of_its_last_call():
    value = await off_loop(threading.Event)
    seen = weakref.ref(value)
    await off_loop(value.is_set)
    del value
    assert seen() is None


async def test_a_cancelled_caller_leaves_the_thread_to_finish():
    release, done = threading.Event(), threading.Event()

    def work() -> None:
        release.wait(TIMEOUT)
        done.set()

    task = asyncio.create_task(off_loop(work))
    await asyncio.sleep(0.01)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    release.set()
    assert await asyncio.to_thread(done.wait, TIMEOUT)


@pytest.mark.slow
def test_the_exit_does_not_wait():
    code = (
        "import asyncio, time\n"
        "from fedgpt2.event_loop import off_loop\n"
        "async def main():\n"
        f"    asyncio.ensure_future(off_loop(time.sleep, {FOREVER}))\n"
        "    await asyncio.sleep(0.1)\n"
        "asyncio.run(main())\n"
    )
    env = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)}
    assert subprocess.run([sys.executable, "-c", code], check=False, env=env, timeout=TIMEOUT).returncode == 0


@contextmanager
def noting(names):
    """Notes the thread of every step."""
    names.append(threading.current_thread().name)
    try:
        yield "value"
    except ValueError:
        names.append("error")
        raise
    finally:
        names.append(threading.current_thread().name)


async def test_a_context_manager_is_entered_and_left_off_the_loop():
    names = []
    async with entered_off_loop(noting(names)) as value:
        assert value == "value"
    assert len(names) == 2
    assert threading.current_thread().name not in names


async def test_a_context_manager_sees_the_exception_and_may_suppress_it():
    names = []
    with pytest.raises(ValueError, match="inside"):
        async with entered_off_loop(noting(names)):
            raise ValueError("inside")
    assert "error" in names
    async with entered_off_loop(suppress(ValueError)):
        raise ValueError("inside")
