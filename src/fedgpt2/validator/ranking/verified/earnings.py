"""What the orders and the exact checks of a round add to the miners' credit.

An admitted order is credited at once, in one of three ways:

    in full        the host's, and a streaming miner's whose unpaid credit is at stake in exact checks
    by its audits  as far as the miner's audits confirm its work; a failed check also costs the unchecked orders
    discounted     a stranger's weaker proof: only what the order's own audit shows, less the discount

A `barred` miner earns nothing.
"""

from collections.abc import Mapping
from dataclasses import replace

from msgspec import UNSET

from fedgpt2.config import Ranking
from fedgpt2.protocol.pay import Opening, Period
from fedgpt2.protocol.round_record import Check, RoundRecord
from fedgpt2.types import Hotkey
from fedgpt2.validator.ranking.verified.account import Account, Loss
from fedgpt2.validator.ranking.verified.credit import period_by_rounds
from fedgpt2.validator.ranking.verified.drift import proven_share
from fedgpt2.validator.ranking.verified.log_checks import PENALTY, exact_share
from fedgpt2.validator.ranking.verified.suspicion import Suspicion
from fedgpt2.validator.ranking.verified.trace_history import is_clear

# What all text shares does not quite cancel in an exact check, which may thus miss half of the skipped work.
_STEEPNESS = 2 * PENALTY
# Rises of the loss at which a miner begins to lose its stake, and has lost all. Honest weights rose by up to 0.36 nats,
# at the peak of the learning rate with tiny steps; weights that make gradients cheap rose by 0.49 or more.
_RISES = (0.35, 0.5)


def accounts_at(accounts: Mapping[Hotkey, Account], period: Period) -> dict[Hotkey, Account]:
    """Return the accounts after all payouts up to `period`."""
    return {key: replace(each, credit=each.credit.at(period, period.holds_back(key))) for key, each in accounts.items()}


def discount_of(account: Account, settings: Ranking) -> float:
    """Return the fraction of the credit that a miner loses by the proof of its last audited order."""
    return settings.discount_for(has_log=bool(account.log)) if account.is_weak and not account.is_invited else 0.0


def add_earnings(
    before: Mapping[Hotkey, Account], accounts: Mapping[Hotkey, Account], record: RoundRecord
) -> dict[Hotkey, Account]:
    """Credit the orders of a round, and settle its exact checks; return the new accounts.

    `before`, `accounts`: the accounts before and after `add_evidence` for the same `record`.
    """
    evidence = record.evidence
    updated = accounts_at(accounts, evidence.period or period_by_rounds(record.round, evidence.rule.period))
    checks = {check.hotkey: check for check in evidence.checks or ()}
    drawn = {draw.hotkey for draw in evidence.draws or ()}
    for hotkey in (miner.hotkey for miner in record.miners if miner.admitted):
        was_barred = hotkey in before and before[hotkey].barred
        account, earned = _earned(updated[hotkey], checks.get(hotkey), record, was_barred=was_barred)
        credit = account.credit.plus(earned)
        if hotkey in drawn:
            credit = account.credit.drawn(record.round, earned, is_doubted=hotkey in checks and account.stream.is_blank)
        updated[hotkey] = replace(account, credit=credit, total=account.total + earned)
    # after the orders, so that a failed check also takes those whose chance it has made too low
    for opening in evidence.openings or ():
        if opening.hotkey in updated:
            updated[opening.hotkey] = _with_opening(updated[opening.hotkey], opening, record.round)
    return updated


