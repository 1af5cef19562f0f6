"""Format figures, say what a program waits for, and write to a stream without raising errors."""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from typing import NamedTuple, TextIO

from fedgpt2.reporting.observe.observer import Waiting
from fedgpt2.types import Hotkey
from fedgpt2.units import volume

__all__ = ["Phase", "SafeStream", "announced", "count", "duration", "loss", "many", "report_progress", "some_of"]

_MOST_AWAITED = 3  # miners that are named; further ones are counted
_BAR = 20  # characters of a progress bar


def count(number: int) -> str:
    """Format a large number with few digits: `7.3M`."""
    for limit, unit in ((1_000_000_000, "G"), (1_000_000, "M"), (1_000, "k")):
        if number >= limit:
            return f"{number / limit:.1f}{unit}"
    return str(number)


def many(number: int, what: str) -> str:
    """Format a number with its noun: `1 round`, `2 rounds`."""
    return f"{number} {what}{'s'[: number != 1]}"


def some_of(miners: Sequence[str]) -> str:
    """List the first few `miners`: `a, b, c and 5 more`."""
    more = len(miners) - _MOST_AWAITED
    return ", ".join(miners[:_MOST_AWAITED]) + (f" and {more} more" if more > 0 else "")


def duration(seconds: float) -> str:
    """Format seconds as `1:04` or `2:01:04`."""
    minutes, rest = divmod(int(seconds), 60)
    hours, minutes = divmod(minutes, 60)
    return f"{hours}:{minutes:02}:{rest:02}" if hours else f"{minutes}:{rest:02}"


def loss(value: float | None) -> str:
    """Format a loss (nats per token); a dash if none was measured."""
    return "-" if value is None else f"{value:.3f}"


class SafeStream:
    """A text stream that writes to another one and ignores errors, such as a closed pipe or a full disk.

    Text that cannot be written is dropped; the first time, a line on `complaints` says so.
    """

    def __init__(self, stream: TextIO, complaints: TextIO) -> None:
        self._stream = stream
        self._complaints = complaints
        self._complained = False

    @property
    def encoding(self) -> str:
        """Encoding of the stream."""
        return self._stream.encoding

    def isatty(self) -> bool:
        """Whether the stream is a terminal."""
        return self._stream.isatty()

    def say(self, line: str) -> None:
        """Write a line in a single `write`, so that the lines of two threads do not mix."""
        self.write(f"{line}\n")
        self.flush()

    def write(self, text: str) -> int:
        """Write `text`; on an error, drop it."""
        with self._ignoring_errors():
            self._stream.write(text)
        return len(text)

    def flush(self) -> None:
        """Flush the stream."""
        with self._ignoring_errors():
            self._stream.flush()

    @contextlib.contextmanager
    def _ignoring_errors(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            if not self._complained:
                self._complained = True
                with contextlib.suppress(OSError):
                    reason = error.strerror or error
                    print(f"output lost ({reason}); the program goes on without it", file=self._complaints, flush=True)


_PAUSE = 3.0  # seconds between two checks of what a program waits for; shorter waits are not reported


class Phase(NamedTuple):
    """What a program waits for. In a transfer, `done` of `whole` bytes have been sent or received; else both are 0."""

    what: str
    done: int = 0
    whole: int = 0
    round: int = 0  # this and the rest: see `Waiting`
    awaited: Mapping[Hotkey, str] | None = None
    advice: str | None = None  # None unless the run is held up

    def words(self, rate: float) -> Waiting:
        """Describe the phase in a line; `rate`: speed of the transfer in bytes a second.

        For example `sending the weights to Ada: 120.5 MB of 498.1 MB, 1.1 MB/s, 5:43 left`. There is no
        estimate of the time left until 0.1% of the bytes are transferred.
        """
        known = rate > 0 and self.done >= self.whole / 1000
        left = f", {duration((self.whole - self.done) / rate)} left" if known else ""
        transfer = f": {volume(self.done)} of {volume(self.whole)}, {volume(max(0.0, rate))}/s{left}"
        line = self.what + (transfer if self.whole else "")
        return Waiting(line, self.round, self.awaited, is_held_up=self.advice is not None, advice=self.advice or "")


@contextlib.asynccontextmanager
async def announced(what: str, say: Callable[[str], None]) -> AsyncIterator[Callable[[float], None]]:
    """While the block runs, `say` every 3 seconds what the program does and since when: `reading the text, 0:06`.

    Yields a function to which any thread may report the share that is done, 0 to 1; the line then has a progress bar.
    """
    began, bar = time.monotonic(), ""

    def progress(share: float) -> None:
        nonlocal bar
        bar = f" [{'#' * int(share * _BAR):.<{_BAR}}] {int(100 * share)} %"

    async def repeat() -> None:
        while True:
            await asyncio.sleep(_PAUSE)
            say(f"{what}, {duration(time.monotonic() - began)}{bar}")

    task = asyncio.create_task(repeat())
    try:
        yield progress
    finally:
        task.cancel()


async def report_progress(look: Callable[[], Phase | None], say: Callable[[str], None]) -> None:
    """Call `look` every 3 seconds; if the program still waits for the same thing as last time, `say` what it is.

    Runs until cancelled. A line equal to the previous one is not repeated.
    """
    before, said = None, ""
    while True:
        now = look()
        if now and before and now.what == before.what:
            line = now.words((now.done - before.done) / _PAUSE)
            if line != said:
                say(line)
            said = line
        before = now
        await asyncio.sleep(_PAUSE)
