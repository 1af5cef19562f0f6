"""Turn the miners' accounts into the lines of the ranking table; docs/ranking.md explains each key."""

from collections.abc import Mapping, Sequence

import msgspec

from fedgpt2.config import Ranking
from fedgpt2.protocol.round_record import MinerRanking, RoundRecord
from fedgpt2.ranking.places.outcomes import Verdict
from fedgpt2.ranking.rank import Rank, pay_shares, placed, to_u16
from fedgpt2.ranking.verified.accounts import Account
from fedgpt2.types import Hotkey

__all__ = ["verified_ranks", "with_work"]


def verified_ranks(accounts: Mapping[Hotkey, Account], rule: Ranking, number: int) -> list[Rank]:
    """Return the lines after round `number`, by paid tokens. Without audits, all admitted tokens are paid."""
    audited = rule.audits > 0
    paid = {hotkey: each.paid_share if audited else float(not each.harmful) for hotkey, each in accounts.items()}
    scores = {hotkey: account.tokens * paid[hotkey] for hotkey, account in accounts.items()}
    ordered = sorted(accounts, key=lambda hotkey: (-scores[hotkey], accounts[hotkey].refusals, hotkey))
    shares, lines = pay_shares([scores[hotkey] for hotkey in ordered]), list[Rank]()
    for hotkey, share, weight in zip(ordered, shares, to_u16(shares), strict=True):
        account, estimate = accounts[hotkey], accounts[hotkey].estimate
        admitted = sum(entry.tokens > 0 for entry in account.entries)
        faults = sum(entry.fault for entry in account.entries)
        line = Rank(
            rank=len(lines) + 1,
            hotkey=hotkey,
            rating=100 * estimate.share,
            sigma=100 * estimate.sigma,
            ordinal=100 * estimate.low,
            score=scores[hotkey],
            weight=share,
            weight_u16=weight,
            reliability=admitted / (admitted + faults) if faults else 1.0,
            share=float(account.traced),
            presence=admitted / min(number, rule.memory),
            tier="paid" if account.traces or not audited else "shadow",
            clean_rounds=account.admitted,
            rounds=account.orders,
            refusals=account.refusals,
            trusted=paid[hotkey],
            unpaid=None if share else account.unpaid,
            tokens=account.tokens,
            verified=estimate.share,
            low=estimate.low,
            high=estimate.high,
        )
        lines.append(line)
    return lines


def with_work(record: RoundRecord, table: Sequence[Rank], before: Mapping[Hotkey, Account]) -> RoundRecord:
    """Return the record with each miner's verified work and pay; `before`: the accounts before the round."""
    lines, miners = {line.hotkey: line for line in table}, []
    for miner in record.miners:
        line, earlier = lines[miner.hotkey], before.get(miner.hotkey, Account()).estimate
        ranking = MinerRanking(
            raw=record.evidence.effects.get(miner.hotkey),
            grounded=line.verified,
            rating_before=100 * earlier.share,
            sigma_before=100 * earlier.sigma,
            reliability=line.reliability,
            share=line.share,
            trusted=line.trusted,
        )
        verdict = Verdict.OWN if miner.admitted else Verdict.FAULT if miner.at_fault else Verdict.UNHEARD
        miners.append(placed(miner, line, line.score, verdict, ranking))
    return msgspec.structs.replace(record, miners=tuple(miners))
