"""Decide whether a miner that returns after failed audits still has the benefit of the doubt. Blocking.

Checks never age, and only further ones restore a miner's trust, for which it needs orders. So it stays until checks
since its return have failed. While its trust is 0, its orders have one sequence, and its answers no weight.
"""

from collections.abc import Callable, Iterable
from itertools import takewhile

from fedgpt2.protocol.round_record import RoundRecord
from fedgpt2.types import Hotkey
from fedgpt2.validator.plan.membership import Member
from fedgpt2.validator.ranking.table import Table, doubts_in

__all__ = ["is_on_retrial"]


def is_on_retrial(
    hotkey: Hotkey, member: Member, table: Table, records_after: Callable[[int], Iterable[RoundRecord]]
) -> bool:
    """Whether a miner has returned after it was left out, and has not failed two checks in a row since.

    An honest miner that streams fails a single check now and then, most of all with an order of one sequence.

    `hotkey`, `member`: the miner, and its state.
    `table`: the ranking, which may be some rounds behind.
    `records_after`: yields the records of the rounds after a given one.
    """
    if not member.returned_in:
        return False
    if hotkey in doubts_in(table).passing or table.round < member.returned_in:
        return True
    ranked = takewhile(lambda record: record.round <= table.round, records_after(member.returned_in - 1))
    return sum(check.hotkey == hotkey for record in ranked for check in record.evidence.checks or ()) < 2
