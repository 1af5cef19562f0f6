"""The one view of a run, which follows from its events, live or from its ledger. Screens only render it."""

import time
from collections import deque
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from statistics import median

import msgspec
from msgspec import Struct

from fedgpt2.protocol.round_record import Gain, PhaseSeconds, RoundRecord, SiteRecord
from fedgpt2.reporting.observe.observer import Observer, RunStart, Waiting
from fedgpt2.reporting.observe.reasons import concerns
from fedgpt2.reporting.observe.text import Names
from fedgpt2.run.ledger.stored_end import EndCause, RunEnd
from fedgpt2.types import Hotkey

# --- How far a run is, how fast it goes, and how long it will still take.

RECENT = 10  # rounds from which the speed is taken
_LEAST_DELAY = 3.0  # seconds by which a round must be late to count as stalled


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


@dataclass
class Progress:
    """Follows the rounds of a run, from its start or restart."""

    start: RunStart = field(default_factory=RunStart)
    gain: Gain | None = None  # of the group in the last round; None for one machine, and until it is measured
    _rounds: int = 0  # since the start
    _tokens: int = 0
    _extra: int | None = None
    _recent: deque[tuple[int, float]] = field(default_factory=lambda: deque(maxlen=RECENT))  # tokens, seconds

    def add(self, record: RoundRecord) -> None:
        """Add a round. While the orders grow, earlier rounds say little about later ones, and are forgotten."""
        self._rounds += 1
        self._tokens += record.progress
        plan = record.plan
        # a closing round takes in work that was computed before it began, so it shows no speed by itself
        if plan is not None and plan.limit == "growth" and not (plan.streaming and plan.streaming.is_closing):
            self._recent.clear()
        self._recent.append((record.progress, record.seconds.total))
        self.gain = record.gain or None
        if plan and plan.lengthening:
            self._extra = plan.lengthening.tokens

    @property
    def length(self) -> int:
        """The tokens at which the run ends, with any that a group needs more; 0 if they do not end it."""
        extra = self.start.extra_tokens if self._extra is None else self._extra
        return self.start.tokens + extra if self.start.tokens else 0

    @property
    def speedup(self) -> float | None:
        """How many times as fast as one machine the group learns; see `gain`."""
        return self.gain.speedup if self.gain else None

    @property
    def throughput(self) -> float | None:
        """The group's tokens a second, in multiples of one machine's; see `gain`."""
        return self.gain.throughput if self.gain else None

    @property
    def tokens(self) -> int:
        """Tokens of all rounds of the run."""
        return self.start.trained + self._tokens

    @property
    def epochs(self) -> float | None:
        """The tokens of all rounds, in multiples of the text for training; None if its size is not known."""
        start = self.start
        if start.protected_epochs:
            return start.protected_epochs * (start.resumed_after + self._rounds) / start.rounds
        return start.epoch_offset + self.tokens / start.text_tokens if start.text_tokens else None

    @property
    def done(self) -> float | None:
        """Share of the run that is done, 0 to 1; None if it has no end."""
        ends = ((self.start.resumed_after + self._rounds, self.start.rounds), (self.tokens, self.length))
        timed = (self._seconds_used, self.start.seconds)
        return max((min(1.0, done / end) for done, end in (*ends, timed) if end), default=None)

    @property
    def speed(self) -> float | None:
        """Tokens a second in the last rounds; None before the first."""
        seconds = sum(seconds for _, seconds in self._recent)
        return sum(tokens for tokens, _ in self._recent) / seconds if seconds else None

    @property
    def round_seconds(self) -> float | None:
        """The usual length of the last rounds; None before the first."""
        return median(seconds for _, seconds in self._recent) if self._recent else None

    @property
    def stall_seconds(self) -> float | None:
        """Time without a finished round after which the run counts as stalled; None if no further round is due."""
        usual = self.round_seconds
        return None if usual is None or self.done == 1 else usual + max(_LEAST_DELAY, usual / 2)

    @property
    def seconds_left(self) -> float | None:
        """Seconds until the run ends, at the speed of the last rounds; None if it has no end, or no speed yet."""
        start = self.start
        speed = self.speed
        estimates = [start.seconds - self._seconds_used] if start.seconds else []
        if start.rounds and speed is not None:
            each = sum(seconds for _, seconds in self._recent) / len(self._recent)
            estimates.append((start.rounds - start.resumed_after - self._rounds) * each)
        if start.tokens and speed:  # the rounds of protected sites count no tokens
            estimates.append((self.length - self.tokens) / speed)
        return max(0.0, min(estimates)) if estimates else None

    @property
    def _seconds_used(self) -> float:
        return time.time() - self.start.began if self.start.seconds else 0.0


# --- Collect what screens show of a run's sites: the size that each has declared, and its own validation losses.


