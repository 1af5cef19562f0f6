"""Collect what other code prints while the live console owns the terminal.

A library may print from any thread, while it holds locks of its own, and even in the middle of a redraw, when the
garbage collector runs a `__del__` there. A write that waited for the console could therefore deadlock. So a write
only appends to a queue and takes no lock, and the console's thread prints the lines later.
"""

import logging
import re
import sys
import time
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any, Literal, TextIO

_CONTROL_SEQUENCE = re.compile(r"\x1b\[[0-?]*[ -/]*[@-~]")  # ECMA-48, 5.4: colours and movements of the cursor
_BAR_SECONDS = 2.0  # a progress bar that has not been redrawn for so long counts as finished


class CapturedStream:
    """Stands in for a terminal's text stream. Any thread may write; only one may call `take_lines`."""

    def __init__(self, terminal: TextIO) -> None:
        self._terminal = terminal
        self._writes: deque[str] = deque()
        self._released = False
        self._unfinished = ""
        self._bar = ""
        self._bar_expires = 0.0

    def __getattr__(self, name: str) -> Any:  # noqa: ANN401  (any attribute of a stream)
        return getattr(self._terminal, name)

    def write(self, text: str) -> int:
        """Queue `text`. Raises TypeError for bytes, by which libraries such as click recognise a text stream."""
        if not isinstance(text, str):
            raise TypeError(f"write() argument must be str, not {type(text).__name__}")
        if self._released:
            return self._terminal.write(text)
        self._writes.append(text)
        return len(text)

    def writelines(self, lines: Iterable[str]) -> None:
        """Queue all `lines`."""
        self.write("".join(lines))

    def flush(self) -> None:
        """Do nothing before `release`, since the terminal's buffer has a lock."""
        if self._released:
            self._terminal.flush()

    def release(self) -> None:
        """End the last line, and pass later writes to the terminal: a library may keep this object for ever."""
        self._released = True
        self._writes.append("\n")

    @property
    def bar(self) -> str:
        """The progress bar that a library is drawing, as of the last `take_lines`; empty if there is none."""
        return self._bar if time.monotonic() < self._bar_expires and not self._released else ""

    def take_lines(self) -> list[str]:
        """Return the lines completed since the last call, without control sequences and progress bars."""
        pieces = [self._unfinished]
        for _ in range(len(self._writes)):
            text = _CONTROL_SEQUENCE.sub("", self._writes.popleft())
            if "\r" in text and "\n" not in text and text != "\r":
                self._bar = _visible(text)
                self._bar_expires = time.monotonic() + _BAR_SECONDS
            else:
                pieces.append(text)
        *lines, self._unfinished = "".join(pieces).split("\n")
        # tqdm moves between its bars by line feeds, so empty lines would scroll the screen without end.
        return [shown for line in lines if (shown := _visible(line))]


def _visible(line: str) -> str:
    """Return the last version of a line that carriage returns have overwritten."""
    return line.rstrip().rpartition("\r")[2]


@contextmanager
def captured(name: Literal["stdout", "stderr"]) -> Iterator[CapturedStream]:
    """Capture `sys.stdout` or `sys.stderr` if it is a terminal. What goes to a file or a pipe still arrives there."""
    terminal = getattr(sys, name)
    stream = CapturedStream(terminal)
    if terminal is None or not terminal.isatty():
        yield stream
        return
    setattr(sys, name, stream)
    _redirect_logging(terminal, stream)
    try:
        yield stream
    finally:
        _redirect_logging(stream, terminal)
        setattr(sys, name, terminal)
        stream.release()


def _redirect_logging(old: object, new: object) -> None:
    """Redirect the handlers that write to `old`: torch and transformers bind theirs when they are imported."""
    for logger in [logging.root, *logging.root.manager.loggerDict.values()]:
        for handler in getattr(logger, "handlers", ()):
            # Not `handler.stream`, which in some handlers is a read-only view of `sys.stderr`.
            if vars(handler).get("stream") is old:
                handler.stream = new
