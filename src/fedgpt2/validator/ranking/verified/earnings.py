"""What the orders and the exact checks of a round add to the miners' credit.

An admitted order is credited at once, in one of three ways:

    in full        the host's, and a streaming miner's whose unpaid credit is at stake in exact checks
    by its audits  as far as the miner's audits confirm its work; a failed check also costs the unchecked orders
    discounted     a stranger's weaker proof: only what the order's own audit shows, less the discount

A `barred` miner earns nothing.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import dropwhile
from statistics import median_high

from msgspec import UNSET

from fedgpt2.config import Ranking
from fedgpt2.protocol.pay import Opening, Period
from fedgpt2.protocol.round_record import Check, RoundRecord
from fedgpt2.types import Hotkey
from fedgpt2.validator.ranking.verified.account import Account, Loss, is_clear, period_by_rounds
from fedgpt2.validator.ranking.verified.log_checks import NOISE, PENALTY, Suspicion, exact_share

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


# --- Estimate the work of a miner that streams without states, from checks at the validator's own weights.
# The miner's weights have drifted from these, so honest cosines range from 0.05 to 1. A check is therefore compared
# with those of the other miners, in its cosine and in its coverage of the text (`audit.logs`).

_DRIFT = 1.3  # most drift, as a multiple of the usual, while that is small
_SCATTER = 12.0  # times the usual `_unevenness` is added to that multiple
_UNEVEN = 2.5  # most `_unevenness`, as a multiple of the usual
_UNEVENNESS = (0.015, 0.25)  # least and most that counts as usual: the sketches' noise, and that of a model of width 16
_UNCOVERED = 0.04  # share of the text that any check may miss

# A check at other weights confirms at most its squared cosine: a cheat gets that much from this share of the work at
# the broadcast weights. The discount leaves room to count a cosine of 0.77 as all work.
_WEAK_FULL = 0.6
_WEAK_NOISE = 0.3  # a cosine that the gradient of other text can reach


@dataclass(frozen=True)
class _Peer:
    """A summary of another miner's checks, with which a check is compared."""

    tokens: int  # of its order in this round
    newest: Check | None  # None if it is too old for a comparison
    unevenness: float  # mean of its remembered checks
    is_host: bool  # whether it is the operator's own, and so known to be honest


def estimated_share(check: Check, accounts: Mapping[Hotkey, Account], record: RoundRecord) -> float:
    """Return the share of the work, 0 to 1, that a `check` finds in the streaming round of `record`.

    `accounts`: those before the round. The standard is the median of the other miners, which a hostile minority cannot
    move far.
    """
    tokens = next(miner.tokens for miner in record.miners if miner.hotkey == check.hotkey)
    peers = _peers(check.hotkey, accounts, record)

    # A larger order has more spans in a part, which explain more of any error.
    least, most = _UNEVENNESS
    scaled = [max(least, each.unevenness) * math.sqrt(_excess(tokens, each.tokens)) for each in peers]
    unevenness = min(most, median_high(scaled or [most]))
    share = _covered(check, unevenness)

    drifts = [(_drift(check, tokens, each.newest, each.tokens), each.is_host) for each in peers if each.newest]
    if 2 * len(drifts) < len(peers):
        return share
    usual, enough = _cosines(drifts, unevenness)
    if enough >= NOISE and check.cosine < enough:
        ratio = max(0.0, check.cosine) / usual
        share = min(share, ratio * ratio)
    return share


def proven_share(account: Account, check: Check | None) -> float:
    """Return the share of its newest order that a miner with a discounted work log has shown; it may be negative.

    `account`: the miner's, with the `check` of this round added if there is one.
    """
    if check is None:
        return float(not account.checks.hopeless)
    judged = account.log.judged[-1]
    useless = account.stream.useless
    is_excused = bool(account.stream) and not (useless.following_up or useless.convicted)  # its peers were too old
    is_shown = judged.share == 1 and (judged.useful or is_excused) and check.cosine >= _WEAK_NOISE
    share = min(1.0, check.cosine * check.cosine / _WEAK_FULL) if is_shown else 0.0
    return 1 - (1 - share) / check.chance


