"""One miner's account: what its rounds have shown, and the pay and trust that follow from it (docs/pay.md).

A miner's latest audit decides by what it is judged: the `log_checks` of its gradients, the cheap checks of streaming
rounds, or the traces of its text. What the validator's own machine computes counts in full, without an audit, and
so does the work of an invited friend until its first one (`audit.budget` has the rule for friends).
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import takewhile
from statistics import median

from fedgpt2.protocol.pay import NOT_AUDITED, Period
from fedgpt2.protocol.round_record import Trace
from fedgpt2.types import Trust
from fedgpt2.validator.ranking.verified.log_checks import CheapChecks, CheckHistory, after_penalty

# --- What the audits of a miner without a work log mean: the share of its text whose trace is in its contributions.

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


# --- account ---

# --- A miner's unpaid credit: when it is paid out, and how it makes rare checks enough.
# A miner can always drop its key, so it can lose no more than its unpaid credit B. An order of x tokens is therefore
# checked with a probability of at least x / (x + B), and a check that fails costs x divided by that probability.
# Whatever a miner does, and whenever it leaves, it then expects no more credit than it has computed.
# Credit is paid out in the middle of the period after its own. So B stays between a half and one and a half periods of
# work, and a miner that works steadily needs about one check in a period.


def covered_chance(tokens: float, unpaid: float, penalty: float = 1.0) -> float:
    """Return the lowest probability of a check at which a miner can pay for failing it.

    `tokens`: of the order.
    `unpaid`: the miner's credit before the order; see `Credit.collateral`.
    `penalty`: a failure costs so many times the order, divided by the probability.

    >>> covered_chance(100, unpaid=0), covered_chance(100, unpaid=9900), covered_chance(100, unpaid=9900, penalty=2)
    (1.0, 0.01, 0.02)
    """
    return min(1.0, penalty * tokens / (tokens + unpaid))


def period_by_rounds(number: int, length: int) -> Period:
    """Return where round `number` stands in a run whose periods have `length` rounds.

    >>> period_by_rounds(2400, 1000) == Period(number=2, paid_from=0, paid_until=1)
    True
    """
    period, rounds_before = divmod(number - 1, length)
    paid_until = period if 2 * rounds_before >= length else period - 1
    return Period(period, max(0, paid_until - 1), max(0, paid_until))


@dataclass(frozen=True)
class OpenCheck:
    """An exact check that waits for the miner's upload."""

    round: int  # in which it was drawn
    stake: float  # the drawn order divided by its chance, and all credit since then
    is_doubted: bool = False  # whether the cheap check of the drawn order has found a blank log


@dataclass(frozen=True)
class Credit:
    """A miner's credit, in tokens. A negative sum is a debt, which stays until it is worked off."""

    current: float = 0.0  # earned in the period `number`
    due: float = 0.0  # earned before it, and not paid out yet
    payout: float = 0.0  # in the payout that ends at `paid_until`
    number: int = 0  # these two as in `Period`
    paid_until: int = 0
    check: OpenCheck | None = None

    @property
    def unpaid(self) -> float:
        """The credit that is not paid out yet; below 0, a debt."""
        return self.current + self.due

    @property
    def collateral(self) -> float:
        """What a check of the miner's next order can take from it, besides that order."""
        return max(0.0, self.unpaid, self.check.stake if self.check else 0.0)

    def at(self, period: Period, is_held: bool | None = None) -> "Credit":
        """Return the credit after the payouts up to `period`; several may lie between two rounds.

        `is_held`: whether the last of them holds everything back for the next; by default, if a check is open.
        """
        is_open = self.check is not None
        credit = self._paid(period.paid_from, is_held=is_open)
        credit = credit._paid(period.paid_until, is_held=is_open if is_held is None else is_held)
        if period.number <= credit.number:
            return credit
        return replace(credit, current=0.0, due=credit.unpaid, number=period.number)

    def _paid(self, until: int, *, is_held: bool) -> "Credit":
        """Pay out the periods before `until`. What is paid is no longer at stake."""
        if until <= self.paid_until:
            return self
        due = self.unpaid if self.number < until else self.due
        payout = 0.0 if is_held else max(0.0, min(due, self.unpaid))
        current = 0.0 if self.number < until else self.current
        check = self.check and replace(self.check, stake=self.check.stake - payout)
        return replace(self, current=current, due=due - payout, payout=payout, paid_until=until, check=check)

    def plus(self, tokens: float) -> "Credit":
        """Return the credit with `tokens` more, or fewer. They share the fate of an open check."""
        check = self.check and replace(self.check, stake=max(0.0, self.check.stake + tokens))
        return replace(self, current=self.current + tokens, check=check)

    def drawn(self, number: int, tokens: float, *, is_doubted: bool = False) -> "Credit":
        """Return the credit with an order of `tokens` added, which round `number` has drawn for an exact check.

        The check replaces an open one. As in reservoir sampling, the step that is opened in the end is then equally
        likely to be any of those at stake, and a miner never has more than one upload to make.
        """
        return replace(self.plus(tokens), check=OpenCheck(number, self.collateral + tokens, is_doubted))

    def settled(self, loss: float) -> "Credit":
        """Return the credit after the open check has ended, and has cost `loss` tokens."""
        return replace(self, current=self.current - loss, check=None)


