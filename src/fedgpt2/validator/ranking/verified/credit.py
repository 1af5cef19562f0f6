"""A miner's unpaid credit: when it is paid out, and how it makes rare checks enough.

A miner can always drop its key, so it can lose no more than its unpaid credit B. An order of x tokens is therefore
checked with a probability of at least x / (x + B), and a check that fails costs x divided by that probability.
Whatever a miner does, and whenever it leaves, it then expects no more credit than it has computed.

Credit is paid out in the middle of the period after its own. So B stays between a half and one and a half periods of
work, and a miner that works steadily needs about one check in a period.
"""

from dataclasses import dataclass, replace

from fedgpt2.protocol.pay import Period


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