class SiteRow(Struct, frozen=True, kw_only=True):
    """A site. Its losses are on its own held-out rows, in nats per token."""

    hotkey: Hotkey
    sequences: int  # for training, as it has declared them
    share: float  # of these in the sequences of all sites
    only_trains: bool = False  # whether it is known to hold no rows out
    keeps_losses: bool = False  # whether it is known to keep them at home, as in a protected run
    initial_loss: float | None = None  # when it joined
    loss: float | None = None  # the latest since then
    evaluated: int | None = None  # the round after which that was measured


class SiteRows:
    """The newest figures of the sites. Rounds may be added in any order, because earlier ones are read later."""

    def __init__(self) -> None:
        self._newest: tuple[int, Sequence[SiteRecord]] = (0, ())
        self._evaluated: dict[Hotkey, tuple[int, SiteRecord]] = {}
        self._keep_losses = False

    def add(self, number: int, sites: Sequence[SiteRecord], *, has_loss: bool = True) -> None:
        """Add the `RoundRecord.sites` of round `number`. `has_loss`: whether that has a training loss."""
        self._keep_losses |= not has_loss
        if number >= self._newest[0]:
            self._newest = number, sites
        for site in sites:
            earlier = self._evaluated.get(site.hotkey)
            if site.val_loss is not None and (earlier is None or number >= earlier[0]):
                self._evaluated[site.hotkey] = number, site

    def rows(self, declared: Mapping[Hotkey, int], *, is_protected: bool = False) -> list[SiteRow]:
        """Return the sites, the largest first; none in a run without sites.

        `declared`: `RunStart.sites`. If it is empty, as for a run on disk, the newest round says who the sites are.
        """
        self._keep_losses |= is_protected
        _, newest = self._newest
        sizes = declared or {site.hotkey: site.sequences for site in newest}
        records = {site.hotkey: site for site in newest if site.sequences == sizes.get(site.hotkey)}
        total = sum(sizes.values())
        rows = [self._row(hotkey, size, total, records.get(hotkey)) for hotkey, size in sizes.items()]
        return sorted(rows, key=lambda row: (-row.sequences, row.hotkey))

    def _row(self, hotkey: Hotkey, sequences: int, total: int, newest: SiteRecord | None) -> SiteRow:
        number, evaluated = self._evaluated.get(hotkey, (None, None))
        initial = newest.initial_val_loss if newest else None
        if evaluated and (not newest or evaluated.initial_val_loss != initial):  # the site has changed its data since
            number = None
            evaluated = None
        return SiteRow(
            hotkey=hotkey,
            sequences=sequences,
            share=sequences / total,
            only_trains=bool(newest) and not self._keep_losses and initial is None and evaluated is None,
            keeps_losses=self._keep_losses,
            initial_loss=initial,
            loss=evaluated.val_loss if evaluated else None,
            evaluated=number,
        )


# --- view ---

DETAILS_FILE = "choices.txt"  # in the run's directory: the `details` of its last start
_MAX_DETAILS = 100
_ENDS = {
    EndCause.LENGTH: "finished {}: the run has reached its length",
    EndCause.EARLY_STOP: "finished {}: the validation loss has stopped falling",
    EndCause.TIME: "finished {}: its time is up",
    EndCause.SIGNAL: "stopped {}",
    EndCause.OUTAGE: "stopped {}, because machines or data were missing",
    EndCause.TAKEOVER: "stopped {}, because another validator leads",
    EndCause.ERROR: "stopped {} by an error, which its terminal has shown",
    EndCause.CUT_OFF: "not running: cut off {}, as by a kill or a backup",
}


def end_words(end: RunEnd, *, is_resumable: bool = True) -> str:
    """Say how a run has ended, and where the same command goes on if it does."""
    words = _ENDS[end.cause].format(f"after round {end.rounds}" if end.rounds else "before the first round")
    if end.is_finished or end.cause is EndCause.TAKEOVER or not is_resumable:
        return words
    if end.saved_round is None:
        return f"{words}; the same command goes on"
    if end.saved_round:
        return f"{words}; the same command goes on after round {end.saved_round}, the last one that was saved"
    return f"{words}; no round was saved, so the same command begins anew"


class Status(StrEnum):
    """Where a run stands."""

    STARTING = "starting"
    WAITING = "waiting"  # for a machine that is missing
    TRAINING = "training"
    STOPPED = "stopped"  # the same command goes on
    FINISHED = "finished"


