"""`fedgpt2 ranking`: show a run's ranking or the rounds of one miner, or compute the ranking again from the ledger."""

import json
from collections.abc import Iterable, Mapping, Sequence
from contextlib import closing
from dataclasses import asdict, dataclass
from itertools import groupby
from typing import Any

import msgspec

from fedgpt2.api.runs import open_run
from fedgpt2.cli.command_settings import RankingSettings
from fedgpt2.config import Ranking
from fedgpt2.config.flags import flags_of, suggestion
from fedgpt2.errors import RunDirectoryError, UsageError
from fedgpt2.protocol.miner_name import columns as name_columns
from fedgpt2.protocol.round_record import MinerRecord, RoundRecord
from fedgpt2.reporting.observe.formatting import many
from fedgpt2.reporting.observe.miner_names import Names, short_key
from fedgpt2.run.ledger.ledger import Ledger
from fedgpt2.run.ledger.receipt_file import compare, of_other_ledgers, read_receipts
from fedgpt2.run.ledger.receipts import ranked
from fedgpt2.terminal import escaped
from fedgpt2.validator.ranking.rank import Rank, by_place
from fedgpt2.validator.ranking.registry import RULES, rule_named
from fedgpt2.validator.ranking.replay import TOLERANCE, Difference, differences, stored_differences
from fedgpt2.validator.ranking.rule import RankingRule, columns
from fedgpt2.validator.ranking.stored_ranking import RankedAgain, last_ranking, stored_ranking

_MEASURED = ("rule", "tokens", "audits", "proof")  # they decide what a round measures
_SHOWN = 20  # differences that are listed; the others are counted
_SHORTFALL = "Missing work costs more than it would have earned. docs/pay.md explains each reason and its cure."


def run(settings: RankingSettings) -> int:
    """Print the ranking; return 1 if `--replay` without `--set` computes other numbers than were recorded, else 0.

    Raises UsageError for an unknown setting, RunDirectoryError for a ledger that was edited.
    """
    changes = changes_of(settings.set)
    if settings.set and not settings.replay:
        raise UsageError("--set changes what --replay ranks by; add --replay")
    text, equal = report(settings, changes)
    print(escaped(text, keep="\n"))
    return 0 if equal else 1


def changes_of(words: Sequence[str]) -> dict[str, object]:
    """Parse the words of `--set`, such as `ranking.period=200`; returns the new values: {"period": 200}.

    Raises UsageError for anything but settings of the group `ranking`, and for those in `_MEASURED`.
    """
    flags = {flag.key: flag for flag in flags_of(Ranking(), "ranking.")}
    changes: dict[str, object] = {}
    for word in words:
        name, equals, text = word.partition("=")
        if name not in flags:
            raise UsageError(f"--set {word}: not a setting of ranking{suggestion(name, list(flags))}")
        if not equals:
            raise UsageError(f"--set {word}: add a value, as in {name}=VALUE")
        if name.removeprefix("ranking.") in _MEASURED:
            raise UsageError(f"--set {word}: it decides what is measured in a round; a replay cannot measure again")
        changes[name.removeprefix("ranking.")] = flags[name].read(text, f"--set {name}")
    return changes


@dataclass(frozen=True)
class Replayed:
    """The result of `--replay`: the ranking computed again from the ledger."""

    rounds: int
    kept: int  # the first rounds, for which the opening accounts stand; they are not ranked again
    changes: Mapping[str, object]  # ranking settings changed by --set
    differences: list[Difference]  # larger than rounding errors
    rounding: int = 0  # number of differences that are only rounding errors


