"""What a validator knows of the miners: ranking, pauses and speed. All of it follows from the records of the rounds.

Every 100 rounds, the ledger also gets a summary of this knowledge. A restarted validator begins with the newest summary
and reads only the rounds after it, so a restart takes no longer after many rounds than after few. If there is no
summary, or if another version of the code wrote it, all rounds are read. `fedgpt2 ranking --replay` never uses one, so
it also finds ratings that follow from a wrong summary.
"""

import msgspec

from fedgpt2.config import ValidatorConfig
from fedgpt2.ledger.ledger import Ledger
from fedgpt2.plan.workload import Workload
from fedgpt2.ranking.replay import replay
from fedgpt2.ranking.rule import REVISION
from fedgpt2.ranking.table import Table, with_account_types
from fedgpt2.types import Hotkey
from fedgpt2.validator.context import RankingState
from fedgpt2.validator.miners.suspension import History, Suspensions

__all__ = ["read_rounds", "summary_after"]

_EVERY = 100  # rounds between summaries
_VERSION = (11, REVISION)  # raise the first number if the same rounds give another summary


class _Summary(msgspec.Struct, frozen=True):
    """What the rounds up to `table.round` tell about the miners."""

    version: tuple[int, int]
    table: Table
    histories: dict[Hotkey, History]
    workload: Workload


def summary_after(table: Table, suspensions: Suspensions, workload: Workload) -> str | None:
    """Return a summary of all rounds if one is due after the round of `table`; else None."""
    if table.round % _EVERY:
        return None
    summary = _Summary(_VERSION, table, suspensions.histories, workload)
    return msgspec.json.encode(summary).decode()


def read_rounds(config: ValidatorConfig, ledger: Ledger) -> tuple[Suspensions, Workload, RankingState]:
    """Read what the rounds so far tell about the miners. Blocking. Raises RunDirectoryError for a damaged record."""
    suspensions = Suspensions(
        deadline=config.round.deadline,
        updates=config.codec.sends_updates,
        mirror=bool(config.mirror.store),
        planned=config.codec.planned,
    )
    workload, ranking = Workload(), RankingState()
    if summary := _decode(ledger.summary()):
        suspensions.histories, workload = summary.histories, summary.workload
        ranking.table = summary.table
    for table, record in replay(ledger.records(ranking.table.round), table=ranking.table):
        suspensions.add(record.round, record.reason, record.miners, record.plan)
        workload.add_round(record)
        ranking.table = table
    return suspensions, workload, ranking


def _decode(text: str | None) -> _Summary | None:
    """Return the summary in `text`; None if there is none, or another version of the code wrote it."""
    try:
        summary = msgspec.json.decode(text or "null", type=_Summary | None)
        if summary is None or summary.version != _VERSION:
            return None
        return msgspec.structs.replace(summary, table=with_account_types(summary.table))
    except msgspec.DecodeError:
        return None
