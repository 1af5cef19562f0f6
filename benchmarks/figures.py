"""Write the pages with measured figures from the records: `python -m benchmarks.figures`.

The words are in `templates/`, as format strings. A field such as `{lora_small[gb]:.1f}` reads the record
`results/lora-small-DATE.json`; `figures` adds what has to be computed. A test checks that the pages are current.
"""

import json
import re
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from benchmarks import RESULTS, ROOT, sites
from benchmarks.attacks import detection, pay_figures, robustness_streaming, subnet
from benchmarks.groups import figures as group_figures
from benchmarks.race.table import read_rows
from benchmarks.sites import figures as site_figures
from benchmarks.sites import protected_figures
from benchmarks.summary import finals, tables

__all__ = ["figures", "filled", "main", "pages"]

HERE = Path(__file__).resolve().parent
MARKERS = ("<!-- figures: written by benchmarks/figures.py -->", "<!-- /figures -->")  # in README.md
PAGE = ROOT / "docs" / "results.md"
FURTHER = HERE / "figures.md"
README = ROOT / "README.md"

Figures = dict[str, Any]


def main() -> None:
    """Write the pages."""
    for path, text in pages(RESULTS).items():
        path.write_text(text, encoding="utf-8")


def pages(results: Path) -> dict[Path, str]:
    """Return the text of each page with figures, for the records in the folder `results`."""
    values = figures(results)
    values["alone"] = tables.alone(json.loads((results / "alone.json").read_text()))
    values["same_length"]["table"] = tables.same_length(values["same_length"])
    values["race"] = finals.figures(read_rows(results / "race.jsonl"))
    of_sites = json.loads((results / sites.RECORD.name).read_text())
    values["sites"] = site_figures.figures(of_sites)
    values["protected"] = protected_figures.figures(of_sites)
    begin, end = MARKERS
    before, rest = README.read_text(encoding="utf-8").split(begin)
    _, after = rest.split(end)
    return {
        PAGE: filled("results.md", values),
        README: f"{before}{begin}\n{filled('headlines.md', values)}{end}{after}",
        FURTHER: filled("figures.md", values),
    }


def figures(results: Path) -> Figures:
    """Return each record by its name, and the figures of the tables of cells.

    Each has a `source`, which names its dates, commits and machines. Raises ValueError if two records have one name.
    """
    found = _records(results)
    searched = detection.read(results / "strategies.jsonl")
    played = subnet.read(results / "subnet.jsonl")
    attacked = robustness_streaming.read(results / "robustness-streaming.jsonl")
    found |= {
        "streaming_attacks": robustness_streaming.figures(attacked),
        "shortcuts": pay_figures.shortcuts(detection.read(results / "detection.jsonl"), searched),
        "strategies": pay_figures.best(searched, played),
        "subnet": pay_figures.on_subnet(played),
        "groups": group_figures.figures(group_figures.read(results / "groups.jsonl")),
    }
    for each in found.values():  # a program that is pinned to one core counts only that
        each["machines"] = {re.sub(r" \d+ cores,", "", machine) for machine in each["machines"]}
    machines = sorted({machine for each in found.values() for machine in each["machines"]})
    letters = {machine: chr(ord("A") + index) for index, machine in enumerate(machines)}
    for each in found.values():
        each["source"] = (
            f"{each['date']}, commit {each['commit']}, machine {_listed(map(letters.get, each['machines']))}"
        )
    return found | {"machines": "\n".join(f"- {letter}: {machine}" for machine, letter in letters.items())}


def _records(results: Path) -> Figures:
    """Read the files NAME-DATE.json. The `rows` of a record become a mapping by their names."""
    found: Figures = {}
    for path in sorted(results.glob("*-2*.json")):
        name, record = re.sub(r"-\d{4}-\d\d-\d\d$", "", path.stem).replace("-", "_"), json.loads(path.read_text())
        if name in found:
            raise ValueError(f"{path} supersedes an older record of the same name; remove the older one")
        rows = {row["name"]: row for row in record.get("rows", ())}
        found[name] = record | {
            "rows": rows,
            "command": _command(record["command"]),
            "date": record["date"][:10],
            "machines": [record["hardware"]],
        }
    return found


def _command(recorded: str) -> str:
    """Return a record's command as a reader would type it: a script that it names by its file is run as a module."""
    for path in HERE.rglob("*.py"):
        module = ".".join(path.relative_to(ROOT).with_suffix("").parts)
        recorded = recorded.replace(f"benchmarks/{path.name}", f"-m {module}")
    return re.sub(r"(?<= )/\S+", "DIR", recorded).replace(" --json", "")


def _listed(words: Iterable[object]) -> str:
    return ", ".join(sorted(map(str, words)))


def filled(template: str, values: Figures) -> str:
    """Return a file of `templates/` with its fields filled in."""
    text = (HERE / "templates" / template).read_text(encoding="utf-8").format_map(values)
    return re.sub(r"(?<=\d)%", " %", text)


if __name__ == "__main__":
    main()
