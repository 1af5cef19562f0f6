"""What the chain has paid otherwise than the validator meant, and how later payouts make up for it.

Committed weights should be revealed just after an epoch has paid. If the chain falls behind the clock, it reveals
them just before (https://github.com/opentensor/subtensor, `coinbase/block_step.rs`). They then stand for one epoch
more, and the payout before them for one less.
A payout is accounted for only once it has been replaced. To correct it sooner, one would have to assume that the next
reveal is on time, and with a wrong clock each correction would then be larger than the last.
Amounts are in units of one whole payout, because the chain pays the same sum however many tokens a payout has.
"""

from collections.abc import Collection, Mapping

from msgspec import Struct

from fedgpt2.network.chain.weights import LARGEST
from fedgpt2.types import Hotkey


class Arrears(Struct, frozen=True):
    """What earlier payouts leave to the present one. Nothing is owed unless a reveal was early."""

    owed: dict[Hotkey, float] = {}  # pay that each miner has missed; below 0, pay that it got too much
    last_shares: dict[Hotkey, float] = {}  # the miners' shares in the payout before the present one
    was_early: bool = False  # whether the payout before the present one was revealed early

    def claims(self, tokens: Mapping[Hotkey, float], registered: Collection[Hotkey]) -> dict[Hotkey, float]:
        """Return each registered miner's share of the present payout's `tokens`, plus what it is owed."""
        claims = {hotkey: amount for hotkey, amount in self.owed.items() if hotkey in registered}
        total = sum(tokens.values())
        for hotkey, count in tokens.items():
            claims[hotkey] = claims.get(hotkey, 0.0) + count / total
        return claims

    def after(self, claims: Mapping[Hotkey, float], *, is_early: bool, epochs: int) -> "Arrears":
        """Return what the present payout leaves to the next.

        `claims`: the miners' claims on the present payout.
        `is_early`: whether the present payout was revealed early.
        `epochs`: the number of epochs for which each payout should stand.
        """
        shares = shares_of(claims)
        owed = {hotkey: claim - shares.get(hotkey, 0.0) for hotkey, claim in claims.items()}
        missed_epochs = is_early - self.was_early
        for hotkey, share in self.last_shares.items():
            owed[hotkey] = owed.get(hotkey, 0.0) + share * missed_epochs / epochs
        payable = {hotkey: amount for hotkey, amount in owed.items() if abs(amount) >= 1 / LARGEST}
        return Arrears(payable, shares, is_early)


def shares_of(claims: Mapping[Hotkey, float]) -> dict[Hotkey, float]:
    """Divide a payout among the positive `claims`. It is paid whole or not at all, so less than half of one waits.

    >>> shares_of({"a": 1.5, "b": 0.5, "c": -1.0}), shares_of({"a": 0.1, "b": -0.1})
    ({'a': 0.75, 'b': 0.25}, {})
    """
    positive = {hotkey: claim for hotkey, claim in claims.items() if claim > 0}
    total = sum(positive.values())
    if 2 * total < 1:
        return {}
    return {hotkey: claim / total for hotkey, claim in positive.items()}
