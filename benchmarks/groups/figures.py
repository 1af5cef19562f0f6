"""The figures and the targets of `world.py`. Reading its table needs none of the packages of the tests."""

import json
from collections.abc import Mapping
from pathlib import Path
from statistics import median
from typing import Any

MIN_GAIN = 0.9
MEDIAN_GAIN = 1.3
NAMED = {  # the least gain
    "one equal friend": 1.6,
    "one equal friend, and two on poor links": 1.5,
    "three equal friends": 2.5,
    "a friend that is eight times as fast": 3.0,
    "a laptop of a fiftieth of the speed": 0.95,
}
HONEST = "two friends"
WITH_JUNK = "two friends, and one that sends junk"
MIN_KEPT = 0.95

Row = dict[str, Any]


def read(table: Path) -> dict[str, Row]:
    """Return the rows of a table by their names."""
    lines = table.read_text().splitlines() if table.exists() else []
    return {row["name"]: row for row in map(json.loads, lines)}


def gain(row: Row, rows: Mapping[str, Row]) -> float:
    """Return a group's tokens a second, in multiples of those of its host alone."""
    return float(row.get("speed", 0.0) / rows[row["alone"]]["speed"])


def kept_beside_junk(rows: Mapping[str, Row]) -> dict[str, float]:
    """Return the shares of the fall of the loss and of the tokens a second that junk leaves; empty if not measured."""
    if not {HONEST, WITH_JUNK} <= rows.keys():
        return {}
    honest = rows[HONEST]
    attacked = rows[WITH_JUNK]
    return {
        "fall": (attacked["first_loss"] - attacked["loss"]) / (honest["first_loss"] - honest["loss"]),
        "speed": attacked["speed"] / honest["speed"],
    }


def figures(rows: Mapping[str, Row]) -> Row:
    """Return the table of the named groups in Markdown, the figures of the seeded ones, and what has not held."""
    named = {name: rows[name] for name in NAMED if name in rows}
    lines = ["| friends | tokens a second | final loss |", "|---|---|---|"]
    lines += [f"| none | 1 | {rows[row['alone']]['loss']:.2f} |" for row in [*named.values()][:1]]
    lines += [f"| {name} | {gain(row, rows):.2f} | {row['loss']:.2f} |" for name, row in named.items()]
    seeded = [row for name, row in rows.items() if name.startswith("seed")]
    steady = {row["name"]: gain(row, rows) for row in seeded if not row["has_faults"]}
    good = [steady[row["name"]] for row in seeded if row["name"] in steady and row["has_good_friend"]]
    misses = [f"{row['name']}: {problem}" for row in rows.values() for problem in row["problems"]]
    misses += [f"{name}: {found:.2f} of the host alone" for name, found in steady.items() if found < MIN_GAIN]
    misses += [f"{name}: below {NAMED[name]}" for name, row in named.items() if gain(row, rows) < NAMED[name]]
    kept = kept_beside_junk(rows)
    misses += [f"junk leaves {share:.0%} of the {name}" for name, share in kept.items() if share < MIN_KEPT]
    if good and median(good) < MEDIAN_GAIN:
        misses.append(f"with a good friend, the median is {median(good):.2f}")
    return {
        "table": "\n".join(lines),
        "seeds": len(seeded),
        "broken": sum(bool(row["problems"]) for row in seeded),
        "steady": len(steady),
        "worst": min(steady.values(), default=None),
        "best": max(steady.values(), default=None),
        "good": len(good),
        "median": median(good) if good else None,
        "changes": max((rows[name].get("changes", 0) for name in steady), default=0),
        "junk": kept,
        "misses": misses,
        "machines": sorted({row["hardware"] for row in rows.values()}),
        "date": max(row["date"] for row in rows.values()),
        "commit": ", ".join(dict.fromkeys(row["commit"] for row in rows.values())),
    }