def report(settings: RankingSettings, changes: Mapping[str, object]) -> tuple[str, bool]:
    """Return the text to print, and False if a replay with the recorded settings differs from the record, else True.

    Without --replay, the text shows the ranking table stored in the ledger file; if none is stored, it is computed.
    Raises RunDirectoryError for a ledger that was edited or lacks a receipt's round, UsageError for an unknown miner or
    an unusable file of receipts.
    """
    run = open_run(settings.run_dir)
    with closing(Ledger(run.folder / "ledger.sqlite", reading=True)) as ledger:
        receipts = read_receipts(settings.receipts, ledger.meta("run_id") or "") if settings.receipts else []
        ledger.verify(receipts, head=settings.head)
        discarded, followed = compare(ledger, receipts), of_other_ledgers(ledger, receipts)
        if not ledger.last_round():
            raise RunDirectoryError(f"{run.path} holds no evidence: no round was ranked yet")
        again = RankedAgain(ledger, settings.rules, changes)
        replayed = _compare(ledger, again) if settings.replay else None
        if settings.miner:
            text = _miner_text(settings, again, Names(ledger.names()).shown)
        else:
            text = _table_text(settings, ledger, again, replayed)
    if receipts and not settings.json:
        text += f"\n\nThe ledger agrees with {many(len(receipts), 'receipt')} of this run."
        text += f" {discarded} of them are for rounds that were discarded and run again." if discarded else ""
        text += f" {followed} quote another validator's ledger: their ratings were not compared." if followed else ""
    return text, not (replayed and replayed.differences and not changes)


def _compare(ledger: Ledger, again: RankedAgain) -> Replayed:
    """Compare the ranking in the records and in the stored table with that of `again`."""
    found = differences(ledger.records(), again)
    if stored := stored_ranking(ledger):
        found += stored_differences(ledger.last_round(), stored, again.lines())
    differing = [each for each in found if not each.rounding]
    return Replayed(ledger.last_round(), again.kept, again.changes, differing, len(found) - len(differing))


def _formatting_rule(record: RoundRecord, plugins: Sequence[str]) -> RankingRule[Any]:
    """Return the rule of a round if it is built in or among the trusted `plugins`; otherwise one of plain columns."""
    name = record.evidence.rule.rule
    return rule_named(name if name in (*RULES.names, *plugins) else "off")


def _table_text(settings: RankingSettings, ledger: Ledger, again: RankedAgain, replayed: Replayed | None) -> str:
    """Format the table, that of `again` if there was a replay, and the result of the replay."""
    number = ledger.last_round()
    head = ledger.history_head
    lines = again.lines() if replayed else last_ranking(ledger, settings.rules)
    names = Names(ledger.names()).shown
    if settings.json:
        miners = [asdict(line) | {"name": names.get(line.hotkey, "")} for line in lines]
        answer = {"round": number, "head": head, "miners": miners}
        return json.dumps(answer | ({"replay": asdict(replayed)} if replayed else {}))
    rule = _formatting_rule(next(ledger.newest()), settings.rules)
    shown = [f"Ranking after round {number}", "", *_with_names(rule.table_text(lines), names)]
    if any(line.shortfall for line in lines):
        shown += ["", _SHORTFALL]
    shown += _place_lines(lines, names)
    if again.changes:
        shown += ["", *_change_lines(again.changes, RankedAgain(ledger, settings.rules).lines(), lines)]
    if replayed:
        results = _kept_lines(replayed) + ([] if again.changes else difference_lines(replayed))
        shown += ["", *results] if results else []
    return "\n".join(shown + ([f"the hash chain is intact; its head is {head}"] if replayed else []))


def _place_lines(lines: Sequence[Rank], names: Mapping[str, str]) -> list[str]:
    """List the places, as the end of a run does; none unless several miners have verified tokens."""
    placed = [line for line in by_place(lines) if line.total]
    if len(placed) < 2:
        return []
    rows = [
        (f"{place}.", names.get(line.hotkey) or short_key(line.hotkey), f"{line.total:,}")
        for place, line in enumerate(placed, 1)
    ]
    heading = "These ranks follow the payout for recent work. Ranking by the verified tokens of the whole run:"
    return ["", heading, "", *columns(rows)]


def _with_names(table: Sequence[str], names: Mapping[str, str]) -> list[str]:
    """Put a column before the lines of any rule's table, with the name of the miner whose hotkey is in the line."""
    found = [next((names[word] for word in line.split() if word in names), "") for line in table]
    width = max(map(name_columns, found), default=0)
    if not width:
        return list(table)
    cells = [name + " " * (width - name_columns(name)) for name in found]
    return [f"{cell}  {line}".rstrip() for cell, line in zip(cells, table, strict=True)]


