"""How many answers a step needs, and which groups of miners may work without the others. No I/O.

At most a quarter of a run's miners are taken to be hostile, and the operator's own never are. Miners without an order
count towards that quarter, or hostile ones could gain a majority by getting honest ones left out. But they cannot
answer, so a step never needs them.
"""

from collections.abc import Collection
from dataclasses import dataclass, replace

from fedgpt2.types import Hotkey
from fedgpt2.validator.aggregation.base import Terms, byzantine
from fedgpt2.validator.aggregation.registry import quorum, terms

__all__ = ["Quorum", "is_safe"]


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
    """What a round knows of its miners before any has answered."""

    rule: str  # of the run's aggregation
    miners: int  # with an order or without
    voters: int  # those with an order of which an honest majority must answer; see `Roster.quorum`

    def terms(self, *, admitted: int, strangers: int, refused: int, gone: int) -> Terms:
        """Return the aggregation rule and its f; the round has a step if `admitted` is at least their `least`.

        `admitted`: the number of contributions.
        `strangers`: how many of them are not from the operator's miners.
        `refused`: the miners whose signed messages prove a fault.
        `gone`: the miners that have left or cannot be reached. If the operator's own has answered, they do not count
        when the step needs that. The next round would have those terms anyway, so cutting them off gains nothing new.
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
        """Return after how many answers a round of so many `orders` ends; `share`: `--round.quorum`."""
        return min(orders, quorum(self.rule, orders, share, self.miners - orders))

    def _terms(self, admitted: int, strangers: int, refused: int) -> Terms:
        found = terms(self.rule, self.miners, refused)
        minority = max((self.voters - 1) // 2 - refused, (admitted - 1) // 2, 0)
        return replace(found, f=min(found.f, strangers, minority))