def _peers(checked: Hotkey, accounts: Mapping[Hotkey, Account], record: RoundRecord) -> list[_Peer]:
    """Summarise the remembered and new checks of each miner of a round that has any, except the `checked` one."""
    peers = []
    for miner in record.miners:
        stream = accounts[miner.hotkey].stream
        remembered = [each.check for each in stream.judged]
        new = [each for each in record.evidence.checks or () if each.hotkey == miner.hotkey]
        if miner.hotkey == checked or not (remembered or new):
            continue
        # While all miners had states, checks did not measure the coverage. They would set too high a standard.
        measured = [*dropwhile(lambda each: each.coverage == 1, remembered), *new]
        peer = _Peer(
            tokens=miner.tokens,
            newest=(new or remembered)[-1] if new or record.round <= stream.fresh_until else None,
            unevenness=math.fsum(map(_unevenness, measured)) / len(measured) if measured else 1.0,
            is_host=miner.hotkey in (record.evidence.hosts or ()),
        )
        peers.append(peer)
    return peers


def _cosines(drifts: Sequence[tuple[float, bool]], unevenness: float) -> tuple[float, float]:
    """Return the cosine to expect of honest work, and the lowest one that still counts as all of it.

    `drifts`: the `_drift` that each peer leads to expect, and whether that peer is a host.
    `unevenness`: how unevenly honest miners seem to use their text.
    """
    if not drifts:
        return 1.0, NOISE  # a miner that streams alone must only be better than chance
    # Newcomers have hardly left the broadcast weights, so several of them would make honest drift look large.
    of_hosts = [each for each, is_host in drifts if is_host]
    drift = max([median_high(each for each, _ in drifts), *of_hosts])
    # Honest drift varies more between checks if it is large, or lies in few directions.
    multiple = _DRIFT + 2 * drift + _SCATTER * unevenness
    return 1 / (1 + drift), 1 / (1 + multiple * drift) - NOISE


def _unevenness(check: Check) -> float:
    """Return how unevenly a miner seems to have used the checked text, from 0 to 1.

    It is the share of its sketch's squared error that goes away if each span of the text gets a free coefficient.
    Skipped text raises it. Drift does not: it enlarges the error, but mostly in other directions.
    """
    by_sum = check.cosine * check.cosine
    by_spans = min(1.0, by_sum / check.coverage) if check.coverage > 0 else by_sum
    return (by_spans - by_sum) / (1 - by_sum) if by_sum < 1 else 0.0


def _drift(check: Check, tokens: int, other: Check, other_tokens: int) -> float:
    """Return the error, 1 / cosine - 1, to expect in `check` of an honest miner, judging by an `other` miner's check.

    It is the other's error, scaled up if this miner has taken more steps or had a smaller order, with noisier batches.
    `tokens`, `other_tokens`: the sizes of the two orders.
    """
    by_steps = _excess(check.steps, other.steps)
    by_size = math.sqrt(math.sqrt(_excess(other_tokens, tokens)))
    return (1 / max(other.cosine, NOISE) - 1) * by_steps * by_size


def _excess(own: int, other: int) -> float:
    return max(1.0, own / max(1, other))


def _covered(check: Check, unevenness: float) -> float:
    """Return the share of the checked text that a miner has used: `check.coverage`, or 1 if it is within honest noise.

    `unevenness`: how unevenly honest miners seem to use their text, 0 to 1; the larger, the more is tolerated.
    """
    by_sum = check.cosine * check.cosine
    by_drift = _UNEVEN * unevenness * (1 - by_sum)
    enough = by_sum / (by_sum + by_drift) - _UNCOVERED
    return 1.0 if check.coverage >= enough else max(0.0, check.coverage)
