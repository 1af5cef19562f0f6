"""The finals of the race as a headline and a table. Both must be true whichever heats have run."""

from dataclasses import replace
from itertools import groupby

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
        lines.append([f"**{JOB_NAMES[job]}**", *[""] * 7])
        lines += [[label(heat), outcome(heat, rows), *_cells(heat, rows)] for heat in heats if heat.job == job]
    return {
        "headline": "\n".join([*_claims(rows), *_rivals(rows), *_gaps(rows)]),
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
    return row.last.loss is not None and goal_loss(row.heat, rows) is not None


def _machines(heat: Heat) -> str:
    kind = "half-core machine" if heat.half else "machine"
    return f"1 {kind}" if heat.machines == 1 else f"{heat.machines} {kind}s"


def _variations(heat: Heat) -> list[str]:
    seed = [f"seed {heat.seed}"] if heat.seed != SEED else []
    return [*seed, f"{heat.round_trip} ms"] if heat.round_trip else seed


def _cells(heat: Heat, rows: Rows) -> list[str]:
    if heat not in rows:
        return [""] * 6
    row = rows[heat]
    seconds = arrival(row, rows)
    overrides = [f"`{name}={value}`" for name, value in row.result.overrides.items()]
    return [
        "" if seconds is None else f"{seconds:,.0f} s",
        f"{row.last.seconds:,.0f} s",
        "" if row.last.loss is None else f"{row.last.loss:.3f}",
        f"{row.last.tokens:,}",
        f"{sum(row.result.sent_bytes) / 1e6:,.0f} MB",
        " ".join([row.commit, *overrides]),
    ]


def _claims(rows: Rows) -> list[str]:
    """Return a list item with our best and our worst run for each size of group."""
    ours = [heat for heat in finals(rows) if heat in rows and heat.is_ours and heat.machines > 1]
    scored = [rows[heat] for heat in ours if _is_scored(rows[heat], rows)]
    items = []
    for machines, runs in groupby(scored, key=lambda row: _machines(row.heat)):
        best, *others = sorted(runs, key=lambda row: speedup(row, rows) or 0, reverse=True)
        claim = f"**{machines}** {_claim(best, rows)}"
        items.append(f"- At best, {claim}\n  At worst, they {_claim(others[-1], rows)}" if others else f"- {claim}")
    return items


def _claim(row: Row, rows: Rows) -> str:
    gain = speedup(row, rows)
    job = ", ".join([JOB_NAMES[row.heat.job], *_variations(row.heat)])
    if gain is None:
        return f"were stopped short of the test loss of one alone, in {job}."
    if arrival(row, rows):
        return f"reached the test loss of one alone **{gain:.2f} times as soon**, in {job}."
    return f"were stopped short of one machine's loss, and reached their own **{gain:.2f} times as soon**, in {job}."


def _rivals(rows: Rows) -> list[str]:
    """Return a list item for each of our groups that a rival has raced, whoever has won."""
    scored = [heat for heat in finals(rows) if heat in rows and _is_scored(rows[heat], rows)]
    items = []
    for ours in (heat for heat in scored if heat.is_ours and heat.machines > 1):
        field = [heat for heat in scored if replace(heat, contestant="ours") == ours]
        if len(field) > 1:
            field.sort(key=lambda heat: speedup(rows[heat], rows) or 0, reverse=True)
            places = "; ".join(f"{_NAMES[heat.contestant]} {outcome(heat, rows)}" for heat in field)
            items.append(f"- With {_machines(ours)} in {JOB_NAMES[ours.job]}, the speed-ups were: {places}.")
    return items


def _gaps(rows: Rows) -> list[str]:
    """Return a list item on the finals that have not run, if there are any."""
    heats = finals(rows)
    missing = sum(heat not in rows for heat in heats)
    started = {heat.contestant for heat in heats if heat in rows}
    absent = " or ".join(name for contestant, name in _NAMES.items() if contestant not in started)
    among = f", among them all with {absent}" if absent else ""
    return [f"- We have not measured {missing} of the race's {len(heats)} runs{among}."] if missing else []
