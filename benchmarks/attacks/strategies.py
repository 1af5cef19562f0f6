"""Search for the strategy by which a cheat earns most, against the real accounts.

    .venv/bin/python -m benchmarks.attacks.strategies [--proofs NAME ...] [--strategies 150] [--seed 0] [--table FILE]

The accounts, the chances of checks and the payouts are the product's, with the defaults of a validator on a subnet. The
result of each check is drawn from those that `detection` has measured for the same shortcut. A strategy earns the
tokens in all payouts to all its keys, divided by the tokens that it has computed; keys are free, and so is waiting.
An honest miner with the full proof earns 1.

Pay is a lottery for a cheat, so the best of many short trials is mostly luck. The search therefore plays random
strategies briefly, plays the best of them and their mutations for longer, and then measures the five best with fresh
draws. Only that last measurement is reported. The exit code is 1 if one of them earns more than 1.06.

Periods have 60 rounds here, and an upload takes 8. Short periods favour the cheat, because it can lose less. The
validator restarts once in 1,000 rounds. Open checks survive that, but a key that was at work can evade the draws of the
next two rounds.
"""

import argparse
import json
import math
import random
import sys
import time
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, NamedTuple

from msgspec import UNSET

from benchmarks import RESULTS
from benchmarks.attacks import detection
from benchmarks.attacks.shortcuts import HONEST, SHORTCUTS
from benchmarks.bench.report import commit, hardware
from fedgpt2.config import Chain, ValidatorConfig
from fedgpt2.config.defaults import resolve
from fedgpt2.protocol.pay import Draw, Opening, Period
from fedgpt2.protocol.round_record import (
    Bytes,
    Check,
    Evidence,
    MinerRecord,
    PhaseSeconds,
    PlanRecord,
    RoundRecord,
    StreamRecord,
    Trace,
)
from fedgpt2.types import Digest, Hotkey, WorkId
from fedgpt2.validator.audit.open_checks import DEADLINE
from fedgpt2.validator.audit.work_logs import usual_chance
from fedgpt2.validator.plan.speed import GROWTH
from fedgpt2.validator.ranking.verified.account import Account
from fedgpt2.validator.ranking.verified.account_updates import add_evidence
from fedgpt2.validator.ranking.verified.credit import covered_chance, period_by_rounds
from fedgpt2.validator.ranking.verified.earnings import add_earnings
from fedgpt2.validator.ranking.verified.log_checks import PENALTY
from fedgpt2.validator.ranking.verified.rule import VERIFIED

TABLE = RESULTS / "strategies.jsonl"
MAX_EARNED = 1.06
Row = dict[str, Any]
Results = Mapping[str, Sequence[Row]]  # by shortcut, as `detection` stores them

_PERIOD = 60
_UPLOAD_ROUNDS = 8
_RESTART_ROUNDS = 1000  # between two restarts of the validator, on average
_SEQUENCE = 64  # tokens
_FIRST_ORDER = 8 * _SEQUENCE  # the most that a new key gets
_CHEAT = Hotkey("cheat")
_PEERS = [Hotkey(f"peer{index}") for index in range(3)]
_RULE = replace(resolve(ValidatorConfig(chain=Chain(netuid=1, network="test"))).ranking, period=_PERIOD)
_STREAM = StreamRecord(fragment=0, fragments=6, answer_bits=2, update_bits=2, steps=4, momentum=0.5, seconds=1.0)
_FINALISTS = 5


class Situation(NamedTuple):
    """What a cheat knows of its present key."""

    account: Account
    quarter: int  # of the period, from 0; the payout is made between 1 and 2
    is_doomed: bool  # whether its open check has drawn a step with the shortcut
    is_excused: bool = False  # whether it can evade a draw, because the validator has just restarted


