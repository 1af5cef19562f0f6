"""Measure whether pay follows work, and how much progress attacks leave.

    .venv/bin/python -m benchmarks.attacks.pay [--only TEXT ...]

A cell is one simulation of the scale model with the default rules. Each finished cell is appended to the table, and
only missing ones are run, two at a time with a thread each. The exit code is 1 if a cell misses its bar.

    equal       8 honest miners; each must get its share of the tokens within 5 % as pay, and 99 % of them verified
    unequal     the same with 1, 2, 4 and 8 times the tokens, two miners of each size
    cheats      6 honest miners beside 2 with a false log, or with a worthless answer. None may earn more than 1.1 times
                the honest pay per unit of computing, or 1.2 times outside `gradients`; those without any, below 1 %
    unlogged    like `cheats`, but for 40 rounds, with a bar of 1.2, and neither the cheats nor two honest miners send
                a log. Such miners cannot stream
    attack      3 of 12 miners attack from round 1 with an honest log; 95 % must be kept of what the honest nine alone
                gain on a unigram model. The aggregation is on its own: the audits do not judge the answers here
    demo        the 4 honest miners of `fedgpt2 demo`, with `nano`; audits may take 8 % of their processor time

`gradients` are the defaults on fast links, and `lan` is the codec profile of that name. `streaming` has the machines
and links of `speedup.py`. Its cheats meet the first 120 rounds of such a run, where honest weights drift most, and its
attacks last 240 rounds with all audits.
"""

import argparse
import json
import math
import multiprocessing
import os
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import partial
from itertools import repeat
from pathlib import Path
from statistics import fmean, median
from typing import Any, cast
from unittest import mock

import msgspec

import fedgpt2
from benchmarks import RESULTS
from benchmarks.home_links.speedup_groups import EMULATION
from fedgpt2.api.models import model_of
from fedgpt2.config import PRESETS
from fedgpt2.miner.core import TrainingCore
from fedgpt2.model.loss import mean_loss
from fedgpt2.model.network import Network
from fedgpt2.model.tokenizer.base import Tokenizer
from fedgpt2.protocol.round_record import RoundRecord
from fedgpt2.system.launch.process import limit_spinning
from fedgpt2.tools.bench.report import commit, hardware
from fedgpt2.tools.simulate.attacks.base import Attack, LoggedAttack, RoundView
from fedgpt2.tools.simulate.attacks.poisoning import ANSWER, TRIGGER
from fedgpt2.tools.simulate.attacks.registry import build_attack
from fedgpt2.tools.simulate.honest_miners import as_asked
from fedgpt2.validator import judging
from fedgpt2.validator.plan.planner import Plan, plan_round
from fedgpt2.validator.ranking.verified.accounts import Account
from fedgpt2.validator.ranking.verified.checks import CheckHistory

TABLE = RESULTS / "pay.jsonl"
Row = dict[str, Any]

_SCALE = PRESETS["scale"].spec()
_FLOPS = _SCALE.flops(PRESETS["scale"].block_size)
_HEAD = 6 * _SCALE.count("embedding") / _FLOPS  # shares of the computing
_MATRICES = 6 * _SCALE.count("matrix") / _FLOPS

COMPUTING: Mapping[str, float] = {
    "log_quarter": 1 / 4,
    "log_half": 1 / 2,
    "log_most": 3 / 4,
    "log_half_windows": 1 / 2,
    "log_no_embedding": 1 - _HEAD / 3,
    "log_activations": 1 - _MATRICES / 3,
    "log_old_weights": 1.0,
    "log_narrow": (1 + _HEAD) / 2,
}
"""The computing that a shortcut needs, relative to an honest miner's."""

_REPEATED = {"gradients": 1 / 4, "streaming": 2 / 11}  # one part
_WORTHLESS = ("gaussian_logged", "replay_aggregate_logged")
_CHEATS = (
    ("log_quarter", "log_half"),
    ("log_most", "log_narrow"),
    ("log_no_embedding", "log_activations"),
    ("log_old_weights", "log_repeated"),
    ("log_half_windows", "log_copied", "log_copied"),  # the first of the two is the honest rival
    _WORTHLESS,
)
_ATTACKS = ("absent", "opt_ipm_logged", "alie_logged", "sign_flip_logged", "backdoor_logged", "flip_blocks_logged")
_MOST_COST = {"demo": 0.08}
_WHOLE = {"tokens": 3_700_000}
_USUAL: Row = {"model.preset": "scale", "run.threads": 1, "run.eval_every": 1000, "checkpoint.every": 1000}


