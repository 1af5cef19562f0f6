"""The one view of a run, which follows from its events, live or from its ledger. Screens only render it."""

import time
from collections import deque
from collections.abc import Collection
from dataclasses import dataclass, field
from enum import StrEnum

import msgspec

from fedgpt2.protocol.round_record import RoundRecord
from fedgpt2.reporting.observe.miner_concerns import concerns
from fedgpt2.reporting.observe.miner_names import Names
from fedgpt2.reporting.observe.observer import Observer, RunStart, Waiting
from fedgpt2.reporting.observe.progress import RECENT, PhaseTimes, Progress
from fedgpt2.reporting.observe.site_rows import SiteRow, SiteRows
from fedgpt2.run.ledger.stored_end import EndCause, RunEnd
from fedgpt2.types import Hotkey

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
    """What is known of a run. The methods of `Observer` update it, and screens read its properties.

    A screen that needs further totals adds them in a subclass.
    """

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
