"""Show as plain text what happens in a run and what a program waits for; write to a stream without raising errors."""

import asyncio
import contextlib
import textwrap
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, TextIO

import msgspec

from fedgpt2.errors import Culprit, Reason, printable
from fedgpt2.protocol.miner_status import MinerStatus
from fedgpt2.protocol.round_record import MinerRecord, PhaseSeconds, RoundRecord
from fedgpt2.reporting.observe.audience import concerns
from fedgpt2.reporting.observe.names import Names
from fedgpt2.reporting.observe.observer import Observer, RunEnd, RunStart
from fedgpt2.reporting.observe.progress import Progress
from fedgpt2.reporting.observe.reasons import meaning_of
from fedgpt2.terminal import escaped
from fedgpt2.types import Hotkey
from fedgpt2.units import volume

__all__ = [
    "Lines",
    "Phase",
    "PhaseTimes",
    "SafeStream",
    "announced",
    "closing_line",
    "count",
    "duration",
    "loss",
    "many",
    "model_words",
    "outlasts",
    "pace",
    "places_line",
    "plan_line",
    "report_progress",
    "round_line",
    "some_of",
    "speedup_line",
    "stall_line",
    "step_line",
]

_WIDTH = 100  # most columns of the lines about a round
_LONGEST = 4  # phases that the closing line lists
_LEAST = 0.01  # phases that take less than this fraction of a round's time are not listed
_FEWEST_EPOCHS = 0.01  # fewer are not shown
_MOST_AWAITED = 3  # miners that are named; further ones are counted
_MOST_PLACES = 10
_HELPERS_WIDTH = 24  # most columns of the names in a round's line; longer lists are counted
_BAR = 20  # characters of a progress bar
_MOST_FAULTS = 8  # failures listed one by one; if there are more, they are counted by reason
_LIMITS = {  # `validator.run.notices` advises on these and on the deadline
    "growth": "; the batch size is still ramping up",
    "batch": "; the global batch size is at its limit",
    "share": "; fast miners wait for slow ones",
    "text": "; the size of the data set limits the batch",
}
_STEPS = {
    "halved": "the full step would have raised the loss",
    "loss_gate": "the step would have raised the loss",
    "too_few": "too few gradients were admitted",
    "non_finite": "the combined gradient was not finite",
}
_PHASES = {
    "snapshot": "encoding",
    "send": "sending",
    "wait": "waiting for miners",
    "receive": "receiving",
    "admit": "checking gradients",
    "rank": "ranking",
    "aggregate": "combining gradients",
    "gate": "testing the step",
    "step": "taking the step",
    "evaluate": "evaluating",
    "checkpoint": "saving",
    "rank_wait": "waiting for the ranking",
    "checkpoint_wait": "waiting for the disk",
}
_DIRECT_PHASES = _PHASES | {"wait": "training", "snapshot": "hashing the weights"}
_FRIENDS_PHASES = {_PHASES["rank"]: "checking the work", _PHASES["rank_wait"]: "waiting for the checks"}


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


@dataclass
class PhaseTimes:
    """The seconds of each phase, summed over rounds."""

    rounds: int = 0
    total: float = 0.0
    phases: dict[str, float] = field(default_factory=dict)
    by_words: dict[str, float] = field(default_factory=dict)  # the same, by what the phase was in its kind of round

    def add(self, seconds: PhaseSeconds, *, direct: bool = False) -> None:
        """Add the times of a round; `direct`: see `RoundRecord.is_direct`."""
        self.rounds += 1
        self.total += seconds.total
        for phase, spent in msgspec.structs.asdict(seconds).items():
            if phase != "total":
                self.phases[phase] = self.phases.get(phase, 0.0) + spent
                words = (_DIRECT_PHASES if direct else _PHASES)[phase]
                self.by_words[words] = self.by_words.get(words, 0.0) + spent


