"""Choose how a run is shown (`--log.format`): by a live display on the terminal, by lines of text, or as JSON."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, TextIO, cast

from fedgpt2.errors import UsageError
from fedgpt2.reporting.observe.experiment_trackers import scalars_to
from fedgpt2.reporting.observe.json_lines import JsonLines
from fedgpt2.reporting.observe.lines import Lines
from fedgpt2.reporting.observe.observer import Both, Observer
from fedgpt2.reporting.observe.safe_stream import SafeStream
from fedgpt2.system.storage.private_output import is_private

if TYPE_CHECKING:
    from rich.console import Console


_FORMATS = ("auto", "lines", "json")


@contextmanager
def observer_for(stream: TextIO, format_: str, scalars: str = "") -> Iterator[Observer]:
    """Yield an observer that writes to `stream` and ignores write errors.

    With the format "auto", it is a `Live` display if the stream can redraw. `scalars`: library that gets the losses,
    too (`observe.experiment_trackers`); empty for none. Raises UsageError for an unknown format or library.
    """
    with _display(stream, format_) as shown:
        if not scalars:
            yield shown
            return
        with scalars_to(scalars, shown.notice) as written:
            yield Both(shown, written)


@contextmanager
def _display(stream: TextIO, format_: str) -> Iterator[Observer]:
    outlet = SafeStream(stream, sys.stderr)
    console = _console(outlet) if format_ == "auto" else None
    if console is None:
        yield lines_for(stream, format_)
        return
    from fedgpt2.reporting.observe.console import Live

    with Live(console) as live:
        yield live


@contextmanager
def miner_observer_for(stream: TextIO, format_: str) -> Iterator[Observer]:
    """Yield the observer of a miner that works for one run: a display or lines, as `observer_for` chooses."""
    console = _console(SafeStream(stream, sys.stderr)) if format_ == "auto" else None
    if console is None:
        yield lines_for(stream, format_)
        return
    from fedgpt2.reporting.observe.miner_display import MinerDisplay

    with MinerDisplay(console) as display:
        yield display


def lines_for(stream: TextIO, format_: str) -> Observer:
    """Return an observer that writes a line per event, as text or JSON. Raises UsageError for an unknown format."""
    if format_ not in _FORMATS:
        raise UsageError(f"--log.format {format_}: no such format; one of {', '.join(_FORMATS)}")
    write = SafeStream(stream, sys.stderr).say
    return JsonLines(write) if format_ == "json" else Lines(write, is_private=is_private(stream))


def _console(outlet: SafeStream) -> "Console | None":
    """Return a console that redraws in place; None if the stream cannot do that."""
    if not outlet.isatty() or "utf" not in (outlet.encoding or "").lower():
        return None
    from rich.console import Console

    console = Console(file=cast("TextIO", outlet))
    return console if console.is_terminal and not console.is_dumb_terminal else None
