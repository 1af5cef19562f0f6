"""The README's picture: the speed-ups of the race as bars, with a column for each job."""

from dataclasses import replace

from benchmarks.race.heats import JOBS, Heat
from benchmarks.race.rules import arrival, speedup
from benchmarks.race.table import Rows
from benchmarks.summary.finals import JOB_NAMES, finals, label, outcome

__all__ = ["figures"]

_LETTER = 7  # pixels, as are the following
_TOP = 76
_COLUMN = 290
_LINE = 24
_LONGEST_BAR = 155


def figures(rows: Rows) -> dict[str, str | int]:
    """Return the values of the template `race.svg`. A contestant gets a line once it has run a final of any job."""
    heats = [heat for heat in finals(rows) if heat in rows]
    lines = {label(heat): heat for heat in heats}
    unit = _LONGEST_BAR / max([1, *(speedup(rows[heat], rows) or 0 for heat in heats)])
    left = 40 + _LETTER * max([20, *map(len, lines)])
    columns = {job: left + index * _COLUMN for index, job in enumerate(JOBS)}
    shapes = [f'<text x="{x}" y="{_TOP - _LINE}">{JOB_NAMES[job]}</text>' for job, x in columns.items()]
    for index, (name, heat) in enumerate(lines.items()):
        y = _TOP + index * _LINE
        shapes.append(f'<text x="16" y="{y}">{name}</text>')
        shapes += [_bar(replace(heat, job=job), rows, x, y, unit) for job, x in columns.items()]
    return {"shapes": "\n".join(shapes), "width": left + len(JOBS) * _COLUMN, "height": _TOP + len(lines) * _LINE}


def _bar(heat: Heat, rows: Rows, x: int, y: int, unit: float) -> str:
    gain = speedup(rows[heat], rows) if heat in rows else None
    if gain is None:
        return f'<text x="{x}" y="{y}" font-style="italic">{outcome(heat, rows)}</text>'
    width = round(gain * unit)
    colour = "#3b82c4" if heat.is_ours else "#8b949e"
    fill = colour if arrival(rows[heat], rows) else "none"
    bar = f'<rect id="{heat.name}" x="{x}" y="{y - 12}" width="{width}" height="15" fill="{fill}" stroke="{colour}"/>'
    return f'{bar}\n<text x="{x + width + 6}" y="{y}">{outcome(heat, rows)}</text>'
