"""Copy the miners' accounts from the ledger of an earlier release. Blocking.

Totals, credit, debts and verdicts are those that the release has stored, in its table or else in its records. Its table
lacks the audits, and the period in which each token was earned. For these, today's rule follows the rounds since the
last summary, and after each takes over the recorded totals. A miner keeps its audits if it thereby arrives at its
stored line, as all do in a run of 0.7.0. Otherwise it begins on probation, with its verdict if it had one.

Runs that paid by places or by their last rounds have no credit, so their periods begin at zero. A plugin's accounts are
left to the plugin, which must not be imported here: a reader may be opening a stranger's run.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from typing import Any

import msgspec

from fedgpt2.config import Ranking
from fedgpt2.errors import RunDirectoryError
from fedgpt2.protocol.pay import Period
from fedgpt2.protocol.round_record import MinerRecord, RoundRecord
from fedgpt2.run.ledger.ledger import Ledger
from fedgpt2.run.migration.ledger import RankingConversion
from fedgpt2.setting_fields import plain
from fedgpt2.types import Hotkey
from fedgpt2.validator.ranking.off import Attendance
from fedgpt2.validator.ranking.rank import Rank, lines_by_score
from fedgpt2.validator.ranking.registry import RULES
from fedgpt2.validator.ranking.stored_ranking import OpeningRanking, stored_ranking
from fedgpt2.validator.ranking.table import Table, advance, ranks, with_account_types
from fedgpt2.validator.ranking.verified.account import Account
from fedgpt2.validator.ranking.verified.cheap_checks import CheapChecks
from fedgpt2.validator.ranking.verified.credit import Credit, OpenCheck
from fedgpt2.validator.ranking.verified.earnings import accounts_at, discount_of
from fedgpt2.validator.ranking.verified.log_checks import MISSES, CheckHistory
from fedgpt2.validator.ranking.verified.suspicion import CONVICTED, Suspicion

_VERIFIED = "verified"
_PLACES = "contribution"
_PERIOD = 1000  # rounds, for a run that had no periods
_USELESS = "its contributions do not lower the loss on its assigned text"  # the words of all releases
_JUDGEMENT = ("total", "verified", "low", "high", "trusted", "share", "credit", "payout", "at_stake")

Accounts = Mapping[Hotkey, Account]


class _Summary(msgspec.Struct):
    """The part of a stored summary that has the accounts."""

    table: Table


class _Payout(msgspec.Struct):
    """The part of a subnet's stored payout that says up to where credit is paid."""

    period: Period = Period()


def opening_accounts(ledger: Ledger) -> str:
    """Return the JSON for `Ledger.commit_opening`. Raises RunDirectoryError for a damaged ledger."""
    last = next(_records(ledger, max(0, ledger.last_round() - 1)), None)
    if last is None:
        return _encode(OpeningRanking())
    settings = last.evidence.rule
    table = _followed(ledger).under(_with_periods(settings))
    lines = stored_ranking(ledger)
    if not lines:  # the run was resumed, and stopped before its next round
        has_accounts = settings.rule in RULES.names and (settings.period or settings.rule != _VERIFIED)
        lines = ranks(table) if has_accounts else _recorded_lines(ledger)

    accounts = table.by_rule.get(_VERIFIED, {})
    if settings.rule == _VERIFIED:
        accounts = _copied(table, lines, ledger)
    elif settings.rule == _PLACES:
        accounts = {line.hotkey: _counted(line) for line in lines} | {**accounts}

    # A subnet may have been paid since the last round. Open checks held credit back then, so they end only afterwards.
    accounts = accounts_at(accounts, _last_payout(ledger))
    accounts = {hotkey: replace(each, credit=each.credit.settled(0.0)) for hotkey, each in accounts.items()}
    return _encode(OpeningRanking(replace(table, by_rule={**table.by_rule, _VERIFIED: accounts}), lines))


def _first_table(stored: Iterable[str]) -> str | None:
    """Join the lines of a ranking of ledger format 1 to today's JSON; None without any. Raises msgspec.DecodeError."""
    lines = sorted((msgspec.json.decode(body, type=Rank) for body in stored), key=lambda line: line.rank)
    return msgspec.json.encode(lines).decode() if lines else None


RANKING_CONVERSION = RankingConversion(_first_table, opening_accounts)
"""What `upgrade` and `readable` (`run.migration`) need of the ranking."""