class Lines(Observer):
    """Writes a line for each event."""

    def __init__(self, write: Callable[[str], None]) -> None:
        self._write: Callable[[str], None] = lambda line: write(escaped(line, keep="\n"))
        self._progress = Progress()
        self._times = PhaseTimes()
        self._names = Names()
        self._concerns: dict[str, str] = {}  # the last one written, by hotkey

    def started(self, start: RunStart) -> None:
        """Write a line about the run, and one with the losses of simple models for comparison."""
        self._progress = Progress(start)
        self._names.recall(start.hotkeys)
        resumed = f", resuming after round {start.resumed_after}" if start.resumed_after else ""
        miners = f", {many(len(start.axons), 'miner')}" if start.axons else ""  # on a subnet, they are found later
        data = many(len(start.sites), "site") if start.sites else f"data set {start.source}{miners}"
        self._write(f"run {start.run_dir}: {model_words(start)}, {data}{resumed}")
        if start.unigram_loss is not None:
            bigram = "" if start.bigram_loss is None else f", bigram model {loss(start.bigram_loss)}"
            self._write(f"baselines for the validation loss: unigram model {loss(start.unigram_loss)}{bigram}")

    def waiting(self, message: str) -> None:
        """Write the message, with the names of the miners in it."""
        line, _ = self._names.awaited(message)
        self._write(line)

    def round_done(self, record: RoundRecord) -> None:
        """Write the line that `round_line` returns, and indented ones about the sites and what went wrong."""
        self._times.add(record.seconds, direct=record.is_direct)
        self._names.locate(record.miners)
        self._progress.add(record)
        start = self._progress.start
        helpers = _helpers(record, self._names) if start.among_friends else None
        self._write(round_line(record, start.rounds, pace(self._progress), helpers=helpers))
        missing = [miner for miner in record.miners if not miner.admitted]
        failed = [miner for miner in missing if not _is_joining(miner, record)]
        joining = len(missing) - len(failed)
        awaited = f"still receiving the weights: {many(joining, 'miner')}" if joining else ""
        doubts = self._new_concerns(record) if start.among_friends else []
        by_site = _site_losses(record, self._names)
        for remark in [by_site, step_line(record), *_faults(failed, self._names), *doubts, awaited]:
            for line in textwrap.wrap(remark, _WIDTH, initial_indent="  ", subsequent_indent="    "):
                self._write(line)

    def _new_concerns(self, record: RoundRecord) -> list[str]:
        """Describe the concerns about admitted work that have changed since their miners' last admitted round."""
        found = concerns(record)
        lines = []
        for miner in record.miners:
            if miner.admitted:
                why = found.get(miner.hotkey, "")
                if why and why != self._concerns.get(miner.hotkey):
                    lines.append(f"{self._names.label(miner.hotkey, miner.axon)}: {why}")
                self._concerns[miner.hotkey] = why
        return lines

    def notice(self, line: str) -> None:
        """Write the notice, with the names of the miners in it."""
        self._write(self._names.within(line))

    def explain(self, line: str) -> None:
        """Write the line as a notice, unless the run is known to be among friends."""
        if not self._progress.start.among_friends:
            self.notice(line)

    def announce(self, line: str) -> None:
        """Write the line as it is."""
        self._write(line)

    def named(self, hotkey: Hotkey, name: str) -> None:
        """Use the name from now on."""
        self._names.set(hotkey, name)

    def finished(self, end: RunEnd) -> None:
        """Write the miners' places, and the line that `closing_line` returns."""
        among_friends = self._progress.start.among_friends
        if places := places_line(end, self._names, among_friends=among_friends):
            self._write(places)
        self._write(closing_line(end, self._times, among_friends=among_friends))


def model_words(start: RunStart) -> str:
    """Name the model and the size of what is trained: `distilgpt2 (81.9M parameters)`."""
    trained = "LoRA parameters" if start.model.endswith("+lora") else "parameters"
    return f"{start.model_name or start.model} ({count(start.parameters)} {trained})"


