"""The part of a terminal that is redrawn in place, with ordinary lines above it."""

import threading
from abc import ABC, abstractmethod
from collections import deque
from contextlib import ExitStack
from types import TracebackType
from typing import Self

from rich.console import Console, RenderableType
from rich.live import Live as RichLive
from rich.text import Text

from fedgpt2.reporting.observe.captured_output import CapturedStream, captured
from fedgpt2.terminal import escaped

BAR_WIDTH = 16  # columns of a progress bar
_REDRAW_SECONDS = 0.25


class Display(ABC):
    """Draws what `render` returns. A context manager: it restores the terminal at the end.

    Only its own thread may call rich, which takes its locks in one order to print and in the other to redraw. Other
    threads leave their lines in queues (`observe.captured_output`).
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