def _encode(opening: OpeningRanking) -> str:
    return msgspec.json.encode(opening, enc_hook=plain).decode()


def _records(ledger: Ledger, after: int) -> Iterator[RoundRecord]:
    """Yield the rounds `after` a number. One that states no period gets 0, where decoding gives today's default."""
    for record, body in zip(ledger.records(after), ledger.lines(after), strict=True):
        period = msgspec.json.decode(body)["evidence"]["rule"].get("period", 0)
        yield _under(record, replace(record.evidence.rule, period=period))


def _under(record: RoundRecord, settings: Ranking) -> RoundRecord:
    return msgspec.structs.replace(record, evidence=msgspec.structs.replace(record.evidence, rule=settings))


def _last_payout(ledger: Ledger) -> Period:
    try:
        return msgspec.json.decode(ledger.meta("payout") or "{}", type=_Payout).period
    except msgspec.DecodeError as error:
        raise RunDirectoryError(f"the ledger's entry on the last payout is damaged: {error}") from error


def _with_periods(settings: Ranking) -> Ranking:
    """Return the settings under which today's code goes on."""
    rule = _VERIFIED if settings.rule == _PLACES else settings.rule
    return replace(settings, rule=rule, period=settings.period or _PERIOD)


def _followed(ledger: Ledger) -> Table:
    """Return the table of the last summary, with the later rounds of today's built-in rules added."""
    table = _summary_table(ledger)
    for record in _records(ledger, table.round):
        settings = record.evidence.rule
        if settings.rule not in RULES.names:
            continue
        table, _ = advance(table, _under(record, _with_periods(settings)))
        if settings.rule == _VERIFIED:
            table = replace(table, by_rule={**table.by_rule, _VERIFIED: _as_recorded(table.accounts, record)})
    return replace(table, round=ledger.last_round())


def _summary_table(ledger: Ledger) -> Table:
    """Return the accounts of the newest summary, in the fields that they still have; none if it cannot be used."""
    try:
        table = msgspec.json.decode(ledger.summary() or "{}", type=_Summary).table
        by_rule = {name: accounts for name, accounts in table.by_rule.items() if name in RULES.names}
        return with_account_types(replace(table, by_rule=by_rule))
    except msgspec.DecodeError:
        return Table()


def _as_recorded(accounts: Accounts, record: RoundRecord) -> Accounts:
    """Return the accounts after a round with the totals that its `record` states. The credit changes by as much."""
    updated = dict(accounts)
    for miner in record.miners:
        account = accounts[miner.hotkey]
        total = miner.verified_tokens
        if total is not None and total != max(0, round(account.total)):
            updated[miner.hotkey] = replace(account, total=total, credit=account.credit.plus(total - account.total))
    if not record.evidence.rule.period:
        return {hotkey: replace(each, credit=Credit()) for hotkey, each in updated.items()}
    return updated


def _last_records(ledger: Ledger, hotkeys: set[Hotkey]) -> dict[Hotkey, MinerRecord]:
    """Return the record of the last admitted contribution of each of the `hotkeys` that has had one."""
    found: dict[Hotkey, MinerRecord] = {}
    for record in ledger.newest():
        if hotkeys <= found.keys():
            break
        found = {miner.hotkey: miner for miner in record.miners if miner.admitted} | found
    return found


def _recorded_lines(ledger: Ledger) -> list[Rank]:
    """Return a table with the results of each miner's last round. Miners that had left before the end have no pay."""
    last: dict[Hotkey, MinerRecord] = {}
    counts: dict[Hotkey, Attendance] = {}
    pay: dict[Hotkey, float] = {}
    for record in ledger.records():
        last |= {miner.hotkey: miner for miner in record.miners}
        counts |= {miner.hotkey: counts.get(miner.hotkey, Attendance()).add(miner) for miner in record.miners}
        pay = {miner.hotkey: miner.pay or 0.0 for miner in record.miners}
    lines = []
    for line in lines_by_score({hotkey: pay.get(hotkey, 0.0) for hotkey in sorted(last)}):
        miner = last[line.hotkey]
        count = counts[line.hotkey]
        known: dict[str, Any] = {"rating": miner.rating, "sigma": miner.sigma, "unpaid": miner.unpaid}
        known |= {"rounds": count.orders, "clean_rounds": count.admitted, "refusals": count.refusals}
        if miner.ranking:
            known |= {"reliability": miner.ranking.reliability, "share": miner.ranking.share}
        if work := miner.work:
            known |= {"tokens": work.tokens, "verified": work.verified, "low": work.low, "high": work.high}
            known |= {"trusted": work.paid, "total": miner.verified_tokens, "shortfall": work.shortfall or None}
        lines.append(replace(line, **{name: value for name, value in known.items() if value is not None}))
    return lines


