"""The picture of the results page: the speed-ups of the race as bars, heat by heat."""

from collections.abc import Sequence

from benchmarks.race.table import Row
from benchmarks.summary.finals import JOB_NAMES, gain_of, groups, label, outcome

__all__ = ["figures"]

_WIDTH = 640  # pixels, as are the following
_TOP = 52
_LEFT = 270
_LINE = 24
_LONGEST_BAR = 310


def figures(rows: Sequence[Row]) -> dict[str, str | int]:
    """Return the values of the template `race.svg`."""
    unit = _LONGEST_BAR / max([1, *(gain_of(run, row) or 0 for row in rows for run in groups(row))])
    lines: list[str] = []
    for row in rows:
        lines.append(f'<text x="16" font-weight="bold">{JOB_NAMES[row.heat.job]}</text>')
        lines.append(_bar("fedgpt2, 1 machine", "1", unit, is_ours=True))
        for run in groups(row):
            width = (gain_of(run, row) or 0) * unit
            lines.append(_bar(label(run, row), outcome(run, row), width, is_ours=run.contestant.is_ours))
    shapes = [f'<g transform="translate(0 {_TOP + index * _LINE})">{line}</g>' for index, line in enumerate(lines)]
    return {"shapes": "\n".join(shapes), "width": _WIDTH, "height": _TOP + len(lines) * _LINE}


def _bar(name: str, value: str, width: float, *, is_ours: bool) -> str:
    colour = "#3b82c4" if is_ours else "#8b949e"
    bar = f'<rect x="{_LEFT}" y="-12" width="{width:.0f}" height="15" fill="{colour}"/>' if width else ""
    return f'<text x="16">{name}</text>{bar}<text x="{_LEFT + width + 6:.0f}">{value}</text>'
