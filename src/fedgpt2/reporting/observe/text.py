"""Words for screens: figures, the names of miners, and what a program waits for."""

import asyncio
import contextlib
import re
import time
import unicodedata
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple, TextIO

from fedgpt2.errors import printable
from fedgpt2.protocol.miner_name import clean_name
from fedgpt2.protocol.round_record import MinerRecord
from fedgpt2.reporting.observe.observer import Waiting
from fedgpt2.types import Hotkey
from fedgpt2.units import volume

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


# --- Say who a miner is, so that no miner passes as another by taking its name.
# Whoever has a name first keeps it; the next one with a name that looks the same is `Ada #2`. Some look-alikes of other
# scripts escape that, so a name is also shown with a part of its hotkey. No miner can write `#`, `(` or `…` into its
# name (`clean_name`).

_HOTKEY = re.compile(r"(?P<flag>--[\w.]+[ =])?\b(?P<key>5[1-9A-HJ-NP-Za-km-z]{47})\b(?!@)")
_CYRILLIC = dict(zip("авекмнорстухіјѕԁ", "abekmhopctyxljsd", strict=True))
_GREEK = dict(zip("αβεζηικμνορτυχ", "abezhlkmnoptyx", strict=True))
_LOOKS_LIKE = str.maketrans(_CYRILLIC | _GREEK | {"0": "o", "1": "l", "i": "l", "\u0131": "l"})


def short_key(hotkey: str) -> str:
    """Return the first and last characters of a hotkey."""
    return hotkey if len(hotkey) <= 12 else f"{hotkey[:6]}…{hotkey[-4:]}"


class Names:
    """The names of a run's miners. One thread may call `set` while others read."""

    def __init__(self, names: Mapping[Hotkey, str] | None = None) -> None:
        """`names`: in the order in which they were taken, as `Ledger.names` returns them."""
        self.shown: dict[str, str] = {}  # by hotkey, for the miners that have a name; no two are alike
        self._hotkeys: dict[str, str] = {}  # by axon
        self._given: dict[str, str] = {}
        self._alike: dict[str, list[str]] = {}  # the hotkeys whose names have one look, earliest first
        for hotkey, name in (names or {}).items():
            self.set(hotkey, name)

    def set(self, hotkey: str, name: str) -> dict[str, str]:
        """Give a miner a name, or none if it is empty. Returns what is now shown for the miners that this concerns."""
        name = clean_name(name)
        before = self._given.get(hotkey, "")
        if name == before:
            return {}
        self._given[hotkey] = name
        left, joined = (self._alike.setdefault(_look(each), []) for each in (before, name))
        if before:
            left.remove(hotkey)
        if name:
            joined.append(hotkey)
        changed = {hotkey: ""} | self._numbered(left) | self._numbered(joined)
        self.shown = {key: shown for key, shown in (self.shown | changed).items() if shown}
        return changed

    def locate(self, miners: Iterable[MinerRecord]) -> None:
        """Note the addresses of a round's miners, by which the validator's lines refer to them."""
        for miner in miners:
            self._hotkeys[miner.axon] = miner.hotkey

    def recall(self, hotkeys: Mapping[str, Hotkey]) -> None:
        """Note the miners' hotkeys by address from before a restart, for the lines before the first round."""
        self._hotkeys.update(hotkeys)

    def labelled(self, wait: Waiting) -> str:
        """Return the line with labels for the miners that it waits for."""
        labels = {word: self.label(hotkey, word) for hotkey, word in wait.awaited.items()}
        return re.sub(r"\S*\w", lambda word: labels.get(word[0], word[0]), wait)

    def _numbered(self, alike: list[str]) -> dict[str, str]:
        return {key: self._given[key] + (f" #{place}" if place > 1 else "") for place, key in enumerate(alike, 1)}

    def label(self, hotkey: str, axon: str = "") -> str:
        """Return `Ada (5Grwva…utQY)`; without a name, the miner's address `axon`, or else its short hotkey."""
        if name := self.shown.get(hotkey):
            return f"{name} ({printable(short_key(hotkey))})"
        return printable(axon if axon and not _HOTKEY.fullmatch(axon) else short_key(hotkey or axon))

    def name(self, hotkey: str, axon: str = "") -> str:
        """Return `Ada`; without a name, what `label` returns."""
        return self.shown.get(hotkey) or self.label(hotkey, axon)

    def within(self, line: str) -> str:
        """Put labels in place of the miner with which a line begins, and of the hotkeys that have a name.

        A hotkey after a flag or before `@` stays, because it is there to be copied.
        """

        def replaced(found: re.Match[str]) -> str:
            meant = not found.start() or found["key"] in self.shown
            return self.label(found["key"]) if meant and not found["flag"] else found[0]

        axon, colon, rest = line.partition(": ")
        if self._hotkeys.get(axon) in self.shown:
            line = self._hotkeys[axon] + colon + rest
        return _HOTKEY.sub(replaced, line)


def _look(name: str) -> str:
    """Return a text that is equal for names that differ only in case, accents, signs or letters of the same shape."""
    plain = unicodedata.normalize("NFKD", name.casefold()).translate(_LOOKS_LIKE)
    return "".join(filter(str.isalnum, plain)).replace("rn", "m")
