"""How far a run is, how fast it goes, and how long it will still take."""

import time
from collections import deque
from dataclasses import dataclass, field
from statistics import median

import msgspec

from fedgpt2.protocol.round_record import Gain, PhaseSeconds, RoundRecord
from fedgpt2.reporting.observe.observer import RunStart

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
