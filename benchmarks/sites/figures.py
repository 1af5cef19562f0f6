"""The claims of the benchmark, and its table in docs/results.md."""

import math
from collections.abc import Mapping, Sequence
from statistics import fmean
from typing import Any

from benchmarks.sites.runs import RUNS

TIE = 0.02  # a smaller difference in the share of right answers decides nothing

Results = Mapping[str, Mapping[str, Any]]  # by the names of the runs


def seeds_of(results: Results, size: str, split: str, way: str, *, has_length: bool = True) -> list[Mapping[str, Any]]:
    """Return the results of one contestant."""
    wanted = (size, split, way, has_length)
    names = [run.name for run in RUNS if (run.size, run.split, run.way, run.has_length) == wanted]
    return [results[name] for name in names if name in results]


def share(seeds: Sequence[Mapping[str, Any]], prefix: str = "") -> float:
    """Return the mean share of right answers; with the prefix `own_`, that in the first site's categories."""
    return fmean(each[f"{prefix}right"] / each[f"{prefix}asked"] for each in seeds)


def standard_error(seeds: Sequence[Mapping[str, Any]]) -> float:
    """Return the error that the sample of questions causes. All seeds get the same ones, so more do not lower it."""
    mean = share(seeds)
    return math.sqrt(mean * (1 - mean) / seeds[0]["asked"])


def claims(results: Results) -> dict[str, bool]:
    """Return whether each claim holds for which both sides have been measured."""
    sites = {split: seeds_of(results, "all", split, "sites") for split in ("unlike", "like")}
    pooled = seeds_of(results, "all", "unlike", "pooled")
    flower = seeds_of(results, "all", "unlike", "flower")
    found = {}
    if sites["unlike"] and pooled:
        found["near the pooled files"] = share(sites["unlike"]) >= share(pooled) - TIE
    if sites["unlike"] and flower:
        found["not behind Flower"] = share(sites["unlike"]) > share(flower) - TIE
    for split, together in sites.items():
        alone = seeds_of(results, "all", split, "alone", has_length=False)
        if together and alone:
            found[f"above a site alone, {split}"] = share(together) > share(alone)
    return found
