"""What the orders and the exact checks of a round add to the miners' credit, in a run that pays by periods.

An order is credited at once, and a check takes back what it finds missing, divided by its chance:

    a gradient with a work log     two parts are recomputed in the same round
    local steps with their states  one step is recomputed when its state has arrived (`Draw`, `Opening`)
    anything else                  a *weaker proof*: the audits of `streaming` and `traces`, less `Ranking.discount`

An `account` keeps the evidence that decides a miner's weight in the aggregate, and `credit` the payouts.
"""

from collections.abc import Mapping
from dataclasses import replace

from msgspec import UNSET

from fedgpt2.compat.verified.account import Account, Loss
from fedgpt2.compat.verified.accounts import add_round
from fedgpt2.compat.verified.checks import PENALTY, exact_share
from fedgpt2.protocol.pay import Opening, Period
from fedgpt2.protocol.round_record import Check, RoundRecord
from fedgpt2.types import Hotkey
from fedgpt2.validator.ranking.verified.credit import period_by_rounds
from fedgpt2.validator.ranking.verified.traces import is_clear

__all__ = ["accounts_at", "add_paid_round", "proven_by"]

# A check at other weights confirms at most its squared cosine: a cheat gets that much from this share of the work at
# the broadcast weights. The discount leaves room to count a cosine of 0.77 as all work.
_WEAK_FULL = 0.6
_WEAK_NOISE = 0.3  # a cosine that the gradient of other text can reach
# What all text shares does not quite cancel in an exact check, which may thus miss half of the skipped work.
_STEEPNESS = 2 * PENALTY
# Rises of the loss at which a miner begins to lose its stake, and has lost all. Honest weights rose by up to 0.36 nats,
# at the peak of the learning rate with tiny steps; weights that make gradients cheap rose by 0.49 or more.
_RISES = (0.35, 0.5)


def accounts_at(accounts: Mapping[Hotkey, Account], period: Period) -> dict[Hotkey, Account]:
    """Return the accounts after all payouts up to `period`."""
    return {hotkey: replace(account, credit=account.credit.at(period)) for hotkey, account in accounts.items()}


def add_paid_round(accounts: Mapping[Hotkey, Account], record: RoundRecord) -> dict[Hotkey, Account]:
    """Add a round's evidence, credit and exact checks to the miners' accounts; return the new ones, by hotkey."""
    evidence = record.evidence
    period = evidence.period or period_by_rounds(record.round, evidence.rule.period)
    updated = accounts_at(add_round(accounts, record), period)
    checks = {check.hotkey: check for check in evidence.checks or ()}
    drawn = {draw.hotkey for draw in evidence.draws or ()}
    for hotkey in (miner.hotkey for miner in record.miners if miner.admitted):
        before = accounts.get(hotkey, Account())
        updated[hotkey] = _with_order(before, updated[hotkey], record, hotkey, checks.get(hotkey), hotkey in drawn)
    # after the orders, so that a failed check also takes those whose chance it has made too low
    for opening in evidence.openings or ():
        if opening.hotkey in updated:
            updated[opening.hotkey] = _with_opening(updated[opening.hotkey], opening, record.round)
    return updated


def _with_order(
    before: Account, account: Account, record: RoundRecord, hotkey: Hotkey, check: Check | None, is_drawn: bool
) -> Account:
    """Credit the order that `add_round` has just added to `account`.

    `before`: the account before the round.
    `record`, `hotkey`: the round and the miner.
    `check`: of its work log in this round, if any.
    `is_drawn`: whether one of its steps is drawn for an exact check.
    """
    settings = record.evidence.rule
    entry = account.entries[-1]
    is_audited = record.evidence.weak is not UNSET
    is_weak = hotkey in (record.evidence.weak or ()) and not entry.direct
    streams = bool(record.plan and record.plan.streaming)
    earned = _earned(before, account, record, check, is_weak=is_weak)
    if is_weak and not account.log:
        account, earned = _on_trust(account, earned)
    if account.barred and not entry.direct:
        earned = min(0.0, earned) - _unearned(before, account)

    credit = account.credit.drawn(record.round, earned) if is_drawn else account.credit.plus(earned)
    if account.stream.suspicion.is_strong:
        credit = credit.doubted()
    total = before.total + earned
    if is_audited and not is_weak:  # a follower's first check confirms the history that it took, but cannot pay it
        total += (before.pending - account.pending) * account.confirmed if account.log else 0.0
    account = replace(account, credit=credit, total=total, is_weak=is_weak if is_audited else account.is_weak)
    if check and not (is_weak or streams):
        share = account.checks.judged[-1].share
        account = replace(account, exact=share)
    lost = entry.tokens * (1 - settings.discount if is_weak else 1.0) - earned
    if check and lost > 0 and not account.barred:
        account = _with_loss(account, Loss(record.round, lost))
    return account


