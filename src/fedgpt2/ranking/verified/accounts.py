"""What the last rounds show of each miner's work, and the pay and trust that follow from it (docs/ranking.md).

Only arithmetic and square roots are used, in a fixed order, so every machine computes the same bits.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from statistics import median_high

from fedgpt2.protocol.round_record import MinerRecord, RoundRecord, Trace
from fedgpt2.types import Hotkey, Trust

__all__ = ["Account", "Entry", "Estimate", "add_round", "usual_signal"]

_Z = 1.96  # standard deviations on each side of a 95 % interval
_LEAST_SHARE = 0.06  # text from the same documents leaves a trace of up to this share
_SURE, _LASTING = 4.5, 1.2  # sigmas of all audits together, and of each on average, from which there is a trace
_TAILS = 2.0  # sigmas added, because a single audit has heavier tails than a normal distribution
_NONE, _CLEAR = 1.0, 2.0  # sigmas of one audit below which it shows no trace, and from which it shows one
_UNDECIDED = 2  # audits of a newcomer that may show too little before it loses its weight
_PROVEN, _ESTABLISHED = 5, 10  # clear audits in a row that end a miner's probation, and that lift its bound on tokens
_HARM_ROUNDS, _HARM = 5, -3.0  # fewest rounds, and the t statistic of the effects below which a miner harms the model


@dataclass(frozen=True)
class Entry:
    """One round in which a miner had an order."""

    round: int
    tokens: int  # 0 if its contribution was not admitted
    fault: bool = False  # whether that was its own fault
    trace: Trace | None = None
    effect: tuple[float, float] | None = None  # its own, and the median one of the round; see `Evidence.effects`


@dataclass(frozen=True)
class Estimate:
    """The share of its assigned tokens that a miner used, with a 95 % interval; all 0 to 1."""

    share: float = 0.0
    low: float = 0.0
    high: float = 1.0

    @property
    def sigma(self) -> float:
        """The standard error that would give an interval as wide."""
        return (self.high - self.low) / (2 * _Z)


@dataclass(frozen=True)
class Account:
    """A miner's entries of the last `Ranking.memory` rounds, and its totals."""

    entries: tuple[Entry, ...] = ()
    orders: int = 0
    admitted: int = 0
    refusals: int = 0  # rounds lost by its own fault
    streak: int = 0  # clear audits since the last one that was not

    @property
    def tokens(self) -> int:
        """The tokens assigned in the remembered rounds whose contributions were admitted."""
        return sum(entry.tokens for entry in self.entries)

    @cached_property
    def traces(self) -> Sequence[tuple[int, Trace]]:
        """The audits, oldest first, each with the tokens of its order."""
        return [(entry.tokens, entry.trace) for entry in self.entries if entry.trace]

    @cached_property
    def estimate(self) -> Estimate:
        """The used share over all audits; each counts by the tokens of its order."""
        total = sum(tokens for tokens, _ in self.traces)
        if not total:
            return Estimate()
        share = min(1.0, max(0.0, math.fsum(tokens * trace.share for tokens, trace in self.traces) / total))
        n = total * total / math.fsum(tokens * tokens / max(trace.trials, 0.1) for tokens, trace in self.traces)
        middle, width = share + _Z * _Z / (2 * n), _Z * math.sqrt(share * (1 - share) / n + _Z * _Z / (4 * n * n))
        low, high = ((middle + side * width) / (1 + _Z * _Z / n) for side in (-1, 1))
        # Wilson's interval narrows towards 1, but the error of a weak trace does not
        errors = [tokens * trace.error for tokens, trace in self.traces]
        high = max(high, share + _Z * math.sqrt(math.fsum(error * error for error in errors)) / total)
        return Estimate(share, min(share, max(0.0, low)), min(1.0, high))

    @cached_property
    def traced(self) -> bool:
        """Whether the audits together show a trace of the assigned text."""
        count, total = len(self.traces), math.fsum(trace.sigmas for _, trace in self.traces)
        sure = total > max(_SURE * math.sqrt(count) + _TAILS, _LASTING * count)
        return sure and self.estimate.share >= _LEAST_SHARE

    @cached_property
    def harmful(self) -> bool:
        """Whether its contributions surely raise the loss on held-out text, and do so more than most."""
        effects = [entry.effect for entry in self.entries if entry.effect]
        series = ([own for own, _ in effects], [own - usual for own, usual in effects])
        return len(effects) >= _HARM_ROUNDS and all(map(_surely_negative, series))

    @property
    def paid_share(self) -> float:
        """The share of its tokens that the miner is paid for: all, if the evidence agrees with full work."""
        if not self.traced or self.harmful:
            return 0.0
        return 1.0 if self.estimate.high >= self.traces[-1][1].full else self.estimate.share

    @property
    def unpaid(self) -> str | None:
        """Why the miner gets no pay; None if it gets some."""
        reasons = (
            (not self.tokens, "none of its recent contributions was admitted"),
            (not self.traces, "not audited yet"),
            (not self.traced, "audits find no trace of its assigned text"),
            (self.harmful, "its contributions raise the loss on held-out text"),
        )
        return next((words for holds, words in reasons if holds), None)

    @property
    def doubt(self) -> bool:
        """Whether a larger audit could change the miner's pay."""
        return self.streak < _PROVEN if self.paid_share == 1.0 else self.traced or len(self.traces) < _PROVEN

    @property
    def idle(self) -> bool:
        """Whether many audits have found no trace, and the last one no clear sign of a change."""
        return not (self.traced or self.doubt or self.streak)

    @property
    def trust(self) -> Trust:
        """How far the next round relies on the miner. A single audit without a trace takes its weight for a round."""
        if self.traces and self.traces[-1][1].sigmas < _NONE:
            return Trust(share=0.0)
        if not self.traced and len(self.traces) <= _UNDECIDED:
            return Trust()
        share = self.paid_share
        return Trust(share, proven=self.streak >= _PROVEN, history=share * min(1.0, self.streak / _ESTABLISHED))