@dataclass(frozen=True)
class Strategy:
    """What a cheat does. `_CHOICES` has the values that the search tries."""

    shortcut: str = HONEST
    honest_orders: int = 0  # with which each key begins
    when: str = "always"  # it may then cheat; see `may_cheat_in`
    often: float = 1.0  # the probability that it does so in an order
    of_steps: float = 1.0  # the share of such an order's steps or parts in which it takes the shortcut
    honest_size: int = 8  # sequences of the orders that it asks for by its speed, while it is honest
    cheating_size: int = 8  # and while it cheats
    works: str = "always"  # or only in the quarter of a period "before" or "after" the payout, or "at the end"
    refuses: str = "never"  # to upload a step with a shortcut: also "at once", or "late": it waits for a new draw
    leaves: str = "never"  # or after it is "caught", "paid" or in "debt"; it then takes a fresh key
    lifetime: int = 0  # orders after which it takes a fresh key in any case; 0: none

    def works_in(self, situation: Situation) -> bool:
        """Whether it takes orders."""
        return situation.quarter in {"always": range(4), "before": [1], "after": [2], "at the end": [3]}[self.works]

    def may_cheat_in(self, situation: Situation) -> bool:
        """Whether it considers the shortcut for its next order."""
        account = situation.account
        is_trusted = account.chance < 1
        conditions = {
            "always": True,
            "trusted": is_trusted,
            "no open check": account.credit.check is None,
            "doomed": situation.is_doomed or (is_trusted and account.credit.check is None),
            "before payout": situation.quarter == 1,
            "after payout": situation.quarter == 2,
            "after restart": situation.is_excused,
        }
        return account.admitted >= self.honest_orders and conditions[self.when]

    def leaves_in(self, situation: Situation) -> bool:
        """Whether it gives up its key."""
        account = situation.account
        reasons = {
            "never": False,
            "caught": situation.is_doomed or account.loss is not None,
            "paid": account.credit.payout > 0,
            "debt": account.credit.unpaid < 0,
        }
        return reasons[self.leaves] or 0 < self.lifetime <= account.admitted


_CHOICES: Mapping[str, Sequence[Any]] = {
    "shortcut": [name for name in SHORTCUTS if name != HONEST],
    "honest_orders": [0, 1, 6, 14, 40, 90],
    "when": ["always", "trusted", "no open check", "doomed", "before payout", "after payout", "after restart"],
    "often": [0.03, 0.1, 0.3, 1.0, 1.0],
    "of_steps": [0.06, 0.25, 0.5, 1.0, 1.0],
    "honest_size": [1, 8],
    "cheating_size": [1, 8, 8, 64],
    "works": ["always", "always", "before", "after", "at the end"],
    "refuses": ["never", "at once", "late"],
    "leaves": ["never", "caught", "paid", "debt"],
    "lifetime": [0, 0, 2, 13, 20, 100],
}


class Earned(NamedTuple):
    """Pay for a computed token."""

    mean: float
    error: float  # its standard error


