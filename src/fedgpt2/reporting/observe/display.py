"""The part of a terminal that is redrawn in place, with ordinary lines above it, and a text chart for it."""

import logging
import re
import sys
import threading
import time
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from types import TracebackType
from typing import Any, Literal, Self, TextIO

from rich.console import Console, RenderableType
from rich.live import Live as RichLive
from rich.text import Text

from fedgpt2.terminal import escaped

BAR_WIDTH = 16  # columns of a progress bar
_REDRAW_SECONDS = 0.25


class Display(ABC):
    """Draws what `render` returns. A context manager: it restores the terminal at the end.

    Only one thread draws, because rich takes its locks in one order to print and in the other to redraw. Other threads
    leave their lines in queues (`observe.display`).
    """

    def __init__(self, console: Console) -> None:
        self._console = console
        self._unprinted: deque[str] = deque()
        self._streams: list[CapturedStream] = []
        self._cleanup = ExitStack()
        self._live = RichLive(console=console, auto_refresh=False, redirect_stdout=False, redirect_stderr=False)

    @abstractmethod
    def render(self) -> RenderableType:
        """Return everything to be shown."""

    def __enter__(self) -> Self:
        with ExitStack() as cleanup:
            cleanup.enter_context(self._live)
            cleanup.callback(self._draw)  # the final state, after the thread has ended
            self._streams = [cleanup.enter_context(captured("stdout")), cleanup.enter_context(captured("stderr"))]
            closed = threading.Event()
            drawing = threading.Thread(target=self._draw_until, args=(closed,), name="console", daemon=True)
            drawing.start()
            cleanup.callback(drawing.join)
            cleanup.callback(closed.set)
            self._cleanup = cleanup.pop_all()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._cleanup.close()

    def _draw_until(self, closed: threading.Event) -> None:
        while not closed.wait(_REDRAW_SECONDS):
            self._draw()

    def _draw(self) -> None:
        """Redraw the display, and print the queued lines above it."""
        lines = [line for stream in self._streams for line in stream.take_lines()]
        while self._unprinted:
            lines.append(self._unprinted.popleft())
        # First the display, which may have shrunk to leave room for the lines.
        self._live.update(self.render(), refresh=True)
        if lines:
            self._console.print(Text(escaped("\n".join(lines), keep="\n\t")), soft_wrap=True)
            self._live.refresh()  # `soft_wrap` has also applied to the display


# --- Collect what other code prints while the live console owns the terminal.
# A library may print from any thread, while it holds locks of its own, and even in the middle of a redraw, when the
# garbage collector runs a `__del__` there. A write that waited for the console could therefore deadlock. So a write
# only appends to a queue and takes no lock, and the console's thread prints the lines later.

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


# --- Draw the losses of a run as a text chart.

Points = Sequence[tuple[int, float]]

TRAIN, HELD_OUT, UNIGRAM = "·", "●", "╌"


def loss_chart(train: Points, held_out: Points, unigram: float | None, *, width: int, height: int) -> list[str]:
    """Draw loss over rounds in `height` lines of at most `width` characters. Returns [] without points or room.

    `·` is the training loss, `●` the held-out loss, a dashed line the unigram loss. That line is left out if all
    losses are below it, as in fine-tuning, where it would flatten the curve. Of a long run, only some rounds are drawn.
    """
    columns = width - _MARGIN
    train, held_out = (_sparse(series, _A_COLUMN * max(1, columns)) for series in (train, held_out))
    points = [*train, *held_out]
    if not points or columns < 2 or height < 2:
        return []
    if unigram is not None and all(loss < unigram for _, loss in points):
        unigram = None
    losses = [loss for _, loss in points] + ([] if unigram is None else [unigram])
    low, high = min(losses), max(losses)
    span = high - low or 1.0
    first, last = min(r for r, _ in points), max(r for r, _ in points)
    grid = [[" "] * columns for _ in range(height)]

    def line_of(loss: float) -> int:
        return round((high - loss) / span * (height - 1))

    if unigram is not None:
        grid[line_of(unigram)] = [UNIGRAM] * columns
    for mark, series in ((TRAIN, train), (HELD_OUT, held_out)):
        for number, loss in series:
            column = round((number - first) / max(1, last - first) * (columns - 1))
            grid[line_of(loss)][column] = mark
    labels = {0: high, height - 1: low}
    if unigram is not None:
        labels[line_of(unigram)] = unigram
    return [f"{_label(labels.get(i))} {''.join(line).rstrip()}" for i, line in enumerate(grid)]


def legend(chart: Sequence[str]) -> str:
    """Return the line that stands below the lines of a `loss_chart`, and names the marks that occur in them."""
    drawn = "".join(chart)
    names = {TRAIN: "training loss", HELD_OUT: "validation loss", UNIGRAM: "unigram model"}
    return " " * _MARGIN + "   ".join(f"{mark} {name}" for mark, name in names.items() if mark in drawn)


def _sparse(series: Points, most: int) -> Points:
    """Choose about `most` evenly spaced points, with the first and the last, so that drawing is fast."""
    step = -(-len(series) // most)
    return [*series[:1], *series[:0:-step]] if step > 1 else series


_A_COLUMN = 8  # maximum number of points of a series per column of the chart
_MARGIN = 6  # characters of a label, such as "10.82 "


def _label(loss: float | None) -> str:
    """Format a loss in `_MARGIN` - 1 characters, with up to two decimals."""
    room = _MARGIN - 1
    if loss is None:
        return " " * room
    fitting = (text for text in (f"{loss:.2f}", f"{loss:.1f}", f"{loss:.0f}") if len(text) <= room)
    return next(fitting, f"{loss:.0e}").rjust(room)