def _earned(account: Account, check: Check | None, record: RoundRecord, *, was_barred: bool) -> tuple[Account, float]:
    """Return a miner's account, and the tokens that its newest order earns, which may be negative.

    `check`: of its work log in the round of `record`, if any.
    `was_barred`: whether it was `barred` before this round.
    """
    settings = record.evidence.rule
    *earlier, entry = account.entries
    if entry.direct:
        return account, entry.tokens
    is_audited = record.evidence.weak is not UNSET
    is_at_stake = is_audited and not account.is_weak and bool(record.plan and record.plan.streaming)
    rate = 1 - discount_of(account, settings)

    if is_at_stake or not settings.audits:
        verified = float(entry.tokens)
    elif is_audited and rate < 1:
        verified = entry.tokens * _proven_share(account, check)
    else:
        account, verified = _by_audits(account, check)
    if account.pending and (account.log or not account.traces.undecided):
        # A follower's first audits confirm the history that it took, but cannot pay it.
        earlier = [replace(each, unverified=each.unverified * (1 - account.confirmed)) for each in earlier]
        account = replace(account, total=account.total + rate * account.pending * account.confirmed, pending=0)
    account = replace(account, entries=(*earlier, replace(entry, unverified=entry.tokens - verified)))

    if account.barred:  # the round that bars it also takes the credit of the recent orders, which show why
        recent = 0.0 if was_barred else rate * sum(each.tokens for each in earlier if not each.direct)
        return account, rate * min(0.0, verified) - min(recent, max(0.0, account.credit.unpaid))
    if account.log and verified < entry.tokens:
        account = _with_loss(account, Loss(record.round, rate * (entry.tokens - verified)))
    return account, rate * verified


def _by_audits(account: Account, check: Check | None) -> tuple[Account, float]:
    """Return a miner's account, and the tokens that its audits so far verify with its newest order.

    A newcomer's tokens wait until its audits are conclusive. Without a log, earlier audits vouch for an order whose own
    is unclear; once they show that the miner has stopped working, it loses all that it got in this way.
    """
    entry = account.entries[-1]
    if account.log or account.is_new_friend:
        share = account.checks.earned if check and account.checks else account.confirmed
        return account, entry.tokens * share
    if account.traces.undecided:
        return replace(account, pending=account.pending + entry.tokens), 0.0
    if account.traces.has_stopped:
        return replace(account, on_trust=0.0), -account.on_trust
    verified = (account.pending + entry.tokens) * account.confirmed
    on_trust = 0.0 if entry.trace and is_clear(entry.trace) else account.on_trust + verified
    return replace(account, pending=0, on_trust=on_trust), verified


def _proven_share(account: Account, check: Check | None) -> float:
    """Return the share of its newest order that a miner with a weaker proof has shown, with nothing taken on trust."""
    if account.log:
        return proven_share(account, check)
    trace = account.entries[-1].trace
    if not (trace and is_clear(trace)):
        return 0.0
    at_most = trace.share + 2 * trace.error  # or one honest order would raise the pay of many thin ones
    return min(account.confirmed, at_most)


def _with_opening(account: Account, opening: Opening, number: int) -> Account:
    """Settle a miner's open check in round `number`, unless a later draw has replaced that of `opening`."""
    check = account.credit.check
    if check is None or check.round != opening.round:
        return account
    if opening.outcome == "uploaded":
        exact = exact_share(opening.cosine or 0.0, short_answers=bool(opening.short_answers))
        usual, largest = _RISES
        by_rise = ((opening.rise or 0.0) - usual) / (largest - usual)
        forfeit = min(1.0, max(_STEEPNESS * (1 - exact), by_rise))
        account = replace(account, exact=exact, owes_upload=False)
        if check.is_doubted and not forfeit:  # the very log that looked blank was right, so the cause is drift
            account = replace(account, stream=replace(account.stream, blank=Suspicion()))
    elif opening.outcome == "missing":  # a crash explains one, but a second in a row counts as failed
        forfeit = 1.0
        account = replace(account, exact=0.0 if account.owes_upload else account.exact, owes_upload=True)
    else:
        forfeit = float(not account.trust.share)  # or noise would pay at each takeover
    lost = forfeit * check.stake
    account = replace(account, credit=account.credit.settled(lost), total=account.total - lost)
    return _with_loss(account, Loss(number, lost, opening.outcome != "uploaded")) if lost else account


def _with_loss(account: Account, loss: Loss) -> Account:
    earlier = account.loss.tokens if account.loss else 0.0
    return replace(account, loss=replace(loss, tokens=earlier + loss.tokens))
