"""How many answers a step needs, and which groups of miners may work without the others. No I/O.

At most a quarter of a run's miners are taken to be hostile, and the operator's own never are. Miners without an order
count towards that quarter, or hostile ones could gain a majority by getting honest ones left out. But they cannot
answer, so a step never needs them.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace

from fedgpt2.config import Ranking
from fedgpt2.network.link.base import ConnectedMiner
from fedgpt2.protocol.miner_status import MinerStatus
from fedgpt2.types import Hotkey
from fedgpt2.validator.aggregation.base import Terms, byzantine
from fedgpt2.validator.aggregation.registry import quorum, terms
from fedgpt2.validator.plan.membership import Membership
from fedgpt2.validator.ranking.table import Table, distrusted, ranks, rule_named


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


# --- Decide whether the miners that cannot stream may be set aside, so that the others can. No I/O.
# Keys cost nothing, so their number decides nothing. Miners that cannot stream wait while the run streams, unless they
# have done most of the verified work of all connected miners. The others then choose the algorithm among themselves
# (`lineup.py`), and all work in the rounds that do not stream.
# A stranger must not get the run to itself in this way. Its work counts only once audits have verified it, and before
# streaming begins, only after five answers, in which the audits of the others come to a result too. And a single miner
# displaces no more than two that have verified work.

TRIED = 5  # answers, each of which is audited, after which a miner's work counts against that of others
_WAITS = "the run uses Streaming DiLoCo, and this miner waits meanwhile"


def reasons_to_wait(miners: Collection[ConnectedMiner], *, audited: bool) -> dict[Hotkey, str]:
    """Return the `miners` that cannot stream, with a line that tells each why. Only `audited` runs need a log."""
    reasons = {}
    for miner in miners:
        if not miner.streams:
            reasons[miner.hotkey] = (
                f"{_WAITS}: it lacks the memory or the support for that; a larger GPU or an update helps"
            )
        elif audited and not miner.writes_log:
            reasons[miner.hotkey] = f"{_WAITS}: it sends no work log; exact gradients with --gradient.log on have one"
    return reasons


def verified_work(settings: Ranking, table: Table, membership: Membership) -> dict[Hotkey, int]:
    """Return the verified tokens of each miner since round 1, or 0 while it is distrusted.

    If the ranking verifies no tokens, those of the miner's last admitted answers count instead.
    """
    recent = {hotkey: sum(member.stay.tokens) for hotkey, member in membership.members.items()}
    if not rule_named(settings.rule).weighs(settings):
        return recent
    table = table.under(settings)
    totals = {line.hotkey: recent.get(line.hotkey, 0) if line.total is None else line.total for line in ranks(table)}
    return totals | dict.fromkeys(distrusted(table, totals), 0)


def may_wait(
    miners: Collection[ConnectedMiner],
    unable: Collection[Hotkey],
    membership: Membership,
    work: Mapping[Hotkey, int],
    *,
    min_miners: int,
) -> bool:
    """Whether the run may stream without those of its `miners` that are `unable` to.

    That needs `min_miners` others, of which one is remote. No miner on the validator's machine is set aside.
    `membership`: the miners' states after the last round.
    `work`: their verified tokens.
    """
    members = {miner.hotkey: membership.member(miner.hotkey) for miner in miners}
    weak = [miner for miner in miners if miner.hotkey in unable]
    able = [miner for miner in miners if miner not in weak and members[miner.hotkey].status is not MinerStatus.LEFT_OUT]
    if len(able) < min_miners or all(miner.loopback for miner in able) or any(miner.loopback for miner in weak):
        return False

    answers = 1 if membership.is_streaming else TRIED
    proven = [each.hotkey for each in able if work.get(each.hotkey) and members[each.hotkey].stay.admitted >= answers]
    rivals = [each.hotkey for each in weak if work.get(each.hotkey)]
    if not proven or sum(work[hotkey] for hotkey in rivals) > sum(work[hotkey] for hotkey in proven):
        return False
    own = [miner.hotkey for miner in able if miner.own]
    return len(proven) > 1 or is_safe(proven, own, 1 + len(rivals))