def round_line(record: RoundRecord, rounds: int = 0, more: Sequence[str] = (), *, helpers: str | None = None) -> str:
    """Describe a round in at most 100 columns; `rounds`: number of rounds of the run, 0 if it has no end.

    `more`: further parts. If room is short, the round's seconds are left out, and then the first of these parts.
    `helpers` replaces the number of admitted miners.
    """
    admitted = sum(miner.admitted for miner in record.miners)
    parts = [
        f"round {record.round}/{rounds}" if rounds else f"round {record.round}",
        f"train {loss(record.train_loss)}" if record.train_loss is not None else "",
        f"val {loss(record.val_loss)}" if record.val_loss is not None else "",
        f"{record.val_bits_per_byte:.3f} bits/byte" if record.val_bits_per_byte else "",
        f"{admitted}/{len(record.miners)} admitted" if helpers is None else helpers,
    ]
    optional = [f"{record.seconds.total:.2f} s", *more]
    while len(line := "  ".join(filter(None, [*parts, *optional]))) > _WIDTH and optional:
        optional.pop(0)
    return line[:_WIDTH]


def _helpers(record: RoundRecord, names: Names) -> str:
    """Say whose work a round has used: `by host, Ada`, or `by 6 machines`; empty if only one machine had work.

    It is also empty for sites, of which a round leaves none out.
    """
    if len(record.miners) < 2 or record.sites:
        return ""
    used = [miner for miner in record.miners if miner.admitted]
    listed = ", ".join(names.name(miner.hotkey, miner.axon) for miner in used)
    return f"by {listed if 0 < len(listed) <= _HELPERS_WIDTH else many(len(used), 'machine')}"


def _site_losses(record: RoundRecord, names: Names) -> str:
    """List each site's own validation loss, the largest site first; empty if the round has measured none."""
    sites = sorted(record.sites or (), key=lambda site: -site.sequences)
    losses = [f"{names.name(site.hotkey)} {loss(site.val_loss)}" for site in sites if site.val_loss is not None]
    return f"val by site: {'; '.join(losses)}" if losses else ""


def step_line(record: RoundRecord) -> str:
    """Say why a round had no step, or a smaller one; empty if it had the full one."""
    if record.applied and not record.reason:
        return ""
    why = _STEPS.get(record.reason or "") or printable(record.reason or "no reason")
    return f"smaller step: {why}" if record.applied else f"step skipped: {why}"


def pace(progress: Progress) -> list[str]:
    """Describe the epochs, the speed and what is left: `1.25 epochs`, `2.0k tokens/s`, `51:04 left`."""
    end = progress.start.tokens
    epochs = progress.epochs
    speed = progress.speed
    left = progress.seconds_left
    return [
        *([f"{count(progress.tokens)} of {count(end)} tokens"] if end else []),
        *([f"{epochs:.2f} epochs"] if epochs and epochs >= _FEWEST_EPOCHS else []),
        *([f"{count(round(speed))} tokens/s"] if speed else []),
        *([f"{duration(left)} left"] if left is not None else []),
    ]


def plan_line(record: RoundRecord) -> str:
    """Describe the planned orders of a round; empty if the user has fixed their size."""
    plan = record.plan
    if plan is None or plan.limit == "fixed":
        return ""
    orders = [miner.tokens for miner in record.miners]
    sizes = " to ".join(f"{tokens:,}" for tokens in sorted({min(orders), max(orders)}))
    computing = "" if plan.computing is None else f" and computes {plan.computing:.0%} of the time"
    return f"a miner gets {sizes} tokens{computing}{_LIMITS.get(plan.limit, '')}"


def speedup_line(speedup: float, token_factor: float = 1.0) -> str:
    """Describe a `Gain` by its `speedup` and its `token_factor`."""
    measured = f"the group has {speedup * token_factor:.1f} times the tokens a second of one machine"
    if round(token_factor, 1) == 1:
        return measured
    return f"{measured}; for the same loss, it needs an estimated {token_factor:.1f} times the tokens"


