"""Turn the miners' accounts into trust and into the lines of the table; docs/pay.md explains each key."""

from collections.abc import Mapping
from dataclasses import replace

import msgspec

from fedgpt2.compat.verified.account import DIRECT_CREDIT, Account, Loss
from fedgpt2.compat.verified.accounts import SEQUENTIAL, add_round, usual_signal
from fedgpt2.compat.verified.periods import accounts_at, add_paid_round
from fedgpt2.config import Ranking
from fedgpt2.config.training import EXACT
from fedgpt2.protocol.pay import Period
from fedgpt2.protocol.round_record import MinerRanking, MinerRecord, RoundRecord
from fedgpt2.types import Hotkey, Trust
from fedgpt2.validator.ranking.rank import Rank, lines_by_score, placed, plain_verdict
from fedgpt2.validator.ranking.rule import REVISION, Doubts, RankingRule

__all__ = ["VERIFIED", "Verified"]

_PERIODS = 11  # the first revision that knows `Ranking.period`


class Verified(RankingRule[Account]):
    """Pays for the tokens that audits confirm; without audits, for all admitted tokens of miners that do no harm."""

    account = Account
    meter = "audits"
    revision = _PERIODS

    def reproduces(self, revision: int) -> bool:
        """Whether rounds that were ranked by this `revision` replay exactly, as those of all releases do."""
        return revision in (REVISION, SEQUENTIAL, DIRECT_CREDIT, self.revision)

    def advance(
        self, accounts: Mapping[Hotkey, Account], record: RoundRecord
    ) -> tuple[Mapping[Hotkey, Account], RoundRecord]:
        """Return the accounts with the round's tokens and audits added, and its record with ranks and pay filled in."""
        after = add_paid_round(accounts, record) if record.evidence.rule.period else add_round(accounts, record)
        effects = record.evidence.effects
        lines = {line.hotkey: line for line in self.lines(after, record.evidence.rule, record.round)}
        miners = tuple(
            _with_work(miner, lines[miner.hotkey], accounts.get(miner.hotkey, Account()), effects.get(miner.hotkey))
            for miner in record.miners
        )
        return after, msgspec.structs.replace(record, miners=miners)

    def lines(self, accounts: Mapping[Hotkey, Account], settings: Ranking, number: int) -> list[Rank]:
        """Return a line of the table for each miner, ordered by paid tokens and then by fewest refusals."""
        ordered = sorted(accounts, key=lambda hotkey: (accounts[hotkey].refusals, hotkey))
        scores = {hotkey: _score(accounts[hotkey], settings) for hotkey in ordered}
        lines = [_line(line, accounts[line.hotkey], settings, number) for line in lines_by_score(scores)]
        if settings.period:
            return [_with_credit(line, accounts[line.hotkey], settings) for line in lines]
        return lines

    def at(self, accounts: Mapping[Hotkey, Account], period: Period) -> Mapping[Hotkey, Account]:
        """Return the accounts after all payouts up to `period`."""
        return accounts_at(accounts, period)

    def weighs(self, settings: Ranking) -> bool:
        """Whether trust decides the miners' weights and orders, which it does if the run has audits."""
        return settings.audits > 0

    def trust(self, account: Account) -> Trust:
        """Return a miner's weight in the next aggregate, whether it has passed probation, and its history."""
        return account.trust

    def confirms(self, account: Account) -> bool:
        """Whether any of the miner's recent tokens are verified, by audits or as the validator's own work."""
        return account.paid_share > 0

    def doubts(self, accounts: Mapping[Hotkey, Account]) -> Doubts:
        """Return which miners need fewer audits because their work is proven or absent, and how often to check each."""
        return Doubts(
            settled={hotkey for hotkey, account in accounts.items() if not account.doubt},
            idle={hotkey for hotkey, account in accounts.items() if account.idle},
            signal=usual_signal(accounts),
            chances=_check_chances(accounts),
            checked={hotkey: account.checked for hotkey, account in accounts.items() if account.checked},
            collateral={hotkey: account.credit.collateral for hotkey, account in accounts.items()},
            open_checks={hotkey: check.round for hotkey, each in accounts.items() if (check := each.credit.check)},
            blank={hotkey for hotkey, account in accounts.items() if account.stream.is_blank},
            passing={hotkey for hotkey, each in accounts.items() if any(one.passed for one in each.log.judged[-2:])},
        )

    def sentence(self, line: Rank) -> str:
        """Say how many of a miner's tokens are verified and what they earn, in the words of its receipts."""
        return line.work.sentence(line.weight, line.unpaid) if line.work else super().sentence(line)