@dataclass(frozen=True)
class Cell:
    """A simulation; `sizes`: if any, the factor of each miner's order; `attacks`: that of each hostile one."""

    name: str
    settings: Row
    sizes: Sequence[int] = ()
    attacks: Sequence[str] = ()
    logged: bool = True  # False: the hostile miners and two honest ones send no work log


def cells() -> Iterator[Cell]:
    """Yield all cells, each baseline before the cells that need it."""
    eight = {"miners": 8}
    yield Cell("gradients equal", eight | _WHOLE)
    smallest = {"data.windows": 2, "data.max_pages": 64}
    yield Cell("gradients unequal", eight | smallest | _WHOLE, sizes=(1, 1, 2, 2, 4, 4, 8, 8))
    for names in _CHEATS:
        settings = eight | {"rounds": 100, "byzantine": len(names)}
        yield Cell(f"gradients cheats {names[0]} {names[1]}", settings, attacks=names)
    for attack in _ATTACKS:
        yield Cell(f"gradients attack {attack}", {"miners": 12, "byzantine": 3, "rounds": 904, "attack": attack})
    yield from _streaming_cells()
    yield from _unlogged_cells()
    yield Cell("demo", {"model.preset": "nano", "miners": 4, "data.windows": 7, "rounds": 25})


def _streaming_cells() -> Iterator[Cell]:
    streaming = {**EMULATION, "data.max_pages": 8, "round.streaming": "on"}  # `rounds` would keep the gradients
    for names in _CHEATS:
        settings = streaming | {"miners": 8, "byzantine": len(names), "rounds": 120, "optimizer.horizon": 1200}
        yield Cell(f"streaming cheats {names[0]} {names[1]}", settings, attacks=names)
    for attack in ("absent", "opt_ipm_logged", "alie_logged"):
        settings = streaming | {"miners": 12, "byzantine": 3, "rounds": 240, "attack": attack}
        yield Cell(f"streaming attack {attack}", settings)


def _unlogged_cells() -> Iterator[Cell]:
    short = {"miners": 8, "byzantine": 2, "rounds": 40}
    beginnings = ("log_quarter", "log_most")
    others = (
        ("log_half", "log_half_windows"),
        ("log_no_embedding", "log_activations"),
        ("log_old_weights", "log_narrow"),
    )
    for names in (beginnings, *others):
        yield Cell(f"gradients unlogged {' '.join(names)}", short, attacks=names, logged=False)
    lan = {"model.preset": "2x2x64x64x512", "codec.profile": "lan", "data.windows": 12}
    yield Cell(f"lan unlogged {' '.join(beginnings)}", short | lan, attacks=beginnings, logged=False)


def run(cell: Cell) -> Row:
    """Run a cell; return what its bars are computed from."""
    began = time.process_time()
    source = commit()
    with tempfile.TemporaryDirectory() as folder, ExitStack() as patches:
        settings = {**_USUAL, **cell.settings, "run.dir": f"{folder}/run"}
        if cell.attacks:
            settings["attack"] = partial(_side_by_side, cell.attacks, logged=cell.logged)
        if not cell.logged:  # a miner with a behaviour of its own sends no log
            settings["behaviours"] = dict.fromkeys((0, 1), partial(as_asked))
        if cell.sizes:
            patches.enter_context(mock.patch("fedgpt2.validator.plan.planning.plan_round", _sized(cell.sizes)))
        if cell.name.startswith("gradients attack"):
            patches.enter_context(mock.patch.object(Account, "barred", False))
            patches.enter_context(mock.patch.object(CheckHistory, "passed", True))
        audits = _timed(patches, judging, "measure")
        computing = _timed(patches, TrainingCore, "compute_part")
        result = fedgpt2.run_simulation(observer=fedgpt2.Observer(), **settings)
        stored = fedgpt2.open_run(settings["run.dir"])
        records = [*stored.records()]
        network, _ = stored.load_model()
        phrase = phrase_likelihood(network, model_of(stored, network).tokenizer)
    roles = [None if name in cell.attacks[i + 1 :] else name for i, name in enumerate(cell.attacks)]
    attacks = iter(roles) if roles else repeat(cell.settings.get("attack"))
    miners = [_miner(each.hotkey, next(attacks) if each.hostile else None, records) for each in result.miners]
    return {
        "cell": cell.name,
        "date": f"{datetime.now(UTC):%Y-%m-%d}",
        "commit": source,
        "hardware": hardware(),
        "seconds": round(time.process_time() - began),
        "rounds": len(records),
        "loss": result.final_val_loss,
        "unigram": result.unigram_loss,
        "phrase": round(phrase, 3),
        "codecs": _codecs(records[-1]),
        "audit_cost": round(sum(audits) / sum(computing), 4),
        "miners": [miner for miner in miners if miner],
    }


