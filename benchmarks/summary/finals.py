"""The finals of the race as a headline and a table. Both must be true whichever heats have run."""

from collections.abc import Iterator
from dataclasses import replace

from benchmarks.race.heats import CONTESTANTS, JOBS, SEED, Heat, stages
from benchmarks.race.rules import arrival, goal_loss, speedup
from benchmarks.race.table import Row, Rows

__all__ = ["JOB_NAMES", "figures", "finals", "label", "outcome"]

JOB_NAMES = {"nano": "pretraining a GPT-2 (7M)", "lora": "LoRA on distilgpt2 (82M)"}
_NAMES = {"ours": "fedgpt2", "loop": "a plain loop", "ddp": "DDP", "torchft": "torchft"}


def figures(rows: Rows) -> dict[str, str]:
    """Return the values that the templates use."""
    heats = finals(rows)
    lines = []
    for job in JOBS:
        lines.append([f"**{JOB_NAMES[job]}**", *[""] * 8])
        lines += [[label(heat), outcome(heat, rows), *_cells(heat, rows)] for heat in heats if heat.job == job]
    return {
        "headline": "\n".join(_headline(rows)),
        "gaps": _gaps(rows),
        "table": "\n".join(f"| {' | '.join(cells)} |" for cells in lines),
        "processors": " and ".join(sorted({row.hardware.split(",")[0] for row in rows.values()})) or "unknown",
    }


def finals(rows: Rows) -> list[Heat]:
    """Return the finals that are planned or have run."""
    heats = set(rows).union(*stages(JOBS))
    return sorted((heat for heat in heats if not heat.trial), key=_place)


def _place(heat: Heat) -> tuple[int, ...]:
    """Return a key that sorts heats on equal machines together."""
    contestant = CONTESTANTS.index(heat.contestant)
    return heat.half, heat.machines, contestant, heat.round_trip, heat.seed != SEED, heat.seed, JOBS.index(heat.job)


def label(heat: Heat) -> str:
    """Return who trained on what, such as "DDP, 2 machines"."""
    return ", ".join([_NAMES[heat.contestant], _machines(heat), *_variations(heat)])


def outcome(heat: Heat, rows: Rows) -> str:
    """Return the speed-up of a final, or why it has none."""
    if heat not in rows:
        return "not measured"
    row = rows[heat]
    if not _is_scored(row, rows):
        return "not compared"
    gain = speedup(row, rows)
    if gain is None:
        return "did not arrive"
    return f"{gain:.2f}" if arrival(row, rows) else f"{gain:.2f}, did not arrive"


def _is_scored(row: Row, rows: Rows) -> bool:
    return row.last.loss is not None and goal_loss(row, rows) is not None


def _machines(heat: Heat) -> str:
    kind = "half-core machine" if heat.half else "machine"
    return f"1 {kind}" if heat.machines == 1 else f"{heat.machines} {kind}s"


def _variations(heat: Heat) -> list[str]:
    seed = [f"seed {heat.seed}"] if heat.seed != SEED else []
    return [*seed, f"{heat.round_trip} ms"] if heat.round_trip else seed


def _cells(heat: Heat, rows: Rows) -> list[str]:
    if heat not in rows:
        return [""] * 7
    row = rows[heat]
    goal = goal_loss(row, rows)
    seconds = arrival(row, rows)
    overrides = [f"`{name}={value}`" for name, value in row.result.overrides.items()]
    return [
        "" if goal is None else f"{goal:.3f}",
        "" if seconds is None else f"{seconds:,.0f} s",
        f"{row.last.seconds:,.0f} s",
        "" if row.last.loss is None else f"{row.last.loss:.3f}",
        f"{row.last.tokens:,}",
        f"{sum(row.result.sent_bytes) / 1e6:,.0f} MB",
        " ".join([row.commit, *overrides]),
    ]


def _headline(rows: Rows) -> Iterator[str]:
    """Yield a table's line for each of our groups that has run, beside its rivals. The winner is bold."""
    for ours in finals(rows):
        if ours in rows and ours.is_ours and ours.machines > 1:
            field = [replace(ours, contestant=name) for name in ("ours", "ddp", "torchft")]
            gains = {heat: gain for heat in field if heat in rows and (gain := speedup(rows[heat], rows))}
            winner = max(gains, key=gains.__getitem__) if len(gains) > 1 else None
            cells = [_headline_cell(heat, rows, is_winner=heat == winner) for heat in field]
            group = ", ".join([_machines(ours), *_variations(ours)])
            yield f"| {JOB_NAMES[ours.job]} | {group} | {' | '.join(cells)} |"


def _headline_cell(heat: Heat, rows: Rows, *, is_winner: bool) -> str:
    if heat not in finals(rows):
        return ""
    if heat not in rows or (gain := speedup(rows[heat], rows)) is None:
        return outcome(heat, rows)
    number = f"**{gain:.2f}**" if is_winner else f"{gain:.2f}"
    mark = "" if arrival(rows[heat], rows) else " †"
    return f"{number}{mark} ({sum(rows[heat].result.sent_bytes) / 1e6:,.0f} MB)"


def _gaps(rows: Rows) -> str:
    """Return a space and a sentence on the finals that have not run, if there are any."""
    heats = finals(rows)
    missing = sum(heat not in rows for heat in heats)
    return f" The picture marks the {missing} of {len(heats)} runs that we have not measured." if missing else ""
