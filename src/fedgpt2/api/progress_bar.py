"""Show how far a long measurement has come, on stderr."""

import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from rich.console import Console
from rich.markup import escape
from rich.progress import Progress

from fedgpt2.api.settings import warn
from fedgpt2.terminal import escaped

_LINE_SECONDS = 15.0


@contextmanager
def progress_bar(title: str) -> Iterator[Callable[[float], None]]:
    """Yield a function that takes the share of the work done. A log or a notebook gets a line from time to time."""
    if sys.stderr.isatty():
        with Progress(console=Console(file=sys.stderr), transient=True) as bar:
            task = bar.add_task(escape(escaped(title)), total=1.0)
            yield lambda share: bar.update(task, completed=share)
        return

    last = time.monotonic()

    def show(share: float) -> None:
        nonlocal last
        if share < 1 and time.monotonic() - last >= _LINE_SECONDS:
            last = time.monotonic()
            warn(f"{title}: {100 * share:.0f} %")

    yield show
