"""The results of a heat as Markdown tables."""

from collections.abc import Iterable, Sequence

from benchmarks.race.curves import time_to
from benchmarks.race.rules import LEAD_ON_GPU, TARGETS, arrival, goal_of, is_tie, rival_of, speedup
from benchmarks.race.table import Row, Run

_MAX_CHECKS = 0.03  # of the rounds' time
_MAX_PLAN_ERROR = 0.15
_UNKNOWN = "-"

_Cells = dict[str, str]  # by the heading of their column


def report(row: Row, planned: Sequence[float | None]) -> str:
    """Return all tables. `planned`: the speed-up that `fedgpt2 plan` expects of each run."""
    groups = [(run, plan) for run, plan in zip(row.runs, planned, strict=True) if _is_our_group(run)]
    heat = row.heat
    machine = f"{heat.share:.3g} of a {'GPU' if heat.on_gpu else 'core'}"
    title = f"{heat.job} on {row.text} at {row.commit}, {heat.minutes:g} minutes on {machine}"
    tables = [
        _table(title, (_result(run, row) for run in row.runs)),
        _table("Our speed-ups", (_claims(run, row, plan) for run, plan in groups)),
        _table("Our rounds", map(_rounds, row.runs)),
        _table("Tokens against the host alone", (_minutes(run, row) for run, _ in groups)),
    ]
    return "\n\n".join(filter(None, tables))


def _is_our_group(run: Run) -> bool:
    return run.contestant.is_ours and run.contestant.machines > 1


def _result(run: Run, row: Row) -> _Cells:
    goal = goal_of(run, row)
    return {
        "contestant": str(run.contestant),
        "speed-up": _speedup(speedup(run, row)),
        "goal": f"{goal:.4f}",
        "seconds to it": _number(arrival(run, goal, row), ".0f"),
        "uncorrected": _number(time_to(run.curve, goal), ".0f"),
        "last loss": f"{run.last_loss:.4f}",
        "tokens": f"{run.curve[-1].tokens:,}",
        "MB sent": f"{sum(run.sent_bytes) / 1e6:,.0f}",
        "cores used": " ".join(f"{share:.3f}" for share in run.used),
    }


def _speedup(gain: float | None) -> str:
    return "did not arrive" if gain is None else f"{gain:.3f}"


def _claims(run: Run, row: Row, planned: float | None) -> _Cells:
    gain = speedup(run, row)
    target = TARGETS[row.heat.job, run.contestant.machines]
    cells = {
        "contestant": str(run.contestant),
        "speed-up": _speedup(gain),
        "target": f"{target:g}{_against(gain, target)}",
        "rival": _UNKNOWN,
        "plan": _number(planned, ".2f"),
        "screen": _number(run.profile.screen if run.profile else None, ".2f"),
    }
    if rival := rival_of(run, row):
        theirs = speedup(rival, row)
        # a rival that did not arrive may have been just behind `train` alone
        needed = LEAD_ON_GPU * (theirs or 1.0) if row.heat.on_gpu else theirs
        cells["rival"] = f"{_speedup(theirs)}{_against(gain, needed)}"
    if planned is not None and gain is not None:
        error = planned / gain - 1
        cells["plan"] += f" ({error:+.0%}){_verdict(abs(error) <= _MAX_PLAN_ERROR)}"
    return cells


def _against(gain: float | None, other: float | None) -> str:
    """Judge our speed-up against another. None is that of a run that did not arrive."""
    if gain is None or other is None:
        return _verdict(gain is not None)
    return ": tie" if is_tie(gain, other) else _verdict(gain > other)


def _rounds(run: Run) -> _Cells:
    profile = run.profile
    if profile is None:
        return {}
    return {
        "contestant": str(run.contestant),
        "waiting for checks": f"{profile.checks:.1%}{_verdict(profile.checks <= _MAX_CHECKS)}",
        "gate": f"{profile.gate:.1%}",
        "seconds to stop": f"{run.stop_seconds:.0f}",
    }


def _minutes(run: Run, row: Row) -> _Cells:
    group = run.profile
    alone = row.alone.profile
    if group is None or alone is None:
        return {}
    minutes = zip(group.minutes, alone.minutes, strict=False)
    ratios = [together / single if single else None for together, single in minutes]
    lowest = min((ratio for ratio in ratios[1:] if ratio is not None), default=None)
    return {
        "contestant": str(run.contestant),
        "lowest after the first": _UNKNOWN if lowest is None else f"{lowest:.2f}{_verdict(lowest >= 1)}",
        "each minute": " ".join(_number(ratio, ".2f") for ratio in ratios),
    }


def _verdict(holds: bool) -> str:
    return ": holds" if holds else ": MISSED"


def _number(value: float | None, form: str) -> str:
    return _UNKNOWN if value is None else format(value, form)


def _table(title: str, rows: Iterable[_Cells]) -> str:
    filled = [cells for cells in rows if cells]
    if not filled:
        return ""
    lines = [list(filled[0]), *(list(cells.values()) for cells in filled)]
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    lines.insert(1, ["-" * width for width in widths])
    return "\n".join([f"## {title}", "", *(_line(cells, widths) for cells in lines)])


def _line(cells: Sequence[str], widths: Sequence[int]) -> str:
    return "| " + " | ".join(cell.ljust(width) for cell, width in zip(cells, widths, strict=True)) + " |"
