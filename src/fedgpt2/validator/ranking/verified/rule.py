"""Turn the miners' accounts into trust and into the lines of the table; spec/records.md explains each key."""

from collections.abc import Mapping
from dataclasses import replace

import msgspec

from fedgpt2.config import Ranking
from fedgpt2.config.training import EXACT
from fedgpt2.protocol.pay import SEND_A_LOG, Period
from fedgpt2.protocol.round_record import MinerRanking, MinerRecord, RoundRecord
from fedgpt2.types import Hotkey, Trust
from fedgpt2.validator.ranking.rank import Rank, lines_by_score, placed
from fedgpt2.validator.ranking.rule import Doubts, RankingRule
from fedgpt2.validator.ranking.verified.account import Account, Loss
from fedgpt2.validator.ranking.verified.account_updates import add_evidence, usual_signal
from fedgpt2.validator.ranking.verified.earnings import accounts_at, add_earnings, discount_of


class Verified(RankingRule[Account]):
    """Pays for the tokens that audits confirm; without audits, for all admitted tokens of miners that do no harm."""

    account = Account
    meter = "audits"

    def advance(
        self, accounts: Mapping[Hotkey, Account], record: RoundRecord
    ) -> tuple[Mapping[Hotkey, Account], RoundRecord]:
        """Return the accounts with the round's tokens and audits added, and its record with ranks and pay filled in."""
        after = add_earnings(accounts, add_evidence(accounts, record), record)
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
        scores = {hotkey: _score(accounts[hotkey]) for hotkey in ordered}
        return [_line(line, accounts[line.hotkey], settings, number) for line in lines_by_score(scores)]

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
        friends = {hotkey: account for hotkey, account in accounts.items() if account.is_friend}
        return Doubts(
            settled={hotkey for hotkey, account in accounts.items() if not account.doubt},
            idle={hotkey for hotkey, account in accounts.items() if account.idle},
            signal=usual_signal(accounts),
            chances={hotkey: account.chance for hotkey, account in accounts.items()},
            checked={hotkey: account.checked for hotkey, account in accounts.items() if account.checked},
            collateral={hotkey: account.credit.collateral for hotkey, account in accounts.items()},
            open_checks={hotkey: check.round for hotkey, each in accounts.items() if (check := each.credit.check)},
            blank={hotkey for hotkey, account in accounts.items() if account.stream.is_blank},
            passing={hotkey for hotkey, each in accounts.items() if any(one.passed for one in each.log.judged[-2:])},
            agreement_limits={hotkey: account.agreement_limit for hotkey, account in friends.items()},
            suspected={hotkey for hotkey, each in friends.items() if each.is_suspected or not each.trust.share},
            standard_until={hotkey: account.stream.standard_until for hotkey, account in accounts.items()},
            convicted_in={hotkey: number for hotkey, each in friends.items() if (number := each.stream.convicted_in)},
        )

    def sentence(self, line: Rank) -> str:
        """Say how many of a miner's tokens are verified and what they earn, in the words of its receipts."""
        return line.work.sentence(line.weight, line.unpaid) if line.work else super().sentence(line)


VERIFIED = Verified()


def _score(account: Account) -> float:
    """Return the tokens that decide a miner's rank: its unpaid credit and its last payout."""
    return max(0.0, account.credit.unpaid) + account.credit.payout


def _why_unpaid(account: Account) -> str:
    if account.credit.unpaid < 0 and not account.barred:
        return f"it has to work off a debt of {-account.credit.unpaid:,.0f} tokens"
    return account.unpaid or "its work has earned no credit yet"


def _shortfall(account: Account, settings: Ranking, *, is_paid: bool) -> str | None:
    """Say why some of a miner's work earns less; None if all earns in full."""
    if not settings.audits:
        return "the run has no audits"
    remarks = [_loss_text(account.loss) if account.loss else None, account.shortfall]
    if account.barred and is_paid:  # for earlier work, so no other words tell it
        remarks.append(account.unpaid)
    discount = discount_of(account, settings)
    if discount:
        remarks.append(f"it gives only a weaker proof of its work, which earns {1 - discount:.0%}")
    elif account.is_weak and settings.proof == EXACT:
        remarks.append("it gives only a weaker proof of its work")
    if discount and not account.log:
        remarks.append(SEND_A_LOG)
    return "; ".join(filter(None, remarks)) or None


def _loss_text(loss: Loss) -> str:
    what = "checks without an upload" if loss.is_missing else "failed checks"
    return f"{what}, the last in round {loss.round}, have cost {loss.tokens:,.0f}"


def _line(line: Rank, account: Account, settings: Ranking, number: int) -> Rank:
    estimate = account.estimate
    credit = account.credit
    admitted = sum(entry.tokens > 0 for entry in account.entries)
    faults = sum(entry.fault for entry in account.entries)
    is_credited = account.audited or account.is_new_friend or account.direct_tokens or not settings.audits
    return replace(
        line,
        rating=100 * estimate.share,
        sigma=100 * estimate.sigma,
        ordinal=100 * estimate.low,
        reliability=admitted / (admitted + faults) if faults else 1.0,
        share=float(account.confirmed > 0 or account.direct_tokens > 0),
        presence=admitted / max(1, admitted, min(number, settings.memory)),
        tier="paid" if is_credited else "shadow",
        clean_rounds=account.admitted,
        rounds=account.orders,
        refusals=account.refusals,
        trusted=account.paid_share,
        unpaid=None if line.weight else _why_unpaid(account),
        tokens=account.tokens,
        verified=estimate.share,
        low=estimate.low,
        high=estimate.high,
        total=max(0, round(account.total)),
        shortfall=_shortfall(account, settings, is_paid=line.weight > 0),
        credit=round(credit.unpaid),
        at_stake=round(credit.check.stake) if credit.check else 0,
        payout=credit.payout,
        proof="weaker" if account.is_weak else "full",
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
    return placed(miner, line, line.score, ranking)
