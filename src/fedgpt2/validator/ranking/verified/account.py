"""One miner's account: what its rounds have shown, and the pay and trust that follow from it (docs/pay.md).

A miner's latest audit decides by what it is judged: the `log_checks` of its gradients, the `cheap_checks` of streaming
rounds, or its `trace_history`. What the validator's own machine computes counts in full, without an audit, and
so does the work of an invited friend until its first one (`audit.friend_checks` has the rule for friends).
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import cached_property
from itertools import pairwise
from statistics import median

from fedgpt2.protocol.pay import NOT_AUDITED
from fedgpt2.protocol.round_record import Trace
from fedgpt2.types import Trust
from fedgpt2.validator.ranking.verified.cheap_checks import CheapChecks
from fedgpt2.validator.ranking.verified.credit import Credit
from fedgpt2.validator.ranking.verified.log_checks import CheckHistory, after_penalty
from fedgpt2.validator.ranking.verified.trace_history import Estimate, TraceHistory

PROBATION = 5  # `Account.streak` that ends a miner's probation
_ESTABLISHED = 10  # and that lifts its bound on tokens
CLEAR_AGREEMENT = 0.06  # three standard deviations of the steadiest honest agreements; noise stays below it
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

        It must be low, and three standard deviations (0.06 to 0.12) below the friend's recent median, because honest
        contributions hardly agree once the model has stopped learning.
        """
        usual = median([1.0, *self._agreements])  # with the 1, a newcomer's first two contributions must agree
        # The median change is about one standard deviation. The cap keeps a friend that is often noise from hiding.
        spread = median([abs(after - before) for before, after in pairwise(self._agreements)] or [0.0])
        return min(self._low_agreement, usual - min(max(CLEAR_AGREEMENT, 3 * spread), 2 * CLEAR_AGREEMENT))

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
