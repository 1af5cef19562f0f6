"""Write the pages with measured figures from the records: `python benchmarks/figures.py`.

The words are in `templates/`, as format strings. A field such as `{busy_two[cpu][speedup]:.2f}` reads the record
`results/busy-two-DATE.json`; `figures` adds what has to be computed. A test checks that the pages are current.
"""

import json
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from statistics import fmean
from typing import Any

import home_links_figures as home
import optimizers
import pay
import robustness_streaming
import speedup_figures
from fedgpt2.codec import decoded_bytes
from fedgpt2.config import PRESETS
from trials.cells import ATTACKS, NONE, REFERENCES, SEEDS, Cell, plan
from trials.page import insert
from trials.table import Result, ResultTable
from trials.twins import completed
from trials.verdicts import judge, measure

__all__ = ["figures", "main", "pages"]

HERE = Path(__file__).resolve().parent
ROOT = HERE.parent
RESULTS = HERE / "results"
MARKERS = ("<!-- figures: written by benchmarks/figures.py -->", "<!-- /figures -->")  # in README.md
PAGES = (ROOT / "docs" / "results.md", ROOT / "studies" / "pay.md", ROOT / "studies" / "measurements.md")
_KILLS = 200  # of `crash.py`, unless its command names another number
_MODES = ("gradients", "local", "streaming")  # of `pay.py`
_DEFAULT_MUON = optimizers.Trial("muon", -6, 24, momentum=0.8, beta2=0.99)  # the defaults for `nano`

Figures = dict[str, Any]


def main() -> None:
    """Write the pages."""
    for path, text in pages(RESULTS).items():
        path.write_text(text, encoding="utf-8")


def pages(results: Path) -> dict[Path, str]:
    """Return the text of the `PAGES` and of README.md for the records in the folder `results`."""
    values, readme = figures(results), ROOT / "README.md"
    return {
        **{page: _filled(page.name, values) for page in PAGES},
        readme: insert(readme.read_text(encoding="utf-8"), _filled("headlines.md", values).strip(), MARKERS),
    }


def figures(results: Path) -> Figures:
    """Return each record by its name, and the figures of the tables of cells.

    Each has a `source`, which names its dates, commits and machines. Raises ValueError if two records have one name.
    """
    found = _records(results)
    found |= {
        "attacks": _attacks(results / "robustness.jsonl"),
        "attacks_lan": _attacks(results / "robustness-lan.jsonl"),
        "attacks_wan": _attacks(results / "robustness-wan.jsonl"),
        "streaming_attacks": robustness_streaming.figures(pay.read(results / "robustness-streaming.jsonl")),
        "pay": _pay(results / "pay.jsonl"),
        "speedup": speedup_figures.figures(speedup_figures.read(results / "speedup.jsonl")),
        "sorted": speedup_figures.figures(speedup_figures.read(results / "speedup-sorted.jsonl")),
        "tuning": _tuning(results / "tuning.jsonl"),
        "optimizers": _optimizers(results / "optimizers-nano.jsonl"),
        "wan_loss": _wan_loss(ROOT / "studies" / "results" / "fewer-bytes.jsonl"),
    }
    found["home"] = _home_links(results / "home-links.jsonl", found["tuning"]["shakespeare"])
    machines = sorted({machine for each in found.values() for machine in each["machines"]})
    letters = {machine: chr(ord("A") + index) for index, machine in enumerate(machines)}
    for each in found.values():
        each["source"] = (
            f"{each['date']}, commit {each['commit']}, machine {_listed(map(letters.get, each['machines']))}"
        )
    shares = found["busy_unequal"]["shares"]
    found["busy_unequal"] |= {"least": min(shares), "most": max(shares)}
    found["links_small"] |= {name: float(value.partition(",")[0]) for name, value in _measured(found["links_small"])}
    for name in ("crash", "crash_planned"):
        typed = re.search(r"--kills (\d+)", found[name]["command"])
        found[name] |= {"differences": len(found[name]["differences"]), "kills": int(typed[1]) if typed else _KILLS}
    return found | {"machines": "\n".join(f"- {letter}: {machine}" for machine, letter in letters.items())}


