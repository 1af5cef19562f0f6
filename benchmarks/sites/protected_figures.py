"""The claims about protected sites, and their figures in docs/results.md."""

import math
from collections.abc import Mapping
from statistics import fmean
from typing import Any

from benchmarks.sites.figures import MISSING, Result, Results, percent, seeds_of, share, standard_error, table
from benchmarks.sites.runs import DP_RECIPES

_TARGETS = {"first": 0.8, "second": 0.86}  # of right answers at ε = 8, by set
_SHARED_TARGET = 0.84  # of ten sites that share their noise
_CONTESTANTS = (  # name, set, split, way, ε
    ("**sites**, ε = 8", "first", "unlike", "sites", "8"),
    ("Flower with Opacus, ε = 8", "first", "unlike", "flower", "8"),
    ("sites, ε = 3", "first", "unlike", "sites", "3"),
    ("unequal sites, ε = 8", "first", "unequal", "sites", "8"),
    ("sites with 1,000 persons each, ε = 8 for a person", "first", "persons", "sites", "8"),
    ("sites without protection", "first", "unlike", "sites", "off"),
    ("**sites**, ε = 8, on 24 other categories", "second", "unlike", "sites", "8"),
)


def claims(results: Results) -> dict[str, bool]:
    """Return whether each claim holds that has been measured."""
    ours = {size: seeds_of(results, size, "unlike", "sites", epsilon="8") for size in _TARGETS}
    found = {f"protected, {size}": share(seeds) >= _TARGETS[size] for size, seeds in ours.items() if seeds}
    if ours["first"] and (theirs := seeds_of(results, "first", "unlike", "flower", epsilon="8")):
        error = math.hypot(standard_error(ours["first"]), standard_error(theirs))
        found["ahead of Flower with Opacus"] = share(ours["first"]) - share(theirs) > error
    if shared := _ten_sites(results, hostile=1):
        found["shared noise"] = share(shared) >= _SHARED_TARGET
    return found


def _ten_sites(results: Results, hostile: int) -> list[Result]:
    return seeds_of(results, "first", "ten", "sites", epsilon="8", hostile=hostile)


def figures(record: Mapping[str, Any]) -> dict[str, str]:
    """Return the fields of the section Protected sites. Any run may be missing."""
    results = {row["name"]: row for row in record["rows"]}
    seeds = {name: seeds_of(results, *run, epsilon=epsilon) for name, *run, epsilon in _CONTESTANTS}
    ours, theirs, *_, unprotected, _ = seeds.values()
    ten = {
        "**ten sites** with `--terms.hostile 1`": _ten_sites(results, 1),
        "ten sites without it": _ten_sites(results, 0),
    }
    return {
        "table": table(seeds | ten),
        "ours": percent(ours),
        "flower": percent(theirs),
        "unprotected": percent(unprotected),
        "lead": f"{100 * (share(ours) - share(theirs)):.1f}" if ours and theirs else MISSING,
        "error": f"{100 * fmean(standard_error(each) for each in seeds.values() if each):.1f}" if ours else MISSING,
        "recipe": DP_RECIPES[theirs[0]["recipe"]].title if theirs else MISSING,
    }
