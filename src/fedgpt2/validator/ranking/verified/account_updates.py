"""Add the orders and audits of a round to each miner's `account`, comparing its checks with those of the others."""

import math
from collections.abc import Mapping
from dataclasses import replace
from statistics import median_high

from msgspec import UNSET

from fedgpt2.config import Ranking
from fedgpt2.config.training import CHEAP
from fedgpt2.protocol.round_record import Check, MinerRecord, RoundRecord, Trace
from fedgpt2.types import Hotkey
from fedgpt2.validator.ranking.verified.account import PROBATION, Account, Entry
from fedgpt2.validator.ranking.verified.cheap_checks import is_plainly_blank, judge
from fedgpt2.validator.ranking.verified.drift import estimated_share
from fedgpt2.validator.ranking.verified.log_checks import ALIGNMENT, CheckHistory, Judged, exact_share
from fedgpt2.validator.ranking.verified.suspicion import CONVICTED, Finding
from fedgpt2.validator.ranking.verified.trace_history import is_clear

Accounts = Mapping[Hotkey, Account]


def trusts_streaming(settings: Ranking) -> bool:
    """Whether a run credits streaming miners on trust, as `train` does its invited friends."""
    return settings.proof == CHEAP and not settings.discount


def usual_signal(accounts: Accounts) -> float | None:
    """Return how clearly assigned text has lately shown in contributions; None before the first audit without a log.

    It is the median over the miners of the mean `Trace.signal` of their last five audits.
    """
    histories = [each.traces for each in accounts.values() if each.traces]
    recent = [[trace.signal for _, trace in each.traces[-PROBATION:]] for each in histories]
    return median_high(math.fsum(signals) / len(signals) for signals in recent) if recent else None


def add_evidence(accounts: Accounts, record: RoundRecord) -> dict[Hotkey, Account]:
    """Add the orders and the audits of a round to the miners' accounts; return the new ones, sorted by hotkey.

    All accounts, also those of absent miners, lose the entries that are older than `Ranking.memory` rounds.
    """
    evidence = record.evidence
    hotkeys = sorted({*accounts, *(miner.hotkey for miner in record.miners)})
    before = {key: _aged(accounts.get(key, Account()), record.round - evidence.rule.memory) for key in hotkeys}
    traces = {trace.hotkey: trace for trace in evidence.traces}
    checks = {check.hotkey: check for check in evidence.checks or ()}
    updated = dict(before)
    for miner in record.miners:
        account = _with_order(before[miner.hotkey], miner, traces.get(miner.hotkey), record)
        check = checks.get(miner.hotkey)
        if check and record.plan and record.plan.streaming:
            account = _with_cheap_check(account, check, before, record)
        elif check:
            account = _with_check(account, check, before, record)
        elif miner.hotkey in traces:
            account = _with_history(account, CheckHistory())
        agreement = account.entries[-1].agreement
        agrees = agreement is not None and agreement >= before[miner.hotkey].agreement_limit
        is_judged = bool(account.log) and account.log.judged[-1].check is check
        is_sound = account.log.judged[-1].passed if is_judged else agrees
        if is_sound:
            account = _with_size(account, record)
        updated[miner.hotkey] = _with_streak(account) if miner.admitted else account
    return updated


def _aged(account: Account, forgotten: int) -> Account:
    kept = tuple(entry for entry in account.entries if entry.round > forgotten)
    return replace(account, entries=kept, streak=account.streak if kept else 0)


def _with_order(account: Account, miner: MinerRecord, trace: Trace | None, record: RoundRecord) -> Account:
    """Return `account` with an entry for the order of a `miner`, whose audit without a log has found this `trace`."""
    evidence = record.evidence
    effects = evidence.effects
    effect = (effects[miner.hotkey], median_high(effects.values())) if miner.hotkey in effects else None
    # A direct round has no audits. If a follower has audited a round that its leader calls direct, the audit decides.
    is_direct = record.is_direct and not (evidence.checks or evidence.traces)
    is_own = is_direct or miner.hotkey in (evidence.hosts or ())
    tokens = miner.tokens if miner.admitted else 0
    agreement = (evidence.agreements or {}).get(miner.hotkey)
    entry = Entry(record.round, tokens, miner.at_fault, trace, effect, is_own, agreement=agreement)
    if miner.admitted and evidence.weak is not UNSET:
        is_weak = miner.hotkey in evidence.weak and not is_own
        account = replace(account, is_weak=is_weak, is_invited=miner.hotkey in (evidence.invited or ()))
    return replace(
        account,
        entries=(*account.entries, entry),
        orders=account.orders + 1,
        admitted=account.admitted + miner.admitted,
        refusals=account.refusals + miner.at_fault,
    )


