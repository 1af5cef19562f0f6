"""Libraries that print while the console is live neither block it nor spoil the screen."""

import io
import logging
import sys
import threading
from contextlib import contextmanager, redirect_stderr, redirect_stdout

import pytest
from huggingface_hub.utils import tqdm
from rich.console import Console
from rich.text import Text

from fedgpt2.reporting.observe.captured_output import CapturedStream
from fedgpt2.reporting.observe.console import Live
from tests.support.waiting import TIMEOUT


class Terminal(io.StringIO):
    def isatty(self):
        return True


@pytest.fixture
def terminal(monkeypatch):
    monkeypatch.setenv("TERM", "xterm")
    return Terminal()


@contextmanager
def live_on(terminal, stderr=None):
    console = Console(file=terminal, force_terminal=True, width=100, height=36, color_system=None)
    with redirect_stdout(terminal), redirect_stderr(stderr or terminal), Live(console) as live:
        yield live


def test_a_library_prints_under_its_lock_while_a_redraw_waits_for_that_lock(terminal):
    """As tqdm does: a thread updates a bar, while the garbage collector closes another one inside a redraw."""
    library_lock = threading.Lock()
    redrawing = threading.Event()
    acquired = []

    class Bar:
        def __del__(self):
            redrawing.set()
            acquired.append(library_lock.acquire(timeout=TIMEOUT))  # the limit turns a deadlock into a failure
            sys.stderr.write("closed in a redraw\n")

    garbage = [Bar()]
    render = Text.__rich_console__

    def collect_and_render(*arguments):
        garbage.clear()
        return render(*arguments)

    with pytest.MonkeyPatch.context() as patch, live_on(terminal), library_lock:
        patch.setattr(Text, "__rich_console__", collect_and_render)
        assert redrawing.wait(TIMEOUT)
        sys.stderr.write("updated in a thread\n")
        sys.stderr.flush()
    assert acquired == [True]
    assert terminal.getvalue().count("updated in a thread\n") == 1
    assert terminal.getvalue().count("closed in a redraw\n") == 1


def test_nested_bars_take_one_line_and_swallow_no_message(terminal, virtual_clock):
    stream = CapturedStream(terminal)
    options = {"total": 50, "file": stream, "mininterval": 0}
    plain_tqdm = tqdm.__base__  # which no variable of the hub turns off
    with plain_tqdm(**options) as outer, plain_tqdm(**options) as inner:
        for _ in range(50):
            outer.update()
            inner.update()
        stream.write("a warning\n")
    assert stream.take_lines() == ["a warning"]
    assert "50/50" in stream.bar


def test_text_arrives_as_it_is_but_cannot_move_the_cursor(terminal):
    with live_on(terminal):
        sys.stdout.writelines(["[/no markup]", "\x1b[2J\x1b[7A", " without an end"])
        sys.stdout.flush()
        with pytest.raises(TypeError):
            sys.stdout.write(b"")
    assert "[/no markup] without an end\n" in terminal.getvalue()


def test_a_logger_from_before_the_console_is_captured_too(terminal, monkeypatch):
    logger = logging.getLogger("a.library")
    handler = logging.StreamHandler(terminal)
    monkeypatch.setattr(logger, "handlers", [handler])
    with live_on(terminal):
        logger.warning("be\x1b[7Aware")
    assert "beware\n" in terminal.getvalue()
    assert handler.stream is terminal


def test_a_stream_that_a_library_keeps_works_after_the_console(terminal):
    with live_on(terminal):
        kept = sys.stderr
    kept.write("afterwards")
    assert terminal.getvalue().endswith("afterwards")


def test_errors_that_are_sent_to_a_file_arrive_there(terminal):
    file = io.StringIO()
    with live_on(terminal, stderr=file):
        sys.stderr.write("a warning\n")
    assert file.getvalue() == "a warning\n"
    assert "a warning" not in terminal.getvalue()
