"""The event loop of a program: its exit code, and what one and two interrupts do."""

import os
import signal
import subprocess
import sys
import time

import pytest

from fedgpt2.event_loop import Stop, run
from tests.support.waiting import FOREVER, TIMEOUT

PATIENCE = 0.3  # seconds after which a further SIGINT counts, in the program below; 2 in others
PROGRAM = """
import asyncio, sys, time
from fedgpt2 import event_loop
from fedgpt2.event_loop import run

event_loop._REPEATED = {patience}


async def main(stop):
    print("ready", flush=True)
    await stop.wait()
    print("stopping", flush=True)
    {then}
    return 7

code = run(main)
{after}
sys.exit(code)
"""


def start(then: str, *before: str, patience: float = PATIENCE, after: str = "") -> subprocess.Popen[str]:
    """The program, with SIGHUP as a terminal leaves it, also where the tests themselves run under nohup."""
    env = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path), "PYTHONUNBUFFERED": ""}
    command = [*before, sys.executable, "-c", PROGRAM.format(then=then, patience=patience, after=after)]
    process = subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=env, preexec_fn=heed_hangup)
    assert process.stdout is not None
    assert process.stdout.readline() == "ready\n"
    return process


def heed_hangup() -> None:
    signal.signal(signal.SIGHUP, signal.SIG_DFL)


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
def test_a_signal_lets_the_program_finish(number):
    with start("await asyncio.sleep(0.1)") as process:
        process.send_signal(number)
        assert process.wait(TIMEOUT) == 7


@pytest.mark.slow
def test_nohup_is_obeyed():
    with start("await asyncio.sleep(0)", "nohup") as process:
        process.send_signal(signal.SIGHUP)
        with pytest.raises(subprocess.TimeoutExpired):
            process.wait(0.5)
        process.send_signal(signal.SIGTERM)
        assert process.wait(TIMEOUT) == 7


@pytest.mark.slow
@pytest.mark.parametrize("then", [f"await asyncio.sleep({FOREVER})", f"await asyncio.to_thread(time.sleep, {FOREVER})"])
def test_a_later_interrupt_leaves_at_once(then, promised):
    with start(then) as process:
        process.send_signal(signal.SIGINT)
        assert process.stdout is not None
        assert process.stdout.readline() == "stopping\n"
        time.sleep(PATIENCE)
        began = time.monotonic()
        process.send_signal(signal.SIGINT)
        assert process.wait(TIMEOUT) == 130
        assert time.monotonic() - began < promised(2)


AGAIN = "import signal; signal.raise_signal(signal.SIGINT)"


@pytest.mark.slow
@pytest.mark.parametrize("first", [signal.SIGINT, signal.SIGTERM])
def test_an_interrupt_that_follows_at_once_breaks_off_neither_saving_nor_what_comes_after(first):
    with start(f"{AGAIN}; await asyncio.sleep(0.1)", patience=FOREVER, after=AGAIN) as process:
        process.send_signal(first)
        assert process.wait(TIMEOUT) == 7


@pytest.mark.slow
def test_a_later_interrupt_breaks_off_what_comes_after():
    with start("pass", after=f"sys.stderr = None; time.sleep({PATIENCE}); {AGAIN}") as process:
        process.send_signal(signal.SIGINT)
        assert process.wait(TIMEOUT) == -signal.SIGINT


@pytest.mark.slow
def test_a_second_interrupt_exits_with_unread_output():
    with start(f"print('unread', end=''); await asyncio.sleep({FOREVER})") as process:
        process.send_signal(signal.SIGINT)
        assert process.stdout is not None
        assert process.stdout.readline() == "stopping\n"
        process.stdout.close()
        time.sleep(PATIENCE)  # also until the word that nobody reads is in the buffer
        process.send_signal(signal.SIGINT)
        assert process.wait(TIMEOUT) == 130


def test_the_exit_code_is_main_s_and_errors_pass_through():
    async def main(stop: Stop) -> int:
        assert not stop.is_set()
        stop.set()
        await stop.wait()
        return 3

    async def fail(_: Stop) -> int:
        raise KeyError("x")

    assert run(main) == 3
    with pytest.raises(KeyError):
        run(fail)


def test_without_uvloop_asyncio_s_own_loop_serves(monkeypatch):
    monkeypatch.setitem(sys.modules, "uvloop", None)

    async def main(_: Stop) -> int:
        return 4

    assert run(main) == 4
