"""How far a run is, how fast it goes, and how long it will still take."""

from collections import deque
from dataclasses import dataclass, field

from fedgpt2.observe.observer import RunStart
from fedgpt2.protocol.round_record import RoundRecord

__all__ = ["Progress"]

_RECENT = 10  # rounds from which the speed is taken


@dataclass
class Progress:
    """Follows the rounds of a run, from its start or restart."""

    start: RunStart = field(default_factory=RunStart)
    _rounds: int = 0  # since the start
    _tokens: int = 0
    _recent: deque[tuple[int, float]] = field(default_factory=lambda: deque(maxlen=_RECENT))  # tokens, seconds

    def add(self, record: RoundRecord) -> None:
        """Add a round. While the orders grow, earlier rounds say little about later ones, and are forgotten."""
        self._rounds += 1
        self._tokens += record.progress
        if record.plan is not None and record.plan.limit == "growth":
            self._recent.clear()
        self._recent.append((record.tokens, record.seconds.total))

    @property
    def tokens(self) -> int:
        """Tokens of all rounds of the run."""
        return self.start.trained + self._tokens

    @property
    def passes(self) -> float | None:
        """The tokens of all rounds, in multiples of the text for training; None if its size is not known."""
        return self.tokens / self.start.text_tokens if self.start.text_tokens else None

    @property
    def done(self) -> float | None:
        """Share of the run that is done, 0 to 1; None if it has no end."""
        ends = ((self.start.resumed_after + self._rounds, self.start.rounds), (self.tokens, self.start.tokens))
        return max((min(1.0, done / end) for done, end in ends if end), default=None)

    @property
    def speed(self) -> float | None:
        """Tokens a second in the last rounds; None before the first."""
        seconds = sum(seconds for _, seconds in self._recent)
        return sum(tokens for tokens, _ in self._recent) / seconds if seconds else None

    @property
    def seconds_left(self) -> float | None:
        """Seconds until the run ends, at the speed of the last rounds; None if it has no end, or no speed yet."""
        if not (speed := self.speed):
            return None
        start, each = self.start, sum(seconds for _, seconds in self._recent) / len(self._recent)
        by_rounds = [(start.rounds - start.resumed_after - self._rounds) * each] if start.rounds else []
        by_tokens = [(start.tokens - self.tokens) / speed] if start.tokens else []
        return min((max(0.0, seconds) for seconds in (*by_rounds, *by_tokens)), default=None)