def _earned(before: Account, account: Account, record: RoundRecord, check: Check | None, *, is_weak: bool) -> float:
    """Return the tokens that the newest order of `account` earns; the arguments are those of `_with_order`."""
    settings = record.evidence.rule
    entry = account.entries[-1]
    if entry.direct:
        return float(entry.tokens)
    if not settings.audits:
        return 0.0 if account.harmful else float(entry.tokens)
    if is_weak and settings.discount:
        return entry.tokens * (1 - settings.discount) * _proven_share(account, check)
    if is_weak or record.evidence.weak is UNSET:
        return account.total - before.total
    if record.plan and record.plan.streaming:
        return float(entry.tokens)
    if not account.checks:  # it has only streamed so far, or `Ranking.audits` has never reached it
        return entry.tokens * (account.exact or 0.0)
    return entry.tokens * account.checks.earned(checked=check is not None)


def _on_trust(account: Account, earned: float) -> tuple[Account, float]:
    """Return the account of a miner without a work log, and what its newest order earns instead of `earned`.

    Without a discount, earlier audits vouch for an order whose own is unclear. Once the audits show that the miner has
    stopped working, it loses all that it got in this way.
    """
    trace = account.entries[-1].trace
    if trace and is_clear(trace):
        return replace(account, on_trust=0.0), earned
    if account.traces.has_stopped:
        return replace(account, on_trust=0.0), -account.on_trust
    return replace(account, on_trust=account.on_trust + earned), earned


def _unearned(before: Account, account: Account) -> float:
    """Return the credit that a miner loses in the round that bars it: that of the recent orders, which show why."""
    if before.barred:
        return 0.0
    recent = sum(entry.tokens for entry in account.entries[:-1] if not entry.direct)
    return min(recent, max(0.0, account.credit.unpaid))


def _proven_share(account: Account, check: Check | None) -> float:
    """Return the share of its newest order that a miner with a weaker proof has shown; it may be negative.

    Where work is discounted, strangers are paid. Nothing is then taken on trust: an order without a log earns only if
    its own audit finds the work, and a check of a log counts at once, divided by its chance.
    """
    trace = account.entries[-1].trace
    if trace:
        at_most = trace.share + 2 * trace.error  # or one honest order would raise the pay of many thin ones
        return min(account.confirmed, at_most) if is_clear(trace) else 0.0
    if check is None:
        return float(bool(account.log) and not account.checks.hopeless)
    return proven_by(check, has_passed=account.log.judged[-1].passed)


def proven_by(check: Check, *, has_passed: bool) -> float:
    """Return the share of a discounted order that its check at other weights shows; it may be negative."""
    is_shown = has_passed and check.cosine >= _WEAK_NOISE
    share = min(1.0, check.cosine * check.cosine / _WEAK_FULL) if is_shown else 0.0
    return 1 - (1 - share) / check.chance


def _with_opening(account: Account, opening: Opening, number: int) -> Account:
    """Settle a miner's open check in round `number`, unless a later draw has replaced that of `opening`."""
    check = account.credit.check
    if check is None or check.round != opening.round:
        return account
    exact = account.exact
    if opening.outcome == "uploaded":
        exact = exact_share(opening.cosine or 0.0, short_answers=bool(opening.short_answers))
        usual, largest = _RISES
        by_rise = min(1.0, ((opening.rise or 0.0) - usual) / (largest - usual))
        lost = check.stake * max(_forfeit(exact), by_rise)
    elif opening.outcome == "cancelled":
        lost = check.stake * (1.0 if check.is_doubted else _forfeit_if_cancelled(account))
    else:
        exact = None if exact == 1.0 else exact  # no conviction, but no acquittal either
        lost = check.stake
    account = replace(account, credit=account.credit.settled(lost), total=account.total - lost, exact=exact)
    return _with_loss(account, Loss(number, lost, opening.outcome != "uploaded")) if lost else account


def _forfeit(share: float) -> float:
    """Return the multiple of its stake that a miner loses if an exact check confirms this `share` of its work."""
    return min(PENALTY, _STEEPNESS * (1 - share))


def _forfeit_if_cancelled(account: Account) -> float:
    """Return the share of its stake that a cancelled check costs a miner: as much as its last check, and so mostly 0.

    A key that has shown no work yet loses all. Otherwise noise would pay at each restart.
    """
    if account.exact is None:
        return float(not account.trust.proven)
    return min(1.0, _forfeit(account.exact))


def _with_loss(account: Account, loss: Loss) -> Account:
    earlier = account.loss.tokens if account.loss else 0.0
    return replace(account, loss=replace(loss, tokens=earlier + loss.tokens))
