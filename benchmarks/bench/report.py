"""Shared by all benchmarks: time the compared implementations (candidates) in turns, and print the results.

Other programs may run on the machine. So candidates take turns, and a ratio of two candidates is the median over turns
of the ratio of their times in the same turn.
"""

import json
import math
import shutil
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import permutations
from pathlib import Path
from statistics import median

from rich.box import SIMPLE_HEAD
from rich.console import Console
from rich.table import Table

from fedgpt2.model.device.host_limits import physical_memory, usable_cores

_CPUINFO, _MEMINFO = Path("/proc/cpuinfo"), Path("/proc/meminfo")


@dataclass(frozen=True)
class Row:
    """The results of one candidate: seconds of each turn, peak memory of its process (MB), and other values.

    Only rows of the same `group` are compared, because they did the same work. `@GROUP` at the end of a name only keeps
    names distinct; `ratios` removes it.
    """

    name: str
    seconds: Sequence[float]
    peak_mb: float
    extra: Mapping[str, float | str] = field(default_factory=dict)
    group: str = ""

    def as_json(self) -> dict[str, object]:
        """Return the row as `--json` prints it."""
        spread = {"min": min(self.seconds), "median": median(self.seconds), "max": max(self.seconds)}
        seconds = {name: round(value, 6) for name, value in spread.items()}
        return {"name": self.name, "seconds": seconds, "peak_mb": round(self.peak_mb, 1), **self.extra}


def interleave(
    candidates: Mapping[str, Callable[[], object]],
    repeats: int,
    *,
    warm_up: bool = True,
    most_seconds: float = math.inf,
) -> dict[str, list[float]]:
    """Run every candidate once in each of `repeats` turns; returns the seconds of its runs, by candidate.

    With `warm_up`, every candidate first runs once untimed. If a candidate returns a float, this replaces the measured
    time. Each turn starts with a different candidate. Turns that would end later than `most_seconds` after
    the start are left out, but the first turn always runs.
    """
    names = list(candidates)
    for name in names if warm_up else ():
        candidates[name]()
    seconds: dict[str, list[float]] = {name: [] for name in names}
    began = time.perf_counter()
    for turn in range(repeats):
        if turn and (time.perf_counter() - began) * (turn + 1) / turn > most_seconds:
            break
        first = turn % len(names)
        for name in names[first:] + names[:first]:
            start = time.perf_counter()
            own = candidates[name]()
            seconds[name].append(own if isinstance(own, float) else time.perf_counter() - start)
    return seconds


def ratios(rows: Sequence[Row]) -> dict[str, float]:
    """Compute `a/b` for each ordered pair of rows of a group: the median over turns of (time of a / time of b).

    Rows with different numbers of turns are not compared. Names are without @GROUP; if two pairs then have
    the same names, only the first is returned.
    """
    found: dict[str, float] = {}
    for a, b in permutations(rows, 2):
        if a.group == b.group and len(a.seconds) == len(b.seconds):
            pair = "/".join(row.name.partition("@")[0] for row in (a, b))
            found.setdefault(pair, round(median(x / y for x, y in zip(a.seconds, b.seconds, strict=True)), 4))
    return found


def hardware() -> str:
    """Describe this machine in one line: CPU, usable cores, instructions for bf16, memory.

    Family and model of the CPU are included because virtual machines often hide its name.
    """
    fields = _first_fields(_CPUINFO)
    flags = [flag for flag in ("avx512_bf16", "amx_bf16") if flag in fields.get("flags", "").split()]
    cpu = fields.get("model name", "unknown CPU")
    if "cpu family" in fields and "model" in fields:
        cpu = f"{cpu} (family {fields['cpu family']} model {fields['model']})"
    return f"{cpu}, {usable_cores()} cores, {' '.join(flags) or 'no bf16'}, {physical_memory() / 2**30:.0f} GiB"


def available_memory() -> int:
    """Return the bytes that new processes can use without swapping; all memory if unknown."""
    kilobytes = _first_fields(_MEMINFO).get("MemAvailable", "").removesuffix(" kB")
    return 1024 * int(kilobytes) if kilobytes else physical_memory()


def commit() -> str:
    """Return the commit of this package, with -dirty if files were changed; "unknown" outside a checkout."""
    git = shutil.which("git")
    if git is None:
        return "unknown"
    answer = subprocess.run(
        [git, "describe", "--always", "--dirty"],
        cwd=Path(__file__).parent,
        capture_output=True,
        text=True,
        check=False,
    )
    return answer.stdout.strip() or "unknown"


def report(bench: str, rows: Sequence[Row], *, as_json: bool, notes: Sequence[str] = ()) -> None:
    """Print the rows and their ratios: a table with ratios to the first row, or one JSON object.

    `notes`: lines below the table, such as targets; also part of the JSON.
    """
    if as_json:
        document = {
            "bench": bench,
            "commit": commit(),
            "hardware": hardware(),
            "rows": [row.as_json() for row in rows],
            "ratios": ratios(rows),
            "notes": list(notes),
        }
        print(json.dumps(document, indent=2))
        return
    console = Console()
    console.print(f"{bench}: commit {commit()}, {hardware()}", highlight=False, soft_wrap=True)
    console.print(_times(rows))
    shown = [f"{row.name}: " + ", ".join(f"{k} {v}" for k, v in row.extra.items()) for row in rows if row.extra]
    for note in [*shown, *notes]:
        console.print(note, highlight=False, soft_wrap=True)


def _times(rows: Sequence[Row]) -> Table:
    to_first = ratios(rows)
    table = Table(box=SIMPLE_HEAD)
    table.add_column("", no_wrap=True)
    for column in ("median s", "min", "max", "peak MB", f"/ {rows[0].name}"):
        table.add_column(column, justify="right")
    for row in rows:
        times = (_cell(value) for value in (median(row.seconds), min(row.seconds), max(row.seconds)))
        ratio = to_first.get(f"{row.name}/{rows[0].name}", "")
        table.add_row(row.name, *times, f"{row.peak_mb:.0f}", _cell(ratio))
    return table


def _cell(value: float | str) -> str:
    return f"{value:.4g}" if isinstance(value, float) else str(value)


def _first_fields(path: Path) -> dict[str, str]:
    """Read the fields `name: value` of a file, up to the first empty line."""
    lines = path.read_text().split("\n\n")[0].splitlines() if path.exists() else []
    return {key.strip(): value.strip() for key, _, value in (line.partition(":") for line in lines)}
