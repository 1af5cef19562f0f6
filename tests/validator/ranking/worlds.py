"""Records of rounds whose checks find chosen shares of the miners' work."""

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace

import msgspec

from fedgpt2.config import Ranking, ValidatorConfig
from fedgpt2.config.defaults import resolve
from fedgpt2.protocol.round_record import Check, Evidence, MinerRecord, RoundRecord
from fedgpt2.validator.ranking.replay import replay
from fedgpt2.validator.ranking.table import Table
from tests.support.records import miner_record, round_record


def rule(**changes: object) -> Ranking:
    return replace(resolve(ValidatorConfig()).ranking, **changes)


def refused(name: str, reason: str = "non_finite") -> MinerRecord:
    return miner_record(name, reason=reason)


def failed(name: str) -> MinerRecord:
    """A miner whose link failed."""
    return miner_record(name, status="failed", reason="cut_off", fault="NETWORK")


def checked_rounds(
    work: Mapping[str, float], rounds: int, settings: Ranking | None = None, others: Iterable[MinerRecord] = ()
) -> list[RoundRecord]:
    """Rounds in which each miner does this share of its `work`, and is checked. The `others` are never admitted."""
    miners = [*(miner_record(name, tokens=1000) for name in work), *others]
    checks = tuple(
        Check(hotkey=name, parts=(0, 1), chance=1.0, cosine=math.sqrt(share), alignment=0.4)
        for name, share in work.items()
    )
    evidence = Evidence(rule=settings or rule(), checks=checks, weak=())
    return [round_record(number, miners, evidence=evidence) for number in range(1, rounds + 1)]


def changed(record: RoundRecord, hotkey: str, **fields: object) -> RoundRecord:
    """The record with other values in the fields of one miner."""
    miners = (msgspec.structs.replace(m, **fields) if m.hotkey == hotkey else m for m in record.miners)
    return msgspec.structs.replace(record, miners=tuple(miners))


@dataclass(frozen=True)
class History:
    """The table after the last round, and the ranked records."""

    table: Table
    records: tuple[RoundRecord, ...]


def fold(rounds: Iterable[RoundRecord], **changes: object) -> History:
    """The ranking of these rounds, by the settings in each record with the `changes`."""
    made = list(replay(rounds, changes))
    return History(made[-1][0] if made else Table(), tuple(ranked for _, ranked in made))
