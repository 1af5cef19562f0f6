"""Word what needs an operator's attention in the miners' work. Screens among friends show nothing else of audits."""

from fedgpt2.errors import printable
from fedgpt2.protocol.miner_status import MinerStatus
from fedgpt2.protocol.pay import NOT_AUDITED
from fedgpt2.protocol.round_record import MinerRecord, RoundRecord
from fedgpt2.reporting.observe.failure_reasons import meaning_of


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
