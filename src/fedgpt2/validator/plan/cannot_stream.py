"""Decide whether the miners that cannot stream may be set aside, so that the others can. No I/O.

Keys cost nothing, so their number decides nothing. Miners that cannot stream wait while the run streams, unless they
have done most of the verified work of all connected miners. The others then choose the algorithm among themselves
(`lineup.py`), and all work in the rounds that do not stream.

A stranger must not get the run to itself in this way. Its work counts only once audits have verified it, and before
streaming begins, only after five answers, in which the audits of the others come to a result too. And a single miner
displaces no more than two that have verified work.
"""

from collections.abc import Collection, Mapping

from fedgpt2.config import Ranking
from fedgpt2.network.link.connected_miner import ConnectedMiner
from fedgpt2.protocol.miner_status import MinerStatus
from fedgpt2.types import Hotkey
from fedgpt2.validator.plan.membership import Membership
from fedgpt2.validator.plan.quorum import is_safe
from fedgpt2.validator.ranking.registry import rule_named
from fedgpt2.validator.ranking.table import Table, distrusted, ranks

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
