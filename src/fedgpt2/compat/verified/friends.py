"""Rank the rounds of version 0.6, which differ from today's only in the verdicts on invited friends.

The verdicts and the friends' ratings are read from the records. Today's rule computes all credit and pay from them, and
judges the strangers, so a replay still checks these.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace

import msgspec

from fedgpt2.protocol.round_record import MinerRecord, RoundRecord
from fedgpt2.types import Hotkey
from fedgpt2.validator.ranking.verified.account import Account
from fedgpt2.validator.ranking.verified.cheap_checks import CheapChecks
from fedgpt2.validator.ranking.verified.earnings import add_earnings
from fedgpt2.validator.ranking.verified.evidence import add_evidence
from fedgpt2.validator.ranking.verified.rule import Verified
from fedgpt2.validator.ranking.verified.sequential import CONVICTED, Suspicion
from fedgpt2.validator.ranking.verified.traces import Estimate

__all__ = ["RECORDED_VERDICTS", "RecordedVerdicts"]

_USELESS = "its contributions do not lower the loss on its assigned text"  # in the words of version 0.6
_UNAUDITED = Estimate(share=1.0)


@dataclass(frozen=True)
class _RatedAccount(Account):
    """An account that may have its `estimate` from a record."""

    recorded: Estimate | None = None

    @property
    def estimate(self) -> Estimate:
        """See `Account`."""
        return self.recorded or super().estimate

    @property
    def confirmed(self) -> float:
        """See `Account`. A friend's estimate is below 1 only after a verdict on blank logs."""
        return float(self.recorded.share == 1) if self.recorded else super().confirmed


class RecordedVerdicts(Verified):
    """Today's rule, with the recorded verdicts on friends."""

    account = _RatedAccount
    revision = 12

    def _accounts_after(self, accounts: Mapping[Hotkey, Account], record: RoundRecord) -> dict[Hotkey, Account]:
        judged = add_evidence(accounts, record)
        for miner in record.miners:
            if miner.admitted:
                account = msgspec.convert(judged[miner.hotkey], _RatedAccount, from_attributes=True)
                judged[miner.hotkey] = _as_recorded(replace(account, recorded=None), miner)
        return add_earnings(accounts, judged, record)


RECORDED_VERDICTS = RecordedVerdicts()


def _as_recorded(account: _RatedAccount, miner: MinerRecord) -> _RatedAccount:
    """Return `account` with the verdicts in the record `miner`, if it is a streaming friend's that was ranked."""
    work = miner.work
    if not (work and account.is_friend and account.stream):
        return account
    recorded = Estimate(work.verified, work.low, work.high)
    if recorded == _UNAUDITED:  # version 0.6 did not count some checks that barely passed
        return replace(account, stream=CheapChecks())
    stream = replace(
        account.stream,
        blank=_with_verdict(account.stream.blank, is_convicted=work.verified < 1),
        useless=_with_verdict(account.stream.useless, is_convicted=_USELESS in f"{miner.unpaid} {work.shortfall}"),
    )
    return replace(account, stream=stream, recorded=recorded)


def _with_verdict(suspicion: Suspicion, *, is_convicted: bool) -> Suspicion:
    if suspicion.convicted == is_convicted:
        return suspicion
    return CONVICTED if is_convicted else Suspicion()