def _with_check(account: Account, check: Check, before: Accounts, record: RoundRecord) -> Account:
    """Add a `check` of a round that does not stream. `before`: all accounts before the round."""
    # Only the newest check of each miner counts, because a young model's alignments fall thirtyfold.
    histories = [before[miner.hotkey].checks for miner in record.miners]
    checks = [*(each.judged[-1].check for each in histories if each), *(record.evidence.checks or ())]
    alignments = {each.hotkey: each.alignment for each in checks}
    if record.evidence.agreements:  # Other friends' checks are too old. One in doubt is checked beside the host.
        of_hosts = [each for each in record.evidence.checks or () if each.hotkey in (record.evidence.hosts or ())]
        alignments = {each.hotkey: each.alignment for each in of_hosts or [check]}
    useful = check.alignment > ALIGNMENT * max(0.0, median_high(alignments.values()))
    share = exact_share(check.cosine, short_answers=bool(check.short_answers))
    account = replace(account, exact=share)
    return _with_history(account, account.checks.after(Judged(check, share, useful)))


def _with_history(account: Account, checks: CheckHistory) -> Account:
    """Let `checks` replace the cheap ones. The suspicions stay, or one round without a log would clear them."""
    return replace(account, checks=checks, stream=replace(account.stream, judged=(), rounds=0))


def _with_cheap_check(account: Account, check: Check, before: Accounts, record: RoundRecord) -> Account:
    """Add a `check` of a streaming round. `before`: all accounts before the round."""
    others = {miner.hotkey: before[miner.hotkey].stream for miner in record.miners if miner.hotkey != check.hotkey}
    new = {each.hotkey: [each] for each in record.evidence.checks or ()}
    peers = {key: [each.check for each in stream.judged] + new.get(key, []) for key, stream in others.items()}
    known = [hotkey for hotkey in peers if peers[hotkey]]
    fresh = [hotkey for hotkey in known if hotkey in new or record.round <= others[hotkey].fresh_until]
    hosts = [hotkey for hotkey in record.evidence.hosts or () if hotkey in known]
    if account.entries[-1].agreement is not None and hosts:  # a friend is compared with the host alone
        known = [hotkey for hotkey in hosts if hotkey in new] or hosts
        fresh = known
    standard = [peers[hotkey] for hotkey in fresh or known]

    failure = Finding.SUSPICIOUS
    if 2 * len(fresh) < len(known):
        failure = Finding.UNCLEAR
    elif account.is_weak and is_plainly_blank(check, standard):  # other miners get the time for an exact check
        failure = Finding.BLANK
    judged = judge(check, standard, has_fallen=account.has_fallen)
    if account.is_weak and not trusts_streaming(record.evidence.rule):
        judged = replace(judged, share=estimated_share(check, before, record))
    stream = account.stream
    if account.checks and not account.confirmed:
        # A check at the miner's own weights is exact, so its verdict holds when the run begins to stream.
        stream = replace(stream, judged=account.checks.judged[-1:], blank=CONVICTED)
    stream = stream.after(record.round, judged, failure)
    return replace(account, checks=CheckHistory(), stream=stream)


def _with_size(account: Account, record: RoundRecord) -> Account:
    """Note the size of the newest order in `Account.checked`, if the round has a host."""
    hosts = [miner.tokens for miner in record.miners if miner.hotkey in (record.evidence.hosts or ())]
    if not hosts:
        return account
    # A friend's order is much larger for one round after the host has evaluated, which says nothing about its speed.
    latest = account.entries[-1:] if account.entries[-1].agreement is None else account.entries[-2:]
    tokens = min(entry.tokens for entry in latest)
    return replace(account, checked=max(account.checked, tokens / max(hosts)))


def _with_streak(account: Account) -> Account:
    """Count the newest order, which was admitted, towards the end of the miner's probation."""
    trace = account.entries[-1].trace
    if account.stream:
        stream = replace(account.stream, rounds=account.stream.rounds + 1)
        return replace(account, stream=stream, streak=account.streak + (not stream.suspicion.following_up))
    if account.is_new_friend:
        return replace(account, streak=account.streak + 1)
    if not (trace or account.checks):
        return account
    has_passed = is_clear(trace) if trace else account.checks.passed
    return replace(account, streak=account.streak + 1 if has_passed else 0)
