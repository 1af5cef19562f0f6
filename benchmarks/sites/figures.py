"""The claims of the benchmark, and its figures in docs/results.md."""

import math
from collections.abc import Mapping, Sequence
from statistics import fmean
from typing import Any

from benchmarks.sites.runs import RECIPES, RUNS
from benchmarks.sites.splits import THIRDS

TIE = 0.02  # a smaller difference in the share of right answers decides nothing
MISSING = "not run"
_CONTESTANTS = (  # of the set `all`: name, split, way
    ("`train`, pooled", "unlike", "pooled"),
    ("**sites**, unlike", "unlike", "sites"),
    ("Flower, unlike", "unlike", "flower"),
    ("alone, unlike", "unlike", "alone"),
    ("**sites**, like", "like", "sites"),
    ("Flower, like", "like", "flower"),
    ("alone, like", "like", "alone"),
)
_SMALL_CASES = {"short rows": "unlike", "one site with long rows": "long"}  # their splits

Result = Mapping[str, Any]
Results = Mapping[str, Result]  # by the names of the runs


def seeds_of(
    results: Results,
    size: str,
    split: str,
    way: str,
    *,
    has_length: bool = True,
    epsilon: str = "off",
    hostile: int = 0,
) -> list[Result]:
    """Return the results of one contestant. A site alone never has a length."""
    wanted = (size, split, way, has_length and way != "alone", epsilon)
    runs = (run for run in RUNS if run.hostile == hostile)
    names = [run.name for run in runs if (run.size, run.split, run.way, run.has_length, run.epsilon) == wanted]
    return [results[name] for name in names if name in results]


def share(seeds: Sequence[Result], prefix: str = "") -> float:
    """Return the mean share of right answers; with the prefix `own_`, that in the first site's categories."""
    return fmean(each[f"{prefix}right"] / each[f"{prefix}asked"] for each in seeds)


def standard_error(seeds: Sequence[Result]) -> float:
    """Return the error that the sample of questions causes. All seeds get the same ones, so more do not lower it."""
    mean = share(seeds)
    return math.sqrt(mean * (1 - mean) / seeds[0]["asked"])


def lead(results: Results, split: str, way: str) -> float | None:
    """Return the sites' share of right answers on the set `all` less that of `way`, or None if one has not run."""
    sites = seeds_of(results, "all", split, "sites")
    other = seeds_of(results, "all", split, way)
    if not (sites and other):
        return None
    return round(share(sites) - share(other), 9)  # exactly two points must not depend on rounding


def claims(results: Results) -> dict[str, bool]:
    """Return whether each claim holds for which both sides have been measured."""
    found = {}
    if (over_pooled := lead(results, "unlike", "pooled")) is not None:
        found["near the pooled files"] = over_pooled >= -TIE
    if (over_flower := lead(results, "unlike", "flower")) is not None:
        found["not behind Flower"] = over_flower > -TIE
    for split in ("unlike", "like"):
        if (over_alone := lead(results, split, "alone")) is not None:
            found[f"above a site alone, {split}"] = over_alone > 0
    return found


def figures(record: Mapping[str, Any]) -> dict[str, str]:
    """Return the fields of the section Sites without protection. Raises ValueError for runs of several commits.

    Any run may be missing.
    """
    shown = {run.name for run in RUNS if run.size not in THIRDS and run.epsilon == "off"}
    results = {row["name"]: row for row in record["rows"] if row["name"] in shown}
    commits = sorted({row["commit"] for row in results.values()})
    if len(commits) > 1:
        raise ValueError(f"the sites have runs of several commits ({', '.join(commits)}); keep those of one")
    pooled = seeds_of(results, "all", "unlike", "pooled")
    flower = seeds_of(results, "all", "unlike", "flower")
    return {
        "table": table({name: seeds_of(results, "all", split, way) for name, split, way in _CONTESTANTS}),
        "small_table": "\n".join(_small_row(results, *case) for case in _SMALL_CASES.items()),
        "commit": commits[0] if commits else MISSING,
        "beside_pooled": _compared(lead(results, "unlike", "pooled")),
        "beside_flower": _compared(lead(results, "unlike", "flower")),
        "together": percent(seeds_of(results, "all", "unlike", "sites")),
        "pooled": percent(pooled),
        "flower": percent(flower),
        "alone": percent(seeds_of(results, "all", "unlike", "alone")),
        "own_alone": percent(seeds_of(results, "all", "unlike", "alone"), "own_"),
        "own_together": percent(seeds_of(results, "all", "unlike", "sites"), "own_"),
        "error": f"{100 * standard_error(pooled):.1f}" if pooled else "unknown",
        "recipe": RECIPES[flower[0]["recipe"]][0] if flower else MISSING,
        "hardware": record["hardware"],
    }


def table(contestants: Mapping[str, Sequence[Result]]) -> str:
    """Return a line for each contestant that has run: each seed's right answers, the mean costs and the commits."""
    lines = []
    for name, seeds in contestants.items():
        if seeds:
            right = ", ".join(f"{100 * share([each]):.1f}" for each in seeds)
            seconds, sent = (fmean(each[key] for each in seeds) for key in ("cpu_seconds", "bytes"))
            commits = ", ".join(dict.fromkeys(each["commit"] for each in seeds))
            lines.append(f"| {name} | {right} | {seconds:,.0f} | {sent / 1e6:,.0f} | {commits} |")
    return "\n".join(lines)


def _small_row(results: Results, name: str, split: str) -> str:
    cells = [percent(seeds_of(results, "small", split, way)) for way in ("pooled", "sites")]
    return f"| {name} | {' | '.join(cells)} |"


def percent(seeds: Sequence[Result], prefix: str = "") -> str:
    """Return `share` as a text."""
    return f"{share(seeds, prefix):.1%}" if seeds else MISSING


def _compared(difference: float | None) -> str:
    """Return the words between "the sites" and a rival's name.

    >>> _compared(0.051), _compared(-0.004)
    ('are 5.1 points above', 'tie (-0.4 points) with')
    """
    if difference is None:
        return "were not compared with"
    if abs(difference) < TIE:
        return f"tie ({100 * difference:+.1f} points) with"
    return f"are {100 * abs(difference):.1f} points {'above' if difference > 0 else 'below'}"