@dataclass
class RunView(Observer):
    """What is known of a run. A screen that needs further totals adds them in a subclass."""

    start: RunStart = field(default_factory=RunStart)
    end: RunEnd | None = None
    has_started: bool = False
    wait: Waiting | None = None
    recent: deque[RoundRecord] = field(default_factory=lambda: deque(maxlen=RECENT))
    initial_loss: float | None = None  # on the validation set, before the first step
    held_out_loss: float | None = None  # the latest
    bits_per_byte: float | None = None  # the same in this unit
    concerns: dict[str, str] = field(default_factory=dict)  # of the last round, by hotkey
    present: Collection[Hotkey] | None = None  # the connected miners; None if not known
    details: deque[str] = field(default_factory=lambda: deque(maxlen=_MAX_DETAILS))  # see `Observer.detail`
    round_ended: float | None = field(default=None, compare=False)  # by the monotonic clock; None before the first
    progress: Progress = field(default_factory=Progress, compare=False)
    times: PhaseTimes = field(default_factory=PhaseTimes)
    names: Names = field(default_factory=Names, compare=False)
    site_rows: SiteRows = field(default_factory=SiteRows, compare=False)

    # --- what screens show ---

    @property
    def status(self) -> Status:
        """Where the run stands."""
        if self.end:
            return Status.FINISHED if self.end.is_finished else Status.STOPPED
        if self.wait and self.wait.is_held_up:
            return Status.WAITING
        return Status.TRAINING if self.has_started else Status.STARTING

    @property
    def state(self) -> str:
        """The same in words, with what the run waits for."""
        progress = self.progress
        if self.end and self.end.cause is EndCause.LENGTH and progress.length > progress.start.tokens:
            taken = f"this group took {progress.tokens:,} tokens in place of {progress.start.tokens:,}"
            return f"{end_words(self.end)}, for which {taken}"
        if self.end:
            return end_words(self.end, is_resumable=self.start.is_resumable)
        return self.names.labelled(self.wait) if self.wait else self.status.value

    @property
    def awaited(self) -> list[Hotkey]:
        """The miners that the round waits for."""
        return list(self.wait.awaited) if self.wait and not self.end else []

    @property
    def last(self) -> RoundRecord | None:
        """The newest round."""
        return self.recent[-1] if self.recent else None

    @property
    def round(self) -> int:
        """The number of the newest round, which may be from before this start."""
        return self.last.round if self.last else self.start.resumed_after

    @property
    def seconds_left(self) -> float | None:
        """The time until the end; None if that is not known, as while a machine is missing, or if it has come."""
        return self.progress.seconds_left if self.status is Status.TRAINING else None

    @property
    def idle_seconds(self) -> float:
        """The time since the newest round of this start, while another is due."""
        return 0.0 if self.end or self.round_ended is None else time.monotonic() - self.round_ended

    @property
    def sites(self) -> list[SiteRow]:
        """The sites of the run, if it has any."""
        return self.site_rows.rows(self.start.sites, is_protected=bool(self.start.protected_epochs))

    @property
    def is_calm(self) -> bool:
        """Whether the run is among friends and nothing needs attention, so that screens leave out audits and ranks."""
        return self.start.among_friends and not self.concerns

    def site_losses(self) -> dict[Hotkey, tuple[float, float]]:
        """Return each site's validation loss when it joined, and its latest one, where both are known."""
        losses = {site.hotkey: (site.initial_loss, site.loss) for site in self.sites}
        return {key: (first, last) for key, (first, last) in losses.items() if first is not None and last is not None}

    # --- events ---

    def opened(self, start: RunStart) -> None:
        """See `Observer`."""
        self.start = start
        self.has_started = False
        self.end = None
        self.progress = Progress(start)

    def started(self, start: RunStart) -> None:
        """See `Observer`."""
        self.opened(start)
        self.has_started = True
        self.wait = None
        self.names.recall(start.hotkeys)

    def prolonged(self, seconds: float) -> None:
        """See `Observer`."""
        self.start = msgspec.structs.replace(self.start, seconds=seconds)
        self.progress.start = msgspec.structs.replace(self.progress.start, seconds=seconds)

    def waiting(self, message: str) -> None:
        """See `Observer`."""
        self.wait = message if isinstance(message, Waiting) else Waiting(message)

    def round_done(self, record: RoundRecord) -> None:
        """See `Observer`."""
        self.recent.append(record)
        self.round_ended = time.monotonic()
        if self.wait and self.wait.round <= record.round:  # the next round runs while this one is judged
            self.wait = None
        if record.initial_val_loss is not None:
            self.initial_loss = record.initial_val_loss
        if record.val_loss is not None:
            self.held_out_loss = record.val_loss
            self.bits_per_byte = record.val_bits_per_byte or None
        self.concerns = concerns(record)
        self.progress.add(record)
        self.times.add(record.seconds, direct=record.is_direct)
        self.names.locate(record.miners)
        self.site_rows.add(record.round, record.sites or (), has_loss=record.train_loss is not None)

    def evaluated_at_stop(self, number: int, loss: float) -> None:
        """See `Observer`."""
        if number >= self.round:
            self.held_out_loss = loss
            self.bits_per_byte = None  # it belongs to an earlier loss

    def miners_connected(self, hotkeys: Collection[Hotkey]) -> None:
        """See `Observer`."""
        self.present = hotkeys

    def named(self, hotkey: Hotkey, name: str) -> None:
        """See `Observer`."""
        self.names.set(hotkey, name)

    def detail(self, line: str) -> None:
        """See `Observer`."""
        self.details.append(line)

    def finished(self, end: RunEnd) -> None:
        """See `Observer`."""
        self.end = end