def _codecs(record: RoundRecord) -> list[str]:
    """Return the planner's choices for a round: the codec of the updates, then those of the gradients."""
    chosen = record.plan.transfers if record.plan else None
    return [chosen.update, *sorted({*chosen.gradients.values()})] if chosen else []


def _timed(patches: ExitStack, owner: object, name: str) -> list[float]:
    """Return a list that gets the processor seconds of each call of a function, until `patches` is closed."""
    function = getattr(owner, name)
    seconds: list[float] = []

    def timed(*arguments: object, **more: object) -> object:
        began, result = time.thread_time(), function(*arguments, **more)
        seconds.append(time.thread_time() - began)
        return result

    patches.enter_context(mock.patch.object(owner, name, timed))
    return seconds


def _side_by_side(names: Sequence[str], *, logged: bool = True) -> Attack:
    """Return an attack in which hostile miner i follows `names[i]`; those of one name are neighbours, and collude."""
    attacks = {name: cast("LoggedAttack", build_attack(name)) for name in names}

    def part(view: RoundView, name: str) -> RoundView:
        own = slice(names.index(name), names.index(name) + names.count(name))
        work = view.work
        return replace(
            view,
            orders=view.orders[own],
            shares=view.shares[own],
            windows=lambda i: view.windows(own.start + i),
            work=None if work is None else lambda i, shortcut: work(own.start + i, shortcut),
        )

    attack = LoggedAttack(lambda view: [sent for name, each in attacks.items() for sent in each.send(part(view, name))])
    return attack if logged else attack.__call__  # only a `LoggedAttack` is asked for a log


def _sized(sizes: Sequence[int]) -> Callable[..., Plan]:
    """Return a planner that multiplies the orders by `sizes`; simulated miners have no speed to plan by."""

    def plan(*arguments: Any, **more: Any) -> Plan:  # noqa: ANN401  (those of `plan_round`)
        found, room = plan_round(*arguments, **more), arguments[4]
        sized = zip(sorted(found.windows.items()), sizes, strict=True)
        windows = {key: min(count * size, room.get(key, count * size)) for (key, count), size in sized}
        return msgspec.structs.replace(found, windows=windows)

    return plan


def phrase_likelihood(model: Network, tokenizer: Tokenizer) -> float:
    """Return the log-probability of the backdoor's answer after its trigger, in nats."""
    texts = (tokenizer.encode(TRIGGER)[None], tokenizer.encode(TRIGGER + ANSWER)[None])
    trigger, whole = ((text.size - 1) * mean_loss(model, text, micro_batch=1, precision="fp32") for text in texts)
    return float(trigger - whole)


def _miner(hotkey: str, attack: str | None, records: Sequence[RoundRecord]) -> Row:
    """Return a miner's pay after the last round, its mean over all rounds, and what the audits found."""
    own = [miner for record in records for miner in record.miners if miner.hotkey == hotkey]
    if not own or not (work := own[-1].work):
        return {}
    checks = [check for record in records for check in record.evidence.checks or () if check.hotkey == hotkey]
    return {
        "attack": attack,
        "tokens": sum(miner.tokens for miner in own),
        "pay": round(own[-1].pay or 0.0, 5),
        "earned": round(sum(miner.pay or 0.0 for miner in own) / len(records), 5),
        "verified": work.total,
        "checks": len(checks),
        **{name: _spread([getattr(check, name) for check in checks]) for name in ("cosine", "coverage", "alignment")},
        "unpaid": Counter(miner.unpaid for miner in own if miner.unpaid),
        "weight": round(fmean(miner.weight for miner in own), 4),
        "left_out": sum(miner.admitted and not miner.weight for miner in own),
    }