# --- account ---

PROBATION = 5  # `Account.streak` that ends a miner's probation
_ESTABLISHED = 10  # and that lifts its bound on tokens
CLEAR_AGREEMENT = 0.06  # three standard deviations of honest agreements from round to round; noise stays below it
_HARM_ROUNDS, _HARM = 5, -3.0  # fewest rounds, and the z-score of the effects below which a miner harms the model


@dataclass(frozen=True)
class Entry:
    """One round in which a miner had an order."""

    round: int
    tokens: int  # 0 if its contribution was not admitted
    fault: bool = False  # whether that was its own fault
    trace: Trace | None = None
    effect: tuple[float, float] | None = None  # its own, and the median one of the round; see `Evidence.effects`
    direct: bool = False  # whether the validator's own machine computed the tokens, so that no audit applies to them
    unverified: float = 0.0  # its tokens, less those that the round has added to the miner's verified ones
    agreement: float | None = None  # only of an invited friend; see `Evidence.agreements`


@dataclass(frozen=True)
class Loss:
    """What checks have cost a miner since round 1."""

    round: int  # of the last check that has cost anything
    tokens: float
    is_missing: bool = False  # whether that check lacked the miner's upload


@dataclass(frozen=True)
class Account:
    """A miner's entries of the last `Ranking.memory` rounds, and its totals."""

    entries: tuple[Entry, ...] = ()
    orders: int = 0
    admitted: int = 0
    refusals: int = 0  # rounds lost by its own fault
    streak: int = 0  # clear traces in a row; with a log, admitted rounds since the last check that failed
    checks: CheckHistory = field(default_factory=CheckHistory)
    total: float = 0.0  # verified tokens since round 1; below 0, a debt
    pending: int = 0  # tokens that wait for the verdict of its first audits
    stream: CheapChecks = field(default_factory=CheapChecks)  # at most one of this and `checks` has checks
    checked: float = 0.0  # its largest order that has passed a check or agreed with the host, in the host's orders
    credit: Credit = field(default_factory=Credit)
    exact: float | None = None  # share of the work that its last exact check found; None before the first
    owes_upload: bool = False  # whether its last exact check was missing
    is_weak: bool = False  # whether its last order could not be checked exactly
    loss: Loss | None = None
    on_trust: float = 0.0  # credit of its orders without a work log since the last audit that clearly found work
    is_invited: bool = False  # whether that order with a weaker proof came by a link, which spares it the discount

    @property
    def log(self) -> CheckHistory | CheapChecks:
        """The miner's recent checks of its work log; empty if its last audit was without a log."""
        return self.stream or self.checks

    @property
    def tokens(self) -> int:
        """The tokens assigned in the remembered rounds whose contributions were admitted."""
        return sum(entry.tokens for entry in self.entries)

    @property
    def direct_tokens(self) -> int:
        """The part of `tokens` that the validator's own machine computed, and that counts without an audit."""
        return sum(entry.tokens for entry in self.entries if entry.direct)

    def _with_direct(self, share: float) -> float:
        """Return the verified share of all `tokens`: all `direct_tokens`, and the fraction `share` of the others."""
        direct = self.direct_tokens
        if not direct:
            return share
        return (direct + share * (self.tokens - direct)) / self.tokens

    @cached_property
    def traces(self) -> TraceHistory:
        """The audits of the remembered rounds without a log."""
        return TraceHistory([(entry.tokens, entry.trace) for entry in self.entries if entry.trace])

    @property
    def audited(self) -> bool:
        """Whether the account still remembers an audit of the miner, with or without a work log."""
        return bool(self.log or self.traces)

    @property
    def is_friend(self) -> bool:
        """Whether a host has compared one of the miner's recent contributions with its own."""
        return any(entry.agreement is not None for entry in self.entries)

    @property
    def is_new_friend(self) -> bool:
        """Whether the miner is an invited friend that has had no audit yet, and is thus taken on trust."""
        return not self.audited and self.is_friend

    @property
    def _agreements(self) -> list[float]:
        return [entry.agreement for entry in self.entries if entry.agreement is not None]

    @property
    def _low_agreement(self) -> float:
        """0.06, or a third of the friend's recent median if that is more.

        A streaming friend that begins to send noise still has honest steps to send, so its agreement falls only slowly.
        """
        return max(CLEAR_AGREEMENT, median(self._agreements or [0.0]) / 3)

    @property
    def agreement_limit(self) -> float:
        """The agreement below which a friend's next contribution is audited at once.

        It must be low, and 0.06 below the friend's recent median, because honest contributions hardly agree once the
        model has stopped learning.
        """
        usual = median([1.0, *self._agreements])  # with the 1, a newcomer's first two contributions must agree
        return min(self._low_agreement, usual - CLEAR_AGREEMENT)

    @property
    def has_fallen(self) -> bool:
        """Whether the miner is a friend that has long agreed clearly with the host, but not in its last round."""
        *earlier, last = self._agreements or [0.0]
        return len(earlier) >= PROBATION and last < CLEAR_AGREEMENT <= median(earlier) / 3

    @property
    def is_suspected(self) -> bool:
        """Whether the miner is an invited friend that has failed one of its last two checks."""
        return self.is_friend and not all(each.passed for each in self.log.judged[-2:])

    @property
    def estimate(self) -> Estimate:
        """The share of its assigned tokens that the miner has computed, with an interval; all from 0 to 1."""
        if self.log:
            shares = self.log.shares
            found = Estimate(math.fsum(shares) / len(shares), min(shares), max(shares))
        elif self.is_new_friend:
            found = Estimate(share=1.0)
        else:
            found = self.traces.estimate
        return Estimate(self._with_direct(found.share), self._with_direct(found.low), self._with_direct(found.high))

    @property
    def confirmed(self) -> float:
        """The share of a further round's tokens that the miner is credited with, by its audits so far."""
        if self.is_new_friend:
            return 1.0
        return self.log.confirmed if self.log else self.traces.share

    @cached_property
    def harmful(self) -> bool:
        """Whether the miner's recent contributions raise the loss on held-out text, and more than the median one does.

        Both must hold by at least three standard errors, over five or more measured rounds.
        """
        effects = [entry.effect for entry in self.entries if entry.effect]
        series = ([own for own, _ in effects], [own - usual for own, usual in effects])
        if len(effects) < _HARM_ROUNDS:
            return False
        # Few rounds estimate their own scatter poorly: by five, one in 50 miners without any effect would reach the
        # plain limit. This approximates the quantile of Student's t that is as rare as that z-score.
        degrees = len(effects) - 1
        limit = _HARM * degrees / (degrees - 2)
        return all(_is_below(each, limit) for each in series)

    @property
    def barred(self) -> bool:
        """Whether the miner's orders earn nothing, because it is `harmful` or its checked answers are `worthless`."""
        return self.harmful or self.log.worthless

    @cached_property
    def paid_share(self) -> float:
        """The share of its `tokens`, 0 to 1, that count as verified, before any discount."""
        if self.barred or not self.tokens:
            return self._with_direct(0.0)
        unverified = math.fsum(entry.unverified for entry in self.entries)
        return min(1.0, max(0.0, 1 - unverified / self.tokens))

    @property
    def unpaid(self) -> str | None:
        """Why the miner gets no pay in a run with audits; None if it gets some."""
        if self.direct_tokens or (self.is_new_friend and not self.barred):
            return None
        reasons = (
            (not self.tokens, "none of its recent contributions was admitted"),
            (not self.audited, NOT_AUDITED),
            (not self.log and not self.traces.traced, "audits find no trace of its assigned text"),
            (self.harmful, "its contributions raise the loss on held-out text"),
            (self.log.worthless, "its contributions do not lower the loss on its assigned text"),
            (not self.paid_share, "failed checks of its work log outweigh its recent work"),
        )
        return next((words for holds, words in reasons if holds), None)

    @property
    def shortfall(self) -> str | None:
        """Why some recent tokens of a miner without a log are not verified; None if all are, or `unpaid` says why."""
        if self.log or not 0 < self.paid_share < 1:
            return None
        if not self.audited:
            return f"its latest work is {NOT_AUDITED}"
        return f"audits find only {self.paid_share:.0%} of its recent work"

    @property
    def doubt(self) -> bool:
        """Whether more audits could change the miner's pay.

        With a work log or full pay, this holds until its `streak` reaches five. Otherwise it holds if its audits show
        partial work, or are fewer than five.
        """
        if self.log or (self.confirmed == 1.0 and not self.harmful):
            return self.streak < PROBATION
        return self.traces.traced or len(self.traces) < PROBATION

    @property
    def idle(self) -> bool:
        """Whether at least five audits have together found no trace of work, and the last one no clear trace either."""
        return not (self.traces.traced or self.doubt or self.streak)

    @property
    def chance(self) -> float:
        """The minimum probability that the miner's next work log is checked.

        It is 1 on probation or right after a suspicious check, and otherwise 1 / (1 + `streak`), at which a cheat risks
        what it could win. It is 0 if the miner's last eight checks, all outside streaming rounds, have earned nothing,
        until it has been away for `Ranking.memory` rounds.
        """
        if self.checks.hopeless and self.entries:
            return 0.0
        is_followed_up = self.stream and (self.stream.suspicion.following_up or self.stream.is_blank)
        if not self.log or self.streak < PROBATION or is_followed_up:
            return 1.0
        return 1 / (1 + self.streak)

    @property
    def trust(self) -> Trust:
        """The miner's weight in the next aggregate, whether it has passed probation, and how long it has done well.

        The weight is `confirmed`, less after an exact check that has failed, and 0 if the miner is `barred`. Without a
        work log, it is 0 from an audit that finds no work until one that clearly does, and otherwise 1 while a
        newcomer's first audits are inconclusive.
        """
        if not self.log and self.traces.missed:
            return Trust(share=0.0)
        if not (self.log or self.is_new_friend) and self.traces.undecided:
            return Trust()
        share = 0.0 if self.barred else self.confirmed
        if self.exact is not None and not self.is_weak:
            share = min(share, after_penalty(self.exact))
        required = self._low_agreement if self.is_suspected else None
        if self.stream and self.stream.suspicion.on_probation:
            return Trust(share, required_agreement=required)
        history = share * min(1.0, self.streak / _ESTABLISHED)
        return Trust(share, proven=self.streak >= PROBATION, history=history, required_agreement=required)


def _is_below(values: Sequence[float], limit: float) -> bool:
    """Whether the mean of `values`, in units of its standard error, is below `limit`."""
    mean = math.fsum(values) / len(values)
    variance = math.fsum((value - mean) * (value - mean) for value in values) / (len(values) - 1)
    return mean < limit * math.sqrt(variance / len(values))