VERIFIED = Verified()


def _check_chances(accounts: Mapping[Hotkey, Account]) -> dict[Hotkey, float]:
    """Return the minimum probability that each miner's next work log is checked.

    A streaming miner ends its probation only by passing a surprise check, and that check is inconclusive unless the
    others have one in the same round. One draw decides for all, so they get at least the same probability.
    """
    newest = max((each.entries[-1].round for each in accounts.values() if each.entries), default=0)
    shared = 0.0
    for account in accounts.values():
        suspicion = account.stream.suspicion
        is_streaming = account.stream and account.entries and account.entries[-1].round == newest
        if is_streaming and account.entries[-1].tokens and suspicion.awaits_surprise:
            shared = max(shared, account.chance)
    return {hotkey: max(each.chance, shared if each.stream else 0.0) for hotkey, each in accounts.items()}


def _score(account: Account, settings: Ranking) -> float:
    """Return the tokens that decide a miner's rank: its unpaid credit and its last payout, or else its recent ones."""
    if settings.period:
        return max(0.0, account.credit.unpaid) + account.credit.payout
    return account.tokens * _paid_share(account, settings)


def _with_credit(line: Rank, account: Account, settings: Ranking) -> Rank:
    """Add to the `line` of a run that pays by periods what the miner is owed, and why some work earns less."""
    credit = account.credit
    is_marked = account.is_weak and (settings.proof == EXACT or settings.discount > 0)
    remarks = [_loss_text(account.loss)] if account.loss else []
    if is_marked:
        earns = f", which earns {1 - settings.discount:.0%}" if settings.discount else ""
        remarks.append(f"it gives only a weaker proof of its work{earns}")
    if not (remarks or account.log) or not settings.audits:
        remarks = [line.shortfall] if line.shortfall else []
    unpaid = line.unpaid
    if not line.weight and credit.unpaid < 0 and not account.barred:
        unpaid = f"it has to work off a debt of {-credit.unpaid:,.0f} tokens"
    return replace(
        line,
        unpaid=None if line.weight else unpaid or "its work has earned no credit yet",
        shortfall="; ".join(remarks) or None,
        credit=round(credit.unpaid),
        at_stake=round(credit.check.stake) if credit.check else 0,
        payout=credit.payout,
        proof="weaker" if account.is_weak else "full",
    )


def _loss_text(loss: Loss) -> str:
    what = "checks without an upload" if loss.is_missing else "failed checks"
    return f"{what}, the last in round {loss.round}, have cost {loss.tokens:,.0f}"


def _paid_share(account: Account, settings: Ranking) -> float:
    return account.paid_share if settings.audits else float(not account.harmful)


def _line(line: Rank, account: Account, settings: Ranking, number: int) -> Rank:
    estimate = account.estimate
    admitted = sum(entry.tokens > 0 for entry in account.entries)
    faults = sum(entry.fault for entry in account.entries)
    return replace(
        line,
        rating=100 * estimate.share,
        sigma=100 * estimate.sigma,
        ordinal=100 * estimate.low,
        reliability=admitted / (admitted + faults) if faults else 1.0,
        share=float(account.confirmed > 0 or account.direct_tokens > 0),
        presence=admitted / min(number, settings.memory),
        tier="paid" if account.audited or account.direct_tokens or not settings.audits else "shadow",
        clean_rounds=account.admitted,
        rounds=account.orders,
        refusals=account.refusals,
        trusted=_paid_share(account, settings),
        unpaid=None if line.weight else account.unpaid,
        tokens=account.tokens,
        verified=estimate.share,
        low=estimate.low,
        high=estimate.high,
        total=max(0, round(account.total)),
        shortfall=account.shortfall if settings.audits else "the run has no audits",
    )


def _with_work(miner: MinerRecord, line: Rank, before: Account, effect: float | None) -> MinerRecord:
    ranking = MinerRanking(
        raw=effect,
        grounded=line.verified,
        rating_before=100 * before.estimate.share,
        sigma_before=100 * before.estimate.sigma,
        reliability=line.reliability,
        share=line.share,
        trusted=line.trusted,
    )
    return placed(miner, line, line.score, plain_verdict(miner), ranking)
