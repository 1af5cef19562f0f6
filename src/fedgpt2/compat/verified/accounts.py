"""Add the orders and audits of a round to each miner's `account`, comparing its checks with those of the others.

Only arithmetic and square roots are used, in a fixed order, so every machine computes the same bits.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from statistics import median_high

from msgspec import structs

from fedgpt2.compat.verified.account import DIRECT_CREDIT, PROBATION, Account, Entry
from fedgpt2.compat.verified.checks import FULL, FULL_IN_RELEASES, CheckHistory, Usual, usual_of
from fedgpt2.compat.verified.streaming import Peer
from fedgpt2.protocol.round_record import Check, MinerRecord, RoundRecord
from fedgpt2.types import Hotkey
from fedgpt2.validator.ranking.verified.sequential import CONVICTED
from fedgpt2.validator.ranking.verified.traces import is_clear

__all__ = ["DIRECT_CREDIT", "PROBATION", "SEQUENTIAL", "Account", "Entry", "add_round", "usual_signal"]

SEQUENTIAL = 9  # the first revision that accumulates the checks of streaming rounds and uses `TraceHistory.lapse`


def usual_signal(accounts: Mapping[Hotkey, Account]) -> float | None:
    """Return how clearly assigned text has lately shown in contributions; None before the first audit without a log.

    It is the median over the miners of the mean `Trace.signal` of their last five audits.
    """
    histories = [each.traces for each in accounts.values() if each.traces]
    recent = [[trace.signal for _, trace in each.traces[-PROBATION:]] for each in histories]
    return median_high(math.fsum(signals) / len(signals) for signals in recent) if recent else None


def add_round(accounts: Mapping[Hotkey, Account], record: RoundRecord) -> dict[Hotkey, Account]:
    """Add the tokens and the audits of a round to the miners' accounts; return the new ones, sorted by hotkey.

    All accounts, also those of absent miners, lose the entries that are older than `Ranking.memory` rounds.
    """
    evidence = record.evidence
    hotkeys = sorted({*accounts, *(miner.hotkey for miner in record.miners)})
    updated = {key: _aged(accounts.get(key, Account()), record.round - evidence.rule.memory) for key in hotkeys}
    traces = {trace.hotkey: trace for trace in evidence.traces}
    checks = {check.hotkey: check for check in evidence.checks or ()}
    usual = usual_of((updated[miner.hotkey].checks, checks.get(miner.hotkey)) for miner in record.miners)
    usual = replace(usual, full=FULL if evidence.rule.period else FULL_IN_RELEASES)
    usual_effect = median_high(evidence.effects.values() or [0.0])
    streams = bool(record.plan and record.plan.streaming) and evidence.revision >= SEQUENTIAL
    peers = _peers(updated, record, checks) if streams and checks else {}
    # A direct round has no audits. If a follower has audited a round that its leader calls direct, the audit decides.
    direct = record.is_direct and evidence.revision >= DIRECT_CREDIT and not (checks or traces)
    hosts = evidence.hosts or ()
    host_tokens = max((miner.tokens for miner in record.miners if miner.hotkey in hosts), default=0)
    for miner in record.miners:
        hotkey = miner.hotkey
        effect = (evidence.effects[hotkey], usual_effect) if hotkey in evidence.effects else None
        entry = Entry(record.round, miner.tokens if miner.admitted else 0, miner.at_fault, traces.get(hotkey), effect)
        account = replace(_counted(updated[hotkey], miner), revision=evidence.revision)
        check = checks.get(hotkey)
        if direct or hotkey in hosts:
            if check and streams:  # the other miners' checks are compared with it
                account = _with_streamed(account, entry, check, [peer for key, peer in peers.items() if key != hotkey])
            account = replace(account, entries=(*updated[hotkey].entries, replace(entry, direct=True)))
        elif check and streams:
            account = _with_streamed(account, entry, check, [peer for key, peer in peers.items() if key != hotkey])
        elif account.stream and entry.tokens and not (check or entry.trace):
            account = _with_streamed(account, entry, None, ())
        else:
            account = _with_audit(account, entry, check, usual)
        if entry.trace and evidence.revision >= SEQUENTIAL:
            account = _with_lapse_settled(account)
        if check and host_tokens and account.log and account.log.judged[-1].passed:
            account = replace(account, checked=max(account.checked, miner.tokens / host_tokens))
        updated[hotkey] = _credited(account)
    return updated


def _peers(
    accounts: Mapping[Hotkey, Account], record: RoundRecord, checks: Mapping[Hotkey, Check]
) -> dict[Hotkey, Peer]:
    """Return a summary of the work-log checks of each miner in a streaming round, for comparison with the others.

    It covers those in `accounts` and the round's new `checks`. Miners without any are left out.
    """
    peers = {}
    for miner in record.miners:
        stream = accounts[miner.hotkey].stream
        check = checks.get(miner.hotkey)
        if stream or check:
            is_host = miner.hotkey in (record.evidence.hosts or ())
            peers[miner.hotkey] = stream.as_peer(record.round, miner.tokens, check, is_host=is_host)
    return peers


def _aged(account: Account, forgotten: int) -> Account:
    kept = tuple(entry for entry in account.entries if entry.round > forgotten)
    return replace(account, entries=kept, streak=account.streak if kept else 0)


def _counted(account: Account, miner: MinerRecord) -> Account:
    return replace(
        account,
        orders=account.orders + 1,
        admitted=account.admitted + miner.admitted,
        refusals=account.refusals + miner.at_fault,
    )


def _with_audit(account: Account, entry: Entry, check: Check | None, usual: Usual) -> Account:
    """Return `account` with one more round that did not stream, and with the credit and the streak that it earns.

    `entry`: the round's tokens, and any audit without a work log.
    `check`: of the miner's work log, if one was drawn.
    `usual`: the median results of all miners' checks, with which `check` is compared.
    """
    checks = account.checks.after(check, usual) if check else account.checks
    streak = account.streak
    if entry.trace:
        checks = CheckHistory()
        streak = streak + 1 if is_clear(entry.trace) else 0
    elif checks and entry.tokens:
        entry = replace(entry, credit=entry.tokens * checks.earned(checked=check is not None))
        streak = streak + 1 if checks.passed else 0
    # The suspicion stays, or a miner could clear it by one round without a log.
    stream = replace(account.stream, judged=(), rounds=0) if check or entry.trace else account.stream
    return replace(account, entries=(*account.entries, entry), streak=streak, checks=checks, stream=stream)


def _with_lapse_settled(account: Account) -> Account:
    """If a miner without a work log has stopped working, return `account` with 0 as the result of each audit since.

    It has stopped if its last three or more audits show no work on average. Their estimates are noise around 0, which
    would otherwise add to the work that it did before, or cancel it.
    """
    lapse = account.traces.lapse
    if not lapse:
        return account
    entries = list(account.entries)
    audited = [(index, entry.trace) for index, entry in enumerate(entries) if entry.trace]
    for index, trace in audited[-lapse:]:
        entries[index] = replace(entries[index], trace=structs.replace(trace, share=0.0))
    return replace(account, entries=tuple(entries))


def _with_streamed(account: Account, entry: Entry, check: Check | None, peers: Sequence[Peer]) -> Account:
    """Return `account` with one more admitted streaming round, and with the tokens that are credited for it.

    `entry`: the round and its tokens.
    `check`: of the miner's work log, if one was drawn.
    `peers`: the other miners, with whose checks it is compared.
    """
    stream = account.stream
    if account.checks and not account.confirmed and not account.checks.judged[-1].check.steps:
        # A check at the miner's own weights is exact, so its verdict holds when the run begins to stream.
        stream = replace(stream, judged=account.checks.judged[-1:], suspicion=CONVICTED)
    stream, credit = stream.after(entry.round, entry.tokens, check, peers)
    return replace(
        account,
        entries=(*account.entries, replace(entry, credit=credit)),
        streak=account.streak + (not stream.suspicion.following_up),
        checks=CheckHistory(),
        stream=stream,
    )


def _credited(account: Account) -> Account:
    """Return `account` with the verified tokens of its newest round, and of any pending ones, added to `total`.

    While a newcomer's first audits are inconclusive, the round's tokens wait in `pending` instead. A failed check can
    lower `total`, and the orders of a `barred` miner never raise it.
    """
    entry = account.entries[-1]
    if entry.direct:
        return replace(account, total=account.total + entry.tokens)
    if not account.log and account.traces.undecided:
        return replace(account, pending=account.pending + entry.tokens)
    credit = entry.tokens * account.confirmed if entry.credit is None else entry.credit
    credit += account.pending * account.confirmed
    return replace(account, total=account.total + (min(0.0, credit) if account.barred else credit), pending=0)