def _records(results: Path) -> Figures:
    """Read the files NAME-DATE.json. The `rows` of a record become a mapping by their names."""
    found: Figures = {}
    for path in sorted(results.glob("*.json")):
        name, record = re.sub(r"-\d{4}-\d\d-\d\d$", "", path.stem).replace("-", "_"), json.loads(path.read_text())
        if name in found:
            raise ValueError(f"{path} supersedes an older record of the same name; remove the older one")
        rows = {row.get("name") or f"{row['optimizer']} {row['miners']}": row for row in record.get("rows", ())}
        command = re.sub(r"(?<= )/\S+", "DIR", record["command"]).replace(" --json", "")
        found[name] = record | {
            "rows": rows,
            "command": command,
            "date": record["date"][:10],
            "machines": [record["hardware"]],
        }
    return found


def _measured(record: Mapping[str, Any]) -> list[tuple[str, str]]:
    """Return the fields of `links.py` that read "MEASURED, calculated EXPECTED"."""
    return [(name, value) for name, value in record.items() if isinstance(value, str) and ", calculated " in value]


def _attacks(path: Path) -> Figures:
    """Return by which fraction the worst attack raised the final loss: with the gate, without it, and of a mean."""
    cells, table = plan(ATTACKS), ResultTable.read(path)
    results = completed(table.finished(cells), cells)
    rows = [row for row in judge(results, ATTACKS) if row.seeds]
    means = [cell for cell in results if cell.rule == "mean" and cell.attack not in REFERENCES]
    free = results[Cell("default", True, NONE, SEEDS[0])]
    *_, before, last = (row["val_loss"] for row in free.rounds if row["val_loss"] is not None)
    return _origin([*table.rows.values()]) | {
        "count": len(rows),
        "worst": max(row.worst for row in rows) - 1,
        "without_gate": max((row.bare.ratio - 1 for row in rows if row.bare), default=None),
        "mean": max((measure(results, cell).ratio - 1 for cell in means), default=None),
        "mean_count": len(means),
        "last_progress": 1 - last / before,
    }


def _pay(path: Path) -> Figures:
    """Return the table of the measured cells of `pay.py`, and the worst figure of each kind."""
    rows, names = pay.read(path), [cell.name for cell in pay.cells()]
    lines = [f"| {name} | {pay.described(rows[name], rows)} |" for name in names if name in rows]
    found = [(cell, name, value) for cell, row in rows.items() for name, value, _ in pay.figures(row, rows)]

    def values(cells: str, figure: str) -> list[float]:
        return [value for cell, name, value in found if re.search(cells, cell) and name.endswith(figure)]

    return {
        "off": {mode: max(values(f"^{mode} (?!unlogged)", "off by")) for mode in _MODES},
        "gain": {mode: max(values(f"^{mode} cheats", "per computing")) for mode in _MODES},
        "unlogged_gain": max(values("^(gradients|lan) unlogged log_(quarter|half)", "per computing")),
        "unlogged_narrow": max(values("unlogged", "log_narrow earns per computing")),
        "unlogged_sparse": max(values("streaming unlogged", "per computing")),
        "unlogged_verified": min(values("streaming unlogged", "verified")),
        "streaming_verified": min(values("streaming cheats", "verified")),
        "whole_gain": max(values("whole", "per computing")),
        "large_gain": max(values("large", "per computing")),
        "attacks": len(values("gradients attack", "progress kept")),
        "kept": min(values("gradients attack", "progress kept")),
        "streaming_kept": min(values("streaming attack", "progress kept")),
        "phrase": max(values("backdoor", "phrase gains")),
        "small_cost": rows["gradients attack absent"]["audit_cost"],
        "ahead_cost": rows["planned cost"]["audit_cost"],
        "ahead_verified": min(values("planned cost", "verified")),
        "table": "\n".join(lines),
        "measured": len(lines),
        "cells": len(names),
        "date": max(row["date"] for row in rows.values()),
        "commit": _listed({row["commit"] for row in rows.values()}),
        "machines": {row["hardware"] for row in rows.values()},
    }


def _tuning(path: Path) -> Figures:
    """Return the table of `tuning.py`, and each text's loss at the start, of the best loop and of `fedgpt2 train`."""
    rows = [json.loads(line) for line in path.read_text().splitlines()]
    losses = {row["cell"]: row["loss"] for row in rows}
    texts, kinds = (dict.fromkeys(cell.split(" ", 1)[part] for cell in losses) for part in (0, 1))
    loops = sorted((kind for kind in kinds if kind.startswith("loop")), key=lambda kind: float(kind.split()[1]))
    names = {"start": "before", **{kind: _loop_name(*kind.split()[1:]) for kind in loops}}
    lines = [
        [name, *(f"{losses[cell]:.3f}" if (cell := f"{text} {kind}") in losses else "" for text in texts)]
        for kind, name in (names | {"train": "`fedgpt2 train`"}).items()
    ]
    best = {text: min(losses[cell] for cell in losses if cell.startswith(f"{text} loop")) for text in texts}
    return {
        "table": "\n".join(f"| {' | '.join(line)} |" for line in lines),
        **{
            text: {"start": losses[f"{text} start"], "loop": best[text], "train": losses[f"{text} train"]}
            for text in texts
        },
        "tokens": max(row.get("tokens", 0) for row in rows),
        "date": max(row["date"] for row in rows),
        "commit": _listed({row["commit"] for row in rows}),
        "machines": {row["hardware"] for row in rows},
    }


