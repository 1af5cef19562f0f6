"""Decide who reads a run's screens, and what needs their attention.

A run is *among friends* if its operator computes too, trusts the others with the cheap checks, and is on no subnet,
as with `fedgpt2 train`. So is every run with sites, which trust each other. Its screens show the loss, the speed, the
time left and who helps. They speak of audits, pay and aggregation only while there is a *concern* about a miner. The
screens of all other runs always do. Records, receipts, rankings and JSON are the same for both.
"""

from collections.abc import Mapping
from typing import Any

from fedgpt2.config import ValidatorConfig
from fedgpt2.config.training import CHEAP, EXACT
from fedgpt2.errors import printable
from fedgpt2.protocol.miner_status import MinerStatus
from fedgpt2.protocol.pay import NOT_AUDITED
from fedgpt2.protocol.round_record import MinerRecord, RoundRecord
from fedgpt2.reporting.observe.failure_reasons import meaning_of
from fedgpt2.run.run_info import count_sites


def is_among_friends(config: ValidatorConfig) -> bool:
    """Whether a run with these resolved settings is among friends."""
    if config.data.sites:
        return True
    return bool(config.axons.own) and config.ranking.proof == CHEAP and not config.chain.netuid


def was_among_friends(settings: Mapping[str, Any]) -> bool:
    """Whether a run with these stored settings was among friends."""
    if count_sites(settings):
        return True
    axons, ranking, chain = (settings.get(name, {}) for name in ("axons", "ranking", "chain"))
    return bool(axons.get("own")) and ranking.get("proof") != EXACT and not chain.get("netuid")


def concerns(record: RoundRecord) -> dict[str, str]:
    """Say by hotkey what is wrong with the miners' work: it was refused, audits doubt it, or the step left it out.

    Probation, work that awaits its audit, and an answer that is late or missing are no concern.
    """
    found = {miner.hotkey: _concern(miner, record) for miner in record.miners}
    return {hotkey: printable(why) for hotkey, why in found.items() if why}


def _concern(miner: MinerRecord, record: RoundRecord) -> str | None:
    if miner.status == "refused":
        return f"its work was refused: {meaning_of(miner.reason)}"
    if doubt := _doubt(miner):
        return doubt
    if (record.roster or {}).get(miner.hotkey) is MinerStatus.DISTRUSTED:
        return MinerStatus.DISTRUSTED.meaning
    if miner.admitted and record.applied and not miner.weight and miner.detail and not record.is_direct:
        return f"its work was left out of the aggregate: {miner.detail}"
    return None


def _doubt(miner: MinerRecord) -> str | None:
    """Say why audits do not credit all of the miner's recent work; None if they do, or have not seen it yet."""
    work = miner.work
    if work is None or not work.tokens or work.paid >= 1:
        return None
    why = miner.unpaid or work.shortfall
    if not why or why.endswith(NOT_AUDITED):
        return None
    return f"{why} tokens" if why[-1].isdecimal() else why  # a record states the cost of failed checks without a unit
