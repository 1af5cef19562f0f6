"""Say every few seconds what a program waits for, and how far a transfer or another long task is."""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Callable, Mapping
from typing import NamedTuple

from fedgpt2.reporting.observe.formatting import duration
from fedgpt2.reporting.observe.observer import Waiting
from fedgpt2.types import Hotkey
from fedgpt2.units import volume

_BAR = 20  # characters of a progress bar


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


async def report_progress(
    look: Callable[[], Phase | None], say: Callable[[str], None], retract: Callable[[str], None] | None = None
) -> None:
    """Call `look` every 3 seconds; if the program still waits for the same thing as last time, `say` what it is.

    Runs until cancelled. A line equal to the previous one is not repeated. `retract` gets the last line of a wait
    that is over.
    """
    before, said = None, ""
    while True:
        now = look()
        if now and before and now.what == before.what:
            line = now.words((now.done - before.done) / _PAUSE)
            if line != said:
                say(line)
            said = line
        elif said and retract:
            retract(said)
            said = ""
        before = now
        await asyncio.sleep(_PAUSE)
