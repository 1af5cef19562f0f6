"""How many answers a step needs, and which groups of miners may work without the others. No I/O.

At most a quarter of a run's miners are taken to be hostile, and the operator's own never are. Miners without an order
count towards that quarter, or hostile ones could gain a majority by getting honest ones left out. But they cannot
answer, so a step never needs them.
"""

from collections.abc import Collection
from dataclasses import dataclass, replace

from fedgpt2.types import Hotkey
from fedgpt2.validator.aggregation.interface import Terms, byzantine
from fedgpt2.validator.aggregation.registry import quorum, terms


def is_safe(group: Collection[Hotkey], own: Collection[Hotkey], n_miners: int) -> bool:
    """Whether the hostile quarter of `n_miners` cannot be the majority of `group`; `own`: the operator's miners.

    A tie is safe only beside one of these, as it is for a host with its only friend.

    >>> is_safe("ha", own="h", n_miners=8), is_safe("hab", own="h", n_miners=8), is_safe("ab", own="", n_miners=4)
    (True, False, False)
    """
    n_own = sum(hotkey in own for hotkey in group)
    hostile = min(byzantine(n_miners, refused=0), len(group) - n_own)
    return 2 * hostile < len(group) + (n_own > 0)


@dataclass(frozen=True)
class Quorum:
    """The counts of a round's miners, from which follows how many answers its step needs."""

    rule: str  # of the run's aggregation
    miners: int  # with an order or without
    voters: int  # those with an order of which an honest majority must answer; see `Roster.quorum`

    def terms(self, *, admitted: int, strangers: int, refused: int, gone: int) -> Terms:
        """Return a round's aggregation rule, and the number f of hostile contributions that it must tolerate.

        The round has a step only with at least `Terms.least` contributions.
        `admitted`: the number of contributions.
        `strangers`: how many of them are not from the operator's miners.
        `refused`: the number of miners whose signed messages prove a fault; each lowers f.
        `gone`: the number that have left or cannot be reached. They are not counted if that would cost the step and the
        operator's own miner has answered: the next round would not count them either.
        """
        found = self._terms(admitted, strangers, refused)
        if not strangers < admitted < found.least:
            return found
        remaining = Quorum(self.rule, self.miners - gone, self.voters - gone)
        found = remaining._terms(admitted, strangers, refused)
        if admitted == 2 * found.f:  # a tie, which `is_safe` allows too
            return replace(found, f=found.f - 1)
        return found

    def ample(self, orders: int, share: float) -> int:
        """Return the number of answers after which a round of `orders` orders stops waiting for the rest.

        `share`: the wanted share of the orders (`--round.quorum`); the aggregation rule may need more.
        """
        return min(orders, quorum(self.rule, orders, share, self.miners - orders))

    def _terms(self, admitted: int, strangers: int, refused: int) -> Terms:
        found = terms(self.rule, self.miners, refused)
        minority = max((self.voters - 1) // 2 - refused, (admitted - 1) // 2, 0)
        return replace(found, f=min(found.f, strangers, minority))