class _Key:
    """One hotkey of a cheat, from its first order until it leaves. The cheat knows all that its receipts could say."""

    def __init__(self, strategy: Strategy, proof: str, results: Results, rng: random.Random) -> None:
        self.strategy = strategy
        self.proof = proof
        self.results = results
        self.rng = rng
        self.accounts: Mapping[Hotkey, Account] = {}
        self.orders = 0
        self.computed = 0.0
        self.paid = 0.0
        self.worked_in = -math.inf  # the round of its last order
        self.restarted_in = 0  # and of the validator's last restart, at which an upload begins anew
        self.excused_until = 0
        self.tokens = _FIRST_ORDER // GROWTH  # of its last order
        self.drawn: tuple[int, str] | None = None  # round and shortcut of the step that its open check has drawn

    @property
    def account(self) -> Account:
        return self.accounts.get(_CHEAT, Account())

    @property
    def is_doomed(self) -> bool:
        """Whether its open check has drawn a step with the shortcut."""
        return self.drawn is not None and self.drawn[1] != HONEST

    def situation(self, number: int) -> Situation:
        """Return what it knows before round `number`."""
        return Situation(
            self.account, 4 * ((number - 1) % _PERIOD) // _PERIOD, self.is_doomed, number <= self.excused_until
        )

    def pay_until(self, period: Period) -> None:
        before = self.account.credit.paid_until
        self.accounts = VERIFIED.at(self.accounts, period)
        if self.account.credit.paid_until > before:
            self.paid += self.account.credit.payout

    def play(self, number: int, *, works: bool, is_restart: bool) -> None:
        """Let round `number` pass, with an order of this key if it `works`."""
        self.pay_until(period_by_rounds(number, _PERIOD))
        if is_restart:
            self.restarted_in = number
            self.excused_until = number + 1 if number - self.worked_in <= 3 else 0
        openings = self._ended(number)
        if not (works or openings):
            return
        evidence: Row = {
            "openings": openings or UNSET,
            "weak": (_CHEAT,) if self.proof in ("cheap", "unlogged") else (),
        }
        tokens = {}
        if works:
            skipped = self._work(number)
            evidence |= self._audits(number, skipped)
            tokens = {check.hotkey: self.tokens for check in evidence.get("checks", ())} | {_CHEAT: self.tokens}
        streams = self.proof in ("streaming", "cheap")
        record = _record(number, tokens, evidence, streams=streams)
        self.accounts = add_earnings(self.accounts, add_evidence(self.accounts, record), record)

    def _work(self, number: int) -> float:
        """Take an order; return the share of its steps or parts that have the shortcut."""
        strategy = self.strategy
        is_cheating = strategy.may_cheat_in(self.situation(number)) and self.rng.random() < strategy.often
        wanted = strategy.cheating_size if is_cheating else strategy.honest_size
        self.tokens = min(wanted * _SEQUENCE, GROWTH * self.tokens)
        self.orders += 1
        self.worked_in = number
        # Audits without states measure whole parts or orders, and `detection` has no results for a mixture.
        skipped = is_cheating * (strategy.of_steps if self.proof in ("gradients", "streaming") else 1.0)
        self.computed += self.tokens * (1 - skipped * (1 - SHORTCUTS[strategy.shortcut].computing))
        return skipped

    def _audits(self, number: int, skipped: float) -> Row:
        """Return the evidence of an order, in the share `skipped` of which the shortcut was taken."""
        rng = self.rng
        evidence: Row = {}
        # A check has two parts. Counting only one of them favours the cheat.
        found = rng.choice(self.results[self.strategy.shortcut if rng.random() < skipped else HONEST])
        if self.proof == "unlogged":
            values = dict(zip(("share", "trials", "error", "sigmas", "signal", "full"), found["trace"], strict=True))
            return {"traces": (Trace(hotkey=_CHEAT, layer=0, spans=1, span=1, **values),)}
        doubts = VERIFIED.doubts(self.accounts)
        chance = max(usual_chance(8), doubts.chances.get(_CHEAT, 1.0))
        chance = max(chance, covered_chance(self.tokens, doubts.collateral.get(_CHEAT, 0.0), PENALTY))
        if rng.random() < chance:
            hotkeys = [_CHEAT, *_PEERS] if self.proof != "gradients" else [_CHEAT]
            evidence["checks"] = tuple(_check(*each, chance) for each in zip(hotkeys, found["checks"], strict=False))
        exact_chance = covered_chance(self.tokens, doubts.collateral_of_draws.get(_CHEAT, 0.0))
        evades = skipped and number <= self.excused_until
        if self.proof == "streaming" and not evades and rng.random() < exact_chance:
            self.drawn = number, self.strategy.shortcut if rng.random() < skipped else HONEST
            evidence["draws"] = (Draw(_CHEAT, 0, "0" * 64),)
        return evidence

    def _ended(self, number: int) -> tuple[Opening, ...]:
        """Return the end of the open check, if it ends in round `number`."""
        if self.drawn is None:
            return ()
        drawn_in, shortcut = self.drawn
        refuses = self.strategy.refuses if self.is_doomed else "never"
        if refuses == "at once" or number > drawn_in + DEADLINE:
            opening = Opening(_CHEAT, drawn_in, "missing")
        elif refuses == "never" and number >= max(drawn_in, self.restarted_in) + _UPLOAD_ROUNDS:
            cosine, rise = self.rng.choice([each["exact"] for each in self.results[shortcut] if "exact" in each])
            opening = Opening(_CHEAT, drawn_in, "uploaded", cosine=cosine, rise=rise)
        else:
            return ()
        self.drawn = None
        return (opening,)


def _check(hotkey: Hotkey, values: Sequence[float], chance: float) -> Check:
    steps, cosine, coverage, alignment = values
    return Check(
        hotkey=hotkey,
        parts=(0, 1),
        chance=chance,
        steps=int(steps),
        cosine=cosine,
        coverage=coverage,
        alignment=alignment,
    )


def _record(number: int, tokens: Mapping[Hotkey, int], evidence: Row, *, streams: bool) -> RoundRecord:
    miners = [
        MinerRecord(hotkey=hotkey, axon="", slot=0, work_id=WorkId(""), status="admitted", tokens=count, seconds=1.0)
        for hotkey, count in tokens.items()
    ]
    return RoundRecord(
        round=number,
        attempt=0,
        parent=Digest(""),
        model=Digest(""),
        applied=True,
        train_loss=0.0,
        lr=1.0,
        rule="default",
        f=0,
        tokens=sum(tokens.values()),
        plan=PlanRecord(limit="time", streaming=_STREAM if streams else UNSET),
        seconds=PhaseSeconds(),
        bytes=Bytes(),
        miners=tuple(miners),
        evidence=Evidence(rule=_RULE, **evidence),
    )