def _copied(table: Table, lines: list[Rank], ledger: Ledger) -> Accounts:
    """Return the accounts that the stored `lines` describe; `table` is the result of `_followed`."""
    followed = {line.hotkey: line for line in ranks(table)}
    records = _last_records(ledger, {line.hotkey for line in lines if line.clean_rounds})
    accounts = {}
    for line in lines:
        account = table.accounts.get(line.hotkey, Account())
        last = records.get(line.hotkey)
        is_useless = _is_useless(account, line, last, table.rule)
        is_blank = not line.share or bool(last and last.ranking and not last.ranking.share)
        own = followed.get(line.hotkey)
        is_alike = own is not None and all(getattr(line, name) in (None, getattr(own, name)) for name in _JUDGEMENT)
        if not is_alike or is_useless != account.log.worthless or (is_blank and account.log and account.confirmed):
            account = _with_verdict(account, line, is_blank=is_blank, is_useless=is_useless)
        accounts[line.hotkey] = _with_amounts(account, line)
    return accounts


def _is_useless(account: Account, line: Rank, last: MinerRecord | None, settings: Ranking) -> bool:
    """Whether a miner was convicted of useless answers; `last`: the record of its last admitted contribution.

    The table says so only while the miner has recent tokens, and before 0.6 only if it had no pay for earlier work.
    """
    work = last.work if last else None
    words = (line.unpaid, line.shortfall, last and last.unpaid, work and work.shortfall)
    if any(_USELESS in str(each) for each in words):
        return True
    has_other_cause = account.harmful or discount_of(account, settings) or not account.log
    return bool(work and work.low == 1 and not work.paid and not has_other_cause)


def _with_verdict(account: Account, line: Rank, *, is_blank: bool, is_useless: bool) -> Account:
    """Return `account` on probation, with no checks of its work log but those that make up its verdict, if any.

    `line`: its stored one.
    `is_blank`: whether the checks of its work log had confirmed none of its work.
    `is_useless`: whether it was convicted of useless answers.
    """
    entries = tuple(replace(each, unverified=each.tokens * (1 - line.trusted)) for each in account.entries)
    exact = account.exact if account.stream else None  # a check after plain local steps was not exact
    cleared = replace(account, entries=entries, streak=0, checks=CheckHistory(), stream=CheapChecks(), exact=exact)
    if not (account.log and (is_blank or is_useless)):
        return cleared
    failed = replace(account.log.judged[-1], share=float(not is_blank), useful=not is_useless)
    if not account.stream:
        return replace(cleared, checks=CheckHistory((failed,) * (MISSES if is_useless else 1)))
    blank = CONVICTED if is_blank else Suspicion()
    useless = CONVICTED if is_useless else Suspicion()
    return replace(cleared, stream=CheapChecks((failed,), blank, useless))


def _with_amounts(account: Account, line: Rank) -> Account:
    """Return `account` with the tokens of its stored `line`. Fractions of a token stay if they round to these."""
    unpaid = line.credit or 0
    credit = replace(account.credit, payout=line.payout or 0.0)
    if round(credit.unpaid) != unpaid:
        current = max(0.0, min(credit.current, unpaid))
        credit = replace(credit, current=current, due=unpaid - current)
    if round(credit.check.stake if credit.check else 0) != (line.at_stake or 0):
        credit = replace(credit, check=OpenCheck(0, line.at_stake) if line.at_stake else None)
    total = account.total
    if max(0, round(total)) != (line.total or 0):
        total = line.total or min(0, unpaid)  # the table shows no total below 0
    return replace(account, credit=credit, total=total)


def _counted(line: Rank) -> Account:
    """Return an account with nothing but the numbers of rounds of a stored `line`."""
    return Account(orders=line.rounds, admitted=line.clean_rounds, refusals=line.refusals)
