"""A miner's unpaid credit as version 0.5 kept it; `validator.ranking.verified.credit` explains it."""

from dataclasses import dataclass, replace

from fedgpt2.protocol.pay import Period

__all__ = ["Credit", "OpenCheck"]


@dataclass(frozen=True)
class OpenCheck:
    """An exact check that waits for the miner's upload."""

    round: int  # in which it was drawn
    stake: float  # the drawn order divided by its chance, and all credit since then
    is_doubted: bool = False  # whether a cheap check has found no work since the draw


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

    def at(self, period: Period) -> "Credit":
        """Return the credit after the payouts up to `period`, of which several may lie between two rounds."""
        credit = self._paid(period.paid_from)._paid(period.paid_until)
        if period.number <= credit.number:
            return credit
        return replace(credit, current=0.0, due=credit.unpaid, number=period.number)

    def _paid(self, until: int) -> "Credit":
        """Pay out the periods before `until`. An open check holds everything back for the next payout."""
        if until <= self.paid_until:
            return self
        due = self.unpaid if self.number < until else self.due
        payout = 0.0 if self.check else max(0.0, min(due, self.unpaid))
        current = 0.0 if self.number < until else self.current
        return replace(self, current=current, due=due - payout, payout=payout, paid_until=until)

    def plus(self, tokens: float) -> "Credit":
        """Return the credit with `tokens` more, or fewer. They share the fate of an open check."""
        check = self.check and replace(self.check, stake=max(0.0, self.check.stake + tokens))
        return replace(self, current=self.current + tokens, check=check)

    def drawn(self, number: int, tokens: float) -> "Credit":
        """Return the credit with an order of `tokens` added, which round `number` has drawn for an exact check.

        The check replaces an open one. As in reservoir sampling, the step that is opened in the end is then equally
        likely to be any of those at stake, and a miner never has more than one upload to make.
        """
        return replace(self.plus(tokens), check=OpenCheck(number, self.collateral + tokens))

    def doubted(self) -> "Credit":
        """Return the credit after a cheap check has found no work."""
        return replace(self, check=self.check and replace(self.check, is_doubted=True))

    def settled(self, loss: float) -> "Credit":
        """Return the credit after the open check has ended, and has cost `loss` tokens."""
        return replace(self, current=self.current - loss, check=None)