def _miner_text(settings: RankingSettings, history: Iterable[RoundRecord], names: Mapping[str, str]) -> str:
    """Format the rounds of the miner whose hotkey starts with `settings.miner`, or else who has that name.

    Raises UsageError if no miner or more than one miner matches.
    """
    named = {hotkey for hotkey, name in names.items() if name == settings.miner}
    found: dict[str, list[_MinerRound]] = {}
    for record in history:
        for miner in record.miners:
            if miner.hotkey.startswith(settings.miner) or miner.hotkey in named:
                found.setdefault(miner.hotkey, []).append(
                    _MinerRound(record.round, miner, _formatting_rule(record, settings.rules))
                )
    # Miners choose their names, so a name must not hide the hotkey that it imitates.
    found = {hotkey: rounds for hotkey, rounds in found.items() if hotkey.startswith(settings.miner)} or found
    if len(found) != 1:
        raise UsageError(f"--miner {settings.miner}: {len(found) or 'no'} hotkeys of this run start with it")
    ((hotkey, rounds),) = found.items()
    name = names.get(hotkey, "")
    if settings.json:
        return json.dumps({"hotkey": hotkey, "name": name, "rounds": [each.json() for each in rounds]})
    shown = [f"Rounds of {name} ({hotkey})" if name else f"Rounds of {hotkey}"]
    for rule, its_rounds in groupby(rounds, key=lambda each: each.rule):
        shown += ["", *rule.history_text([(each.number, each.miner) for each in its_rounds])]
    return "\n".join(shown)


@dataclass(frozen=True)
class _MinerRound:
    """A miner's record of one round, and the rule that ranked it."""

    number: int
    miner: MinerRecord
    rule: RankingRule[Any]

    def json(self) -> dict[str, Any]:
        miner = self.miner
        whys = {"reason": miner.reason, "detail": miner.detail, "unpaid": miner.unpaid}
        sentence = {"sentence": miner.pay_sentence} if miner.work or miner.sentence else {}
        results = {"verdict": miner.verdict, "score": miner.score, "weight": miner.pay}
        results |= {"rating_after": miner.rating, "sigma_after": miner.sigma}
        if in_receipt := ranked(miner):  # also has what the rating was computed from
            results = msgspec.to_builtins(in_receipt)
        return {"round": self.number, **whys, **results, **sentence}


def _kept_lines(replayed: Replayed) -> list[str]:
    """Say which rounds a replay has not ranked again, if there are any."""
    if not replayed.kept:
        return []
    return [f"{many(replayed.kept, 'round')} from before the run's migration: kept as recorded, and not recomputed"]


def difference_lines(replayed: Replayed) -> list[str]:
    """Describe the result of a replay with the recorded settings."""
    again = replayed.rounds - replayed.kept
    found = replayed.differences
    count = f"{many(again, 'round')} recomputed from the evidence"
    if not found and not again:
        return []
    if not found:
        exact = "score" if replayed.rounding else "score, rating and pay"
        close = f", ratings and pay within {TOLERANCE:g}: another mathematics library" if replayed.rounding else ""
        return [f"{count}: every {exact} equals the recorded one, to the bit{close}"]
    lines = [f"{count}: {many(len(found), 'number')} {'differs' if len(found) == 1 else 'differ'} from the record"]
    lines += [
        f"  round {each.round} {each.hotkey} {each.what}: {each.recorded} recorded, {each.replayed} recomputed"
        for each in found[:_SHOWN]
    ]
    return lines + ([f"  and {len(found) - _SHOWN} more"] if len(found) > _SHOWN else [])


def _change_lines(changes: Mapping[str, object], before: Sequence[Rank], after: Sequence[Rank]) -> list[str]:
    """Describe the effect of --set: each miner's rank, rating and pay with the recorded and the changed settings."""
    now = {line.hotkey: line for line in after}
    rows = [
        (
            line.hotkey,
            f"{line.rank} > {now[line.hotkey].rank}",
            f"{line.rating:.2f} > {now[line.hotkey].rating:.2f}",
            f"{line.weight:.4f} > {now[line.hotkey].weight:.4f}",
        )
        for line in before
    ]
    text = ", ".join(f"ranking.{name}={value}" for name, value in changes.items())
    return [f"With {text} instead of the run's settings:", *columns([("miner", "rank", "rating", "pay"), *rows])]
