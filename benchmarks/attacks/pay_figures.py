"""The figures on pay for `benchmarks/figures.py`, from the tables of `detection`, `strategies` and `subnet`."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from benchmarks.attacks import subnet
from benchmarks.attacks.shortcuts import HONEST, SHORTCUTS
from fedgpt2.validator.ranking.verified.log_checks import exact_share

Row = dict[str, Any]
Table = Mapping[str, Row]

_PROOFS = {
    "gradients": "one gradient with a work log",
    "streaming": "streaming with the exact check",
    "cheap": "streaming with the cheap check, discounted",
    "unlogged": "one gradient without a work log, discounted",
}


def shortcuts(detected: Table, searched: Table) -> Row:
    """Return how often an exact check finds each shortcut, and what a miner earns that always takes it."""
    # the simulated miners take all shortcuts in turn, so their drift would understate the pay under the cheap check
    proofs = [proof for proof in _PROOFS if proof != "cheap"]
    lines = []
    for name, shortcut in SHORTCUTS.items():
        cosines = [each["exact"][0] for each in detected["streaming"]["results"][name] if "exact" in each]
        found = sum(exact_share(cosine, short_answers=False) < 1 for cosine in cosines)
        earned = [f"{searched[proof]['steady'][name]:.2f}" for proof in proofs]
        lines.append([shortcut.words, f"{found} of {len(cosines)}", *earned])
    return origin([*detected.values()]) | {"table": _table(lines), "rounds": detected["streaming"]["rounds"]}


def best(searched: Table, played: Table) -> Row:
    """Return what the best strategy of each proof earns in the search, and with the real programs."""
    cheats = [each for row in played.values() for each in row.get("cheats", ()) if each["shortcut"] != HONEST]
    lines = []
    for proof, words in _PROOFS.items():
        first = searched[proof]["best"][0]
        real = sorted(each["earned"] for each in cheats if each["proof"] == proof)
        in_search = f"{first['earned']:.2f} ± {first['error']:.2f}"
        lines.append([words, SHORTCUTS[first["shortcut"]].words, in_search, ", ".join(f"{each:.2f}" for each in real)])
    return origin([*searched.values()]) | {"table": _table(lines), "strategies": searched["streaming"]["strategies"]}


def on_subnet(played: Table) -> Row:
    """Return what the honest miners earn with the real programs, and what the exact checks cost them."""
    miners = played["honest"]["miners"]
    lines = []
    for name, each in miners.items():
        admitted = each["tokens"] / each["ordered"]
        lines.append([name, f"{each['paid']:.3f}", f"{admitted:.0%}", str(each["checks"].get("uploaded", 0))])
    late = {scene: played[scene]["cheats"][0]["earned"] for scene in ("gradients", "streaming")}
    at_home, on_fast_link = (cost for _, cost, _ in subnet.figures(played["cost"]))
    return origin([*played.values()]) | {
        "table": _table(lines),
        "late": late,
        "at_home": 1 - at_home,
        "on_fast_link": 1 - on_fast_link,
    }


def _table(lines: Iterable[Sequence[str]]) -> str:
    return "\n".join(f"| {' | '.join(cells)} |" for cells in lines)


def origin(rows: Sequence[Row]) -> Row:
    """Return the date, commits and machines of some runs."""
    return {
        "date": max(row["date"] for row in rows),
        "commit": ", ".join(sorted({row["commit"] for row in rows})),
        "machines": {row["hardware"] for row in rows},
    }