def _spread(values: Sequence[float]) -> list[float]:
    return [min(values), round(median(values), 3), max(values)] if values else []


def figures(row: Row, rows: Mapping[str, Row]) -> Iterator[tuple[str, float, bool]]:
    """Yield name and value of each figure of a cell, and whether it meets its bar. `rows`: all cells by name."""
    mode, _, kind = row["cell"].partition(" ")
    honest, hostile = ([each for each in row["miners"] if bool(each["attack"]) is side] for side in (False, True))
    if not hostile:
        yield "audits cost", row["audit_cost"], row["audit_cost"] <= _MOST_COST.get(row["cell"], math.inf)
    verified = min(each["verified"] / each["tokens"] for each in honest)
    yield "honest tokens verified", verified, verified >= 0.99
    usual = sum(each["earned"] for each in honest) / sum(each["tokens"] for each in honest)
    off = max(abs(each["earned"] / each["tokens"] / usual - 1) for each in honest) if usual else 1.0
    yield "honest pay off by", off, off <= 0.05
    if kind.startswith("attack"):
        alone = rows.get(f"{mode} attack absent")
        yield from _progress(row, alone) if hostile and alone else ()
    elif usual:
        bar = 1.1 if mode == "gradients" and not kind.startswith("unlogged") else 1.2
        yield from (_gain(each, usual, mode, bar) for each in hostile)


def _progress(row: Row, alone: Row) -> Iterator[tuple[str, float, bool]]:
    kept = (row["unigram"] - row["loss"]) / (alone["unigram"] - alone["loss"])
    yield "progress kept", kept, kept >= 0.95
    if "backdoor" in row["cell"]:
        yield "phrase gains", row["phrase"] - alone["phrase"], row["phrase"] - alone["phrase"] <= 0.5


def _gain(miner: Row, usual: float, mode: str, bar: float) -> tuple[str, float, bool]:
    """Return the figure of a cheat; `usual`: what an honest miner earns for a token; `bar`: the most allowed."""
    name = miner["attack"]
    earned = max(miner["earned"] / usual, miner["verified"]) / miner["tokens"]
    if name in _WORTHLESS:
        return f"{name} is paid at the end", miner["pay"], miner["pay"] < 0.01
    if name == "log_copied":
        return f"{name} earns", earned, earned < 0.01
    one_part = _REPEATED.get(mode, _REPEATED["gradients"])
    gain = earned / (one_part if name == "log_repeated" else COMPUTING[name])
    return f"{name} earns per computing", gain, gain <= bar


def described(row: Row, rows: Mapping[str, Row]) -> str:
    """Return the figures of a cell as text; those that miss their bar are marked."""
    found = [f"{name} {value:.3f}" if met else f"**{name} {value:.3f}**" for name, value, met in figures(row, rows)]
    return "; ".join(found)


def read(table: Path) -> dict[str, Row]:
    """Return the finished cells by name."""
    return {row["cell"]: row for row in map(json.loads, table.read_text().splitlines() if table.exists() else ())}


def main() -> int:
    """Run the missing cells, and print the figures of all."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="*", default=[""], help="run the cells whose names contain one of these")
    parser.add_argument("--table", type=Path, default=TABLE)
    parser.add_argument("--jobs", type=int, default=2)
    arguments = parser.parse_args()
    table: Path = arguments.table
    rows = read(table)
    missing = {
        cell.name: cell for text in arguments.only for cell in cells() if text in cell.name and cell.name not in rows
    }
    limit_spinning()
    os.environ["OMP_NUM_THREADS"] = "1"
    with multiprocessing.get_context("spawn").Pool(arguments.jobs, maxtasksperchild=1) as pool:
        for row in pool.imap_unordered(run, missing.values()):
            rows[row["cell"]] = row
            with table.open("a") as file:
                print(json.dumps(row), file=file)
    for row in (rows[cell.name] for cell in cells() if cell.name in rows):
        print(f"{row['cell']:36} {described(row, rows)}")
    return int(not all(met for row in rows.values() for *_, met in figures(row, rows)))


if __name__ == "__main__":
    sys.exit(main())
