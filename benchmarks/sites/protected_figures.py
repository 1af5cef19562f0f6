"""The claims about protected sites, and their figures in docs/results.md."""

import math
from collections.abc import Mapping
from statistics import fmean
from typing import Any

from benchmarks.sites.figures import MISSING, Results, percent, seeds_of, share, standard_error, table
from benchmarks.sites.runs import DP_RECIPES

_TARGETS = {"first": 0.8, "second": 0.86}  # of right answers at ε = 8, by set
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
    return found


def figures(record: Mapping[str, Any]) -> dict[str, str]:
    """Return the fields of the section Protected sites. Any run may be missing."""
    results = {row["name"]: row for row in record["rows"]}
    seeds = {name: seeds_of(results, *run, epsilon=epsilon) for name, *run, epsilon in _CONTESTANTS}
    ours, theirs, *_, unprotected, _ = seeds.values()
    return {
        "table": table(seeds),
        "ours": percent(ours),
        "flower": percent(theirs),
        "unprotected": percent(unprotected),
        "lead": f"{100 * (share(ours) - share(theirs)):.1f}" if ours and theirs else MISSING,
        "error": f"{100 * fmean(standard_error(each) for each in seeds.values() if each):.1f}" if ours else MISSING,
        "recipe": DP_RECIPES[theirs[0]["recipe"]].title if theirs else MISSING,
    }