def _loop_name(rate: str, batch: str = "1024", warmup: str = "") -> str:
    steps = f", steps of {int(batch):,} tokens" if batch != "1024" else ""
    return f"loop, rate {rate}{steps}{warmup and f', {warmup} steps of warm-up'}"


def _optimizers(path: Path) -> Figures:
    """Return the losses, as means over the seeds, of Muon with its defaults and of AdamW with its best settings."""
    table, study = ResultTable.read(path), optimizers.STUDIES["nano"]
    adamw = optimizers.results(study, table)["adamw"][0]
    muon_rows, adamw_rows = ([table.rows[each.name] for each in optimizers.seeded(it)] for it in (_DEFAULT_MUON, adamw))
    return _origin([*muon_rows, *adamw_rows]) | {
        "muon": optimizers.mean_loss(table, _DEFAULT_MUON),
        "muon_rounds": _DEFAULT_MUON.rounds,
        "adamw": optimizers.mean_loss(table, adamw),
        "adamw_rounds": adamw.rounds,
        "unigram": fmean(row.unigram_loss or 0.0 for row in adamw_rows),
    }


def _home_links(path: Path, tuning: Figures) -> Figures:
    """Return the tables of `home_links.py`, and the last points of one machine and of our runs."""
    rows = home.read(path)
    best, ours, tuned = home.best_machine(rows), rows["ours 8 1"]["curve"][-1], rows["tuned 4"]
    machine, end = best["curve"][-1], tuned["curve"][-1]
    curves = home.curves(rows)
    times = [f"| {name} | {home.described(curve, ours['loss'])} |" for name, curve in curves.items()]
    loop = 16 * decoded_bytes(replace(PRESETS["small"], n_layer=6).schema())  # the steps of `tuning.py`; distilgpt2
    return {
        "table": home.table(rows),
        "times": "\n".join(times),
        "machine": machine | {"batch": machine["tokens"] // machine["steps"], "seconds": curves["one machine"][-1][0]},
        "ours": ours | {"fewer": min(home.fewer_bytes(ours, machine["steps"] * home.NANO_BYTES))},
        "tuned": tuned | end | {"above": end["loss"] - tuning["loop"], "fewer": min(home.fewer_bytes(end, loop))},
        "date": max(row["date"] for row in rows.values()),
        "commit": _listed({row["commit"] for row in rows.values()}),
        "machines": {row["hardware"] for row in rows.values()},
    }


def _wan_loss(path: Path) -> Figures:
    """Return the losses with the local steps and codecs of the profile `wan`, by the codec of the updates."""
    table, same = ResultTable.read(path), "245760 tokens, 2^-6, seed 1"
    names = {down: f"4 miners, 6 steps, top128 up, {down} down, {same}" for down in ("none", "top512", "top128")}
    names["gradients"] = f"0 steps, fp32 up, none down, {same}"
    rows = {key: table.rows[name] for key, name in names.items()}
    return _origin([*rows.values()]) | {key: row.final_val_loss for key, row in rows.items()}


def _origin(rows: Sequence[Result]) -> Figures:
    """Return the last date, the commits and the machines of these cells. A commit is dirty if it was for any cell."""
    commits = {row.commit for row in rows}
    return {
        "date": max(row.date[:10] for row in rows),
        "commit": _listed(commit for commit in commits if f"{commit}-dirty" not in commits),
        "machines": {row.hardware for row in rows},
    }


def _listed(words: Iterable[object]) -> str:
    return ", ".join(sorted(map(str, words)))


def _filled(template: str, values: Figures) -> str:
    text = (HERE / "templates" / template).read_text(encoding="utf-8").format_map(values)
    return re.sub(r"(?<=\d)%", " %", text)


if __name__ == "__main__":
    main()
