"""The clock on which the tests of time limits rely."""

import asyncio
import threading
import time

import pytest

from fedgpt2.event_loop import off_loop
from tests.support.waiting import FOREVER

pytestmark = pytest.mark.usefixtures("virtual_clock")
in_threads = pytest.mark.parametrize("in_thread", [off_loop, asyncio.to_thread])


async def test_it_jumps_to_the_next_timer():
    began = time.monotonic()
    await asyncio.sleep(FOREVER)
    assert time.monotonic() - began == pytest.approx(FOREVER, abs=0.01)


@in_threads
async def test_a_slow_thread_uses_up_no_time_limit(in_thread):
    began = time.monotonic()
    await asyncio.wait_for(in_thread(time.sleep, 0.1), 0.02)
    assert time.monotonic() - began < 0.02


@in_threads
async def test_a_waiting_thread_does(in_thread):
    done = threading.Event()
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(in_thread(done.wait), 0.02)
    done.set()