def stall_line(progress: Progress, seconds: float) -> str:
    """Say that the run stalls, `seconds` after its last round; empty if that time is still usual."""
    if progress.stall_seconds is None or seconds < progress.stall_seconds:
        return ""
    return f"no round has ended for {duration(seconds)}; one usually takes {progress.round_seconds:.1f} s"


def outlasts(message: str, record: RoundRecord) -> bool:
    """Whether a message of `Observer.waiting` is about the next round, which runs while this one is judged."""
    return message.startswith(f"round {record.round + 1}:")


def places_line(end: RunEnd, names: Names, *, among_friends: bool = False) -> str:
    """List the first places; empty unless several miners have verified tokens."""
    first = list(end.verified_tokens.items())[:_MOST_PLACES]
    if len(first) < 2:
        return ""
    if among_friends:
        return f"tokens contributed: {'; '.join(f'{names.name(hotkey)} {tokens:,}' for hotkey, tokens in first)}"
    places = [f"{place}. {names.label(hotkey)} {tokens:,}" for place, (hotkey, tokens) in enumerate(first, 1)]
    return f"ranking by the verified tokens of the whole run: {'; '.join(places)}"


def closing_line(end: RunEnd, times: PhaseTimes, *, among_friends: bool = False) -> str:
    """Describe a run in one line: its directory, peak memory, and mean seconds of a round and its longest phases."""
    parts = [f"{many(end.rounds, 'round')} in {end.run_dir}"]
    if end.peak_mb is not None:
        parts.append(f"peak memory {volume(end.peak_mb * 1e6)}")
    if times.total:
        longest = sorted(times.by_words.items(), key=lambda phase: -phase[1])[:_LONGEST]
        least = _LEAST * times.total
        words = _FRIENDS_PHASES if among_friends else {}
        phases = [f"{words.get(name, name)} {took / times.rounds:.2f}" for name, took in longest if took >= least]
        parts.append(f"{times.total / times.rounds:.2f} s per round: {', '.join(phases)}")
    return ", ".join(parts)


def _is_joining(miner: MinerRecord, record: RoundRecord) -> bool:
    """Whether the round has gone on without a newcomer, as planned. On a home uplink that lasts for minutes."""
    is_new = (record.roster or {}).get(miner.hotkey) is MinerStatus.JOINING
    return is_new and miner.reason == Reason.TIMED_OUT and miner.sent is None


def _faults(miners: Sequence[MinerRecord], names: Names) -> list[str]:
    """Describe why each miner's gradient was not admitted; for many miners, each reason with its count."""
    if len(miners) <= _MOST_FAULTS:
        return [f"{names.label(miner.hotkey, miner.axon)} {_fault(miner)}" for miner in miners]
    return [f"{many(times, 'miner')} {fault}" for fault, times in Counter(map(_fault, miners)).most_common()]


def _fault(miner: MinerRecord) -> str:
    blame = " (its fault)" if miner.fault == Culprit.MINER else ""
    return f"{miner.status}{blame}: {meaning_of(miner.reason)}"


_PAUSE = 3.0  # seconds between two checks of what a program waits for; shorter waits are not reported


class Phase(NamedTuple):
    """What a program waits for. In a transfer, `done` of `whole` bytes have been sent or received; else both are 0."""

    what: str
    done: int = 0
    whole: int = 0

    def words(self, rate: float) -> str:
        """Describe the phase in a line; `rate`: speed of the transfer in bytes a second.

        For example `sending the weights to Ada: 120.5 MB of 498.1 MB, 1.1 MB/s, 5:43 left`. There is no
        estimate of the time left until 0.1% of the bytes are transferred.
        """
        known = rate > 0 and self.done >= self.whole / 1000
        left = f", {duration((self.whole - self.done) / rate)} left" if known else ""
        transfer = f": {volume(self.done)} of {volume(self.whole)}, {volume(max(0.0, rate))}/s{left}"
        return self.what + (transfer if self.whole else "")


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
