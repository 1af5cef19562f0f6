"""The results of the race as Markdown tables."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace

from benchmarks.race.heats import Heat
from benchmarks.race.rules import TARGETS, arrival, goal_loss, goal_run, speedup
from benchmarks.race.table import Row, Rows

_MAX_CHECKS = 0.03  # of the rounds' time
_MAX_PLAN_ERROR = 0.15
_UNKNOWN = "-"

_Cells = dict[str, str]  # by the heading of their column


def report(rows: Rows, planned: Mapping[Heat, float]) -> str:
    """Return all tables. `planned`: the speed-ups that `fedgpt2 plan` expects of our groups."""
    ordered = sorted(rows.values(), key=_place)
    finals = [row for row in ordered if not row.heat.trial]
    ours = [row for row in finals if row.heat.is_ours]
    groups = [row for row in ours if row.heat.machines > 1]
    tables = [
        _table("Finals", (_final(row, rows) for row in finals)),
        _table("Our speed-ups", (_claims(row, rows, planned.get(row.heat)) for row in ours)),
        _table("Our rounds", map(_rounds, ours)),
        _table("Tokens against the host alone", (_minutes(row, rows) for row in groups)),
        _table("Trials", (_trial(row) for row in ordered if row.heat.trial)),
    ]
    return "\n\n".join(filter(None, tables)) or "No heat has run on this text."


def _place(row: Row) -> tuple[str, bool, int, bool, str]:
    heat = row.heat
    return heat.job, heat.half, heat.machines, not heat.is_ours, heat.name


def _final(row: Row, rows: Rows) -> _Cells:
    goal = goal_loss(row, rows)
    seconds = arrival(row, rows)
    has_missed = seconds is None and goal is not None and row.last.loss is not None
    overrides = [f"{name}={value}" for name, value in row.result.overrides.items()]
    return {
        "heat": row.heat.name,
        "goal": _number(goal, ".3f"),
        "seconds to it": "did not arrive" if has_missed else _number(seconds, ".0f"),
        "speed-up": _speedup(row, rows),
        **_totals(row),
        "commit": " ".join([row.commit, *overrides]),
    }


def _trial(row: Row) -> _Cells:
    return {"heat": row.heat.name, **_totals(row), "recipe": str(row.result.recipe)}


def _totals(row: Row) -> _Cells:
    return {
        "seconds run": f"{row.last.seconds:.0f}",
        "last loss": _number(row.last.loss, ".3f"),
        "tokens": f"{row.last.tokens:,}",
        "MB sent": f"{sum(row.result.sent_bytes) / 1e6:,.0f}",
    }


def _speedup(row: Row, rows: Rows) -> str:
    gain = speedup(row, rows)
    if gain is None:
        return _UNKNOWN
    return f"{gain:.2f}" if arrival(row, rows) else f"{gain:.2f} at its last loss"


def _claims(row: Row, rows: Rows, planned: float | None) -> _Cells:
    gain = speedup(row, rows)
    target = TARGETS[row.heat.machines]
    profile = row.result.profile
    cells = {
        "heat": row.heat.name,
        "speed-up": _speedup(row, rows),
        "target": f"{target:g}",
        "best rival": _UNKNOWN,
        "plan": _number(planned, ".2f"),
        "screen": _number(profile.screen if profile else None, ".2f"),
    }
    if gain is None:
        return cells
    has_arrived = arrival(row, rows) is not None
    cells["target"] += _verdict(has_arrived and gain >= target)
    rivals = [each for heat, each in rows.items() if not heat.is_ours and replace(heat, contestant="ours") == row.heat]
    if rivals:
        best = max(rivals, key=lambda rival: speedup(rival, rows) or 0)
        is_sooner = has_arrived and gain >= (speedup(best, rows) or 0)
        cells["best rival"] = f"{best.heat.contestant}, {_speedup(best, rows)}{_verdict(is_sooner)}"
    if planned is not None:
        error = planned / gain - 1
        cells["plan"] += f" ({error:+.0%}){_verdict(abs(error) <= _MAX_PLAN_ERROR)}"
    return cells


def _rounds(row: Row) -> _Cells:
    profile = row.result.profile
    if profile is None:
        return {}
    host, *friends = row.result.idle
    return {
        "heat": row.heat.name,
        "waiting for checks": f"{profile.checks:.1%}{_verdict(profile.checks <= _MAX_CHECKS)}",
        "gate": f"{profile.gate:.1%}",
        "host idle": f"{host:.0%}",
        "friends idle": " ".join(f"{share:.0%}" for share in friends),
        "seconds to stop": f"{row.result.stop_seconds:.0f}",
    }


def _minutes(row: Row, rows: Rows) -> _Cells:
    group = row.result.profile
    goal = goal_run(row, rows)
    alone = goal.result.profile if goal else None
    if group is None or alone is None:
        return {}
    minutes = zip(group.minutes, alone.minutes, strict=False)
    ratios = [together / single if single else None for together, single in minutes]
    lowest = min((ratio for ratio in ratios[1:] if ratio is not None), default=None)
    return {
        "heat": row.heat.name,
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