def usual_signal(accounts: Mapping[Hotkey, Account]) -> float | None:
    """Return the median over the miners of their recent `Trace.signal`, which a minority cannot lower; None if new."""
    recent = [[trace.signal for _, trace in each.traces[-_PROVEN:]] for each in accounts.values() if each.traces]
    return median_high(math.fsum(signals) / len(signals) for signals in recent) if recent else None


def _surely_negative(values: Sequence[float]) -> bool:
    mean = math.fsum(values) / len(values)
    variance = math.fsum((value - mean) * (value - mean) for value in values) / (len(values) - 1)
    return mean < _HARM * math.sqrt(variance / len(values))


def add_round(accounts: Mapping[Hotkey, Account], record: RoundRecord) -> dict[Hotkey, Account]:
    """Return the accounts after a round, sorted by hotkey. Entries also age while a miner is away."""
    evidence, miners = record.evidence, {miner.hotkey: miner for miner in record.miners}
    traces = {trace.hotkey: trace for trace in evidence.traces}
    usual = median_high(evidence.effects.values() or [0.0])
    updated = {}
    for hotkey in sorted({*accounts, *miners}):
        account = accounts.get(hotkey, Account())
        kept = tuple(entry for entry in account.entries if entry.round > record.round - evidence.rule.memory)
        updated[hotkey] = replace(account, entries=kept, streak=account.streak if kept else 0)
        if hotkey in miners:
            effect = (evidence.effects[hotkey], usual) if hotkey in evidence.effects else None
            updated[hotkey] = _with(updated[hotkey], record.round, miners[hotkey], traces.get(hotkey), effect)
    return updated


def _with(
    account: Account, number: int, miner: MinerRecord, trace: Trace | None, effect: tuple[float, float] | None
) -> Account:
    entry = Entry(number, miner.tokens if miner.admitted else 0, miner.at_fault, trace, effect)
    return Account(
        entries=(*account.entries, entry),
        orders=account.orders + 1,
        admitted=account.admitted + miner.admitted,
        refusals=account.refusals + miner.at_fault,
        streak=account.streak if trace is None else account.streak + 1 if trace.sigmas >= _CLEAR else 0,
    )