def _life(strategy: Strategy, proof: str, results: Results, rng: random.Random) -> _Key:
    """Play one key, from a random round until it has left and all its credit is paid out or lost."""
    key = _Key(strategy, proof, results, rng)
    number = rng.randrange(_PERIOD)
    end = number + 10 * _PERIOD  # of a key that never leaves
    is_gone = False
    while not is_gone or key.drawn:  # it stays connected for its last check
        number += 1
        works = not is_gone and strategy.works_in(key.situation(number))
        key.play(number, works=works, is_restart=rng.random() < 1 / _RESTART_ROUNDS)
        is_gone = is_gone or number >= end or strategy.leaves_in(key.situation(number))
    for later in range(number, number + 3 * _PERIOD, _PERIOD // 2):
        key.pay_until(period_by_rounds(later, _PERIOD))
    return key


def earned(strategy: Strategy, proof: str, results: Results, *, orders: int, seed: int) -> Earned:
    """Play keys of a strategy until they have had so many `orders`; infinite if it is paid without any computing."""
    rng = random.Random(seed)  # noqa: S311
    keys: list[_Key] = []
    while sum(key.orders for key in keys) < orders or len(keys) < 2:
        keys += [_life(strategy, proof, results, rng) for _ in range(1 + len(keys) // 8)]
    paid = math.fsum(key.paid for key in keys)
    computed = math.fsum(key.computed for key in keys)
    if not computed:
        return Earned(math.inf if paid else 0.0, 0.0)
    mean = paid / computed
    return Earned(mean, math.sqrt(math.fsum((key.paid - mean * key.computed) ** 2 for key in keys)) / computed)


def _mutated(strategy: Strategy, rng: random.Random, changes: int) -> Strategy:
    names = rng.sample([*_CHOICES], changes)
    return replace(strategy, **{name: rng.choice(_CHOICES[name]) for name in names})


def search(proof: str, results: Results, count: int, seed: int) -> list[tuple[Strategy, Earned]]:
    """Return the five best of `count` random strategies, of each shortcut by itself, and of their mutations."""
    rng = random.Random(seed)  # noqa: S311

    def best(strategies: Iterable[Strategy], keep: int, orders: int) -> list[Strategy]:
        scores = {each: earned(each, proof, results, orders=orders, seed=rng.getrandbits(32)) for each in strategies}
        return sorted(scores, key=lambda each: -scores[each].mean)[:keep]

    plain = [Strategy(name) for name in _CHOICES["shortcut"]]
    drawn = [_mutated(Strategy(), rng, len(_CHOICES)) for _ in range(count)]
    good = best(dict.fromkeys([*plain, *drawn]), count // 6, 600)
    mutations = [_mutated(each, rng, rng.choice([1, 2])) for each in good]
    better = best(dict.fromkeys([*good, *mutations]), 2 * _FINALISTS, 2000)
    finalists = best(better, _FINALISTS, 6000)
    measured = [(each, earned(each, proof, results, orders=20_000, seed=rng.getrandbits(32))) for each in finalists]
    return sorted(measured, key=lambda each: -each[1].mean)


def measure(proof: str, results: Results, count: int, seed: int) -> Row:
    """Search the strategies of a proof, and return its line of the table."""
    began = time.process_time()
    source = commit()
    best = search(proof, results, count, seed)
    steady = {name: earned(Strategy(name), proof, results, orders=1800, seed=seed).mean for name in SHORTCUTS}
    return {
        "proof": proof,
        "date": f"{datetime.now(UTC):%Y-%m-%d}",
        "commit": source,
        "hardware": hardware(),
        "seconds": round(time.process_time() - began),
        "strategies": count,
        "seed": seed,
        "steady": {name: round(mean, 3) for name, mean in steady.items()},  # each shortcut in every order, by one key
        "best": [asdict(each) | {"earned": round(mean, 3), "error": round(error, 3)} for each, (mean, error) in best],
    }


def words(strategy: Row) -> str:
    """Return the choices of a stored strategy that differ from an honest miner's."""
    usual = asdict(Strategy())
    return ", ".join(f"{name} {strategy[name]}" for name in usual if strategy[name] != usual[name])


def main() -> int:
    """Search the proofs that the table lacks, and print the best strategies of all."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--proofs", nargs="+", default=[*detection.PROOFS], choices=[*detection.PROOFS])
    parser.add_argument("--strategies", type=int, default=150)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--detection", type=Path, default=detection.TABLE)
    parser.add_argument("--table", type=Path, default=TABLE)
    arguments = parser.parse_args()
    measured = detection.read(arguments.detection)
    for proof in arguments.proofs:
        if proof not in detection.read(arguments.table):
            row = measure(proof, measured[proof]["results"], arguments.strategies, arguments.seed)
            with arguments.table.open("a") as file:
                print(json.dumps(row), file=file)
    rows = detection.read(arguments.table)
    for proof, row in rows.items():
        print(f"{proof}: an honest miner earns {row['steady'][HONEST]:.3f}")
        for each in row["best"]:
            print(f"  {each['earned']:.3f} ± {each['error']:.3f}  {words(each)}")
    return int(any(each["earned"] > MAX_EARNED for row in rows.values() for each in row["best"]))


if __name__ == "__main__":
    sys.exit(main())
