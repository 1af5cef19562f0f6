"""The columns of `fedgpt2 ranking` under the rule `contribution`."""

from collections.abc import Sequence

from fedgpt2.protocol.messages import Ranked
from fedgpt2.protocol.round_record import MinerRecord
from fedgpt2.reporting.ledger.receipts import ranked
from fedgpt2.reporting.observe.text import short_key
from fedgpt2.validator.ranking.rank import Rank
from fedgpt2.validator.ranking.rule import columns

__all__ = ["history_text", "table_text"]


def table_text(lines: Sequence[Rank]) -> list[str]:
    """Format the table, best miner first."""
    rows = [
        (
            str(line.rank),
            line.hotkey,
            f"{line.rating:.2f} ± {line.sigma:.2f}",
            f"{line.score:.2f}",
            f"{line.weight:.4f}",
            f"{line.reliability:.2f}",
            f"{line.share:.2f}",
            f"{line.trusted:.2f}",
            f"{line.presence:.2f}",
            str(line.refusals),
        )
        for line in lines
    ]
    names = ("", "miner", "rating", "score", "pay", "reliable", "own", "own text", "present", "refused")
    unpaid = [(short_key(line.hotkey), line.unpaid) for line in lines if line.unpaid]
    return [*columns([names, *rows]), *(["", "No pay:", *columns(unpaid)] if unpaid else [])]


def history_text(rounds: Sequence[tuple[int, MinerRecord]]) -> list[str]:
    """Format a miner's records, each with the number of its round."""
    names = ("round", "verdict", "score", "contribution", "audits", "own text", "place", "rating", "reliable", "pay")
    rows = [_history_row(number, miner, parts) for number, miner in rounds if (parts := ranked(miner))]
    return columns([names, *rows])


def _history_row(number: int, miner: MinerRecord, parts: Ranked) -> tuple[str, ...]:
    return (
        str(number),
        " ".join(each for each in (parts.verdict, miner.reason, parts.keeper) if each is not None),
        "" if parts.score is None else f"{parts.score:+.3e}",
        "" if parts.proven is None else f"{parts.proven:+.3f}",
        "" if parts.grounded is None else f"{parts.grounded:+.2f}",
        f"{parts.trusted:.2f}",
        "" if parts.place is None else f"{parts.place}/{parts.compared}",
        f"{parts.rating_before:.2f} > {parts.rating_after:.2f} ± {parts.sigma_after:.2f}",
        f"{parts.reliability:.2f}",
        f"{parts.weight:.4f} {miner.unpaid or ''}",
    )
