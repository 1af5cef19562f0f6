"""What the audits of a miner without a work log mean: the share of its text whose trace is in its contributions."""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import takewhile

from fedgpt2.protocol.round_record import Trace

_Z = 1.96  # standard deviations on each side of a 95 % interval
_MIN_SHARE = 0.06  # text from the same documents leaves a trace of up to this share
_SURE, _LASTING = 4.5, 1.2  # sigmas of all audits together, and of each on average, from which there is a trace
_TAILS = 2.0  # sigmas added, because a single audit has heavier tails than a normal distribution
_NONE, _CLEAR = 1.0, 2.0  # sigmas of one audit below which it shows no trace, and from which it shows one
_STRONG = 8.0  # mean sigmas of a trace that does not fade away; without a lossy codec, traces have about 19
_UNDECIDED = 2  # audits of a newcomer that may show too little before it loses its weight


@dataclass(frozen=True)
class Estimate:
    """The share of its assigned tokens that a miner used, with a 95 % interval; all 0 to 1."""

    share: float = 0.0
    low: float = 0.0
    high: float = 1.0

    @property
    def sigma(self) -> float:
        """The standard error of a normal estimate whose 95 % interval is as wide as `low` to `high`."""
        return (self.high - self.low) / (2 * _Z)


@dataclass(frozen=True)
class TraceHistory:
    """A miner's recent audits without a work log, which look for its assigned text in its contributions."""

    traces: Sequence[tuple[int, Trace]]  # oldest first, each with the tokens of its order

    def __len__(self) -> int:
        """Return the number of audits."""
        return len(self.traces)

    @cached_property
    def estimate(self) -> Estimate:
        """The share of its assigned text that the miner has trained on, as a token-weighted mean of the audits."""
        total = sum(tokens for tokens, _ in self.traces)
        if not total:
            return Estimate()
        share = min(1.0, max(0.0, math.fsum(tokens * trace.share for tokens, trace in self.traces) / total))
        # Wilson's score interval, for the effective number of trials of the weighted mean
        n = total * total / math.fsum(tokens * tokens / max(trace.trials, 0.1) for tokens, trace in self.traces)
        middle = share + _Z * _Z / (2 * n)
        width = _Z * math.sqrt(share * (1 - share) / n + _Z * _Z / (4 * n * n))
        low, high = ((middle + side * width) / (1 + _Z * _Z / n) for side in (-1, 1))
        # Wilson's interval narrows towards 1, but the error of a weak trace does not
        errors = [tokens * trace.error for tokens, trace in self.traces]
        high = max(high, share + _Z * math.sqrt(math.fsum(error * error for error in errors)) / total)
        return Estimate(share, min(share, max(0.0, low)), min(1.0, high))

    @cached_property
    def traced(self) -> bool:
        """Whether the audits together show, well beyond chance, that the miner trained on at least 6 % of its text."""
        count = len(self.traces)
        total = math.fsum(trace.sigmas for _, trace in self.traces)
        sure = total > max(_SURE * math.sqrt(count) + _TAILS, _LASTING * count)
        return sure and self.estimate.share >= _MIN_SHARE

    @property
    def share(self) -> float:
        """The share of its tokens that the miner is paid for, which is usually the estimate of its audits.

        It is 0 unless `traced` holds, and 1 if the estimate's interval reaches the newest audit's `Trace.full`.
        """
        if not self.traced:
            return 0.0
        return 1.0 if self.estimate.high >= self.traces[-1][1].full else self.estimate.share

    @property
    def undecided(self) -> bool:
        """Whether the audits do not yet show work (`traced` is False), but are too few, at most two, to rule it out."""
        return not self.traced and len(self.traces) <= _UNDECIDED

    @property
    def missed(self) -> bool:
        """Whether an audit found no sign of the assigned text (under one sigma), and no later one a clear sign (two).

        Chance gives a faint sign to some answers without any work, so that must not restore the miner's weight.
        """
        return any(trace.sigmas < _NONE for trace in self._unclear)

    @property
    def lapse(self) -> int:
        """The number of audits since the last one that clearly found work, if the miner has stopped working; else 0.

        It has stopped if these audits are three or more, and average under one sigma. Without a clear audit, it is 0.
        """
        count = len(self._unclear)
        blank = math.fsum(trace.sigmas for trace in self._unclear) < _NONE * count
        return count if blank and _UNDECIDED < count < len(self.traces) else 0

    @property
    def has_stopped(self) -> bool:
        """Whether there is a `lapse` that chance cannot explain, because the audits before it were strong.

        Where traces are fainter, as with a lossy codec, those of an honest miner can fade to nothing late in a run.
        """
        if not self.lapse:
            return False
        earlier = [trace.sigmas for _, trace in self.traces[: -self.lapse]]
        return math.fsum(earlier) >= _STRONG * len(earlier)

    @property
    def _unclear(self) -> list[Trace]:
        """The audits since the last clear one, newest first."""
        newest_first = (trace for _, trace in reversed(self.traces))
        return list(takewhile(lambda trace: not is_clear(trace), newest_first))


def is_clear(trace: Trace) -> bool:
    """Whether this one audit finds the assigned text in the contribution, at least two sigmas above chance."""
    return trace.sigmas >= _CLEAR
