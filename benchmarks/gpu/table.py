"""Show the results, as Markdown that a terminal shows well too."""

from collections.abc import Iterator, Mapping, Sequence
from textwrap import indent

from benchmarks.gpu.results import COLD, WARM, Result, Results, Speed
from benchmarks.gpu.rows import ROWS
from benchmarks.gpu.verdicts import best_speed, our_steady_run, verdicts

_COLUMNS = (
    *("program", "tokens/s", "share", "step", "stage", "batches"),
    *("first step", "whole", "tokens", "GB", "loss before", "after"),
)
_LEGEND = f"""\
{COLD} begins with empty caches, and {WARM} with those that it has left. Tokens are counted without padding.
Rates leave out stalls, and whole times include them. The share is that of the card's rate for a step's bare products.
GB is the peak on the card; with a star, it is only that of a trial's tensors."""


def page(results: Results) -> str:
    """Return a table and the verdicts for each row that has results."""
    lines = [f"# {results.card}", "", _LEGEND]
    for name, row in ROWS.items():
        if programs := results.rows.get(name):
            products = results.products.get(name)
            lines += ["", f"## {name}", "", *aligned([_COLUMNS, *_cells(programs, products)]), ""]
            lines += map(str, verdicts(row, programs))
            lines += _notes(programs)
    return "\n".join(lines) + "\n"


def summary(result: Result) -> str:
    """Return one line on a program that has just ended."""
    parts = [
        f"{each.tokens_per_second:,.0f} tokens/s at {each.step:,} {each.layout or _stage(each)}".strip()
        for each in result.speeds
    ]
    if result.absent:
        parts.append("absent")
    if result.error:
        lines = result.error.splitlines()
        parts.append(f"failed ({lines[0]}): {lines[-1]}")
    return "; ".join(parts)


def _cells(programs: Mapping[str, Result], products: Speed | None) -> Iterator[Sequence[str]]:
    our_speeds = programs.get(our_steady_run(programs), Result()).speeds
    if products:
        programs = {**programs, "bare products": Result(speeds=[products])}
    for name, result in programs.items():
        if result.absent:
            continue
        speed = best_speed(result, our_speeds[0].step if our_speeds else None) or best_speed(result, None)
        yield (
            name,
            _number(speed and speed.tokens_per_second, "{:,.0f}"),
            _number(speed and products and speed.tokens_per_second / products.tokens_per_second, "{:.0%}"),
            _number(speed and speed.step, "{:,}"),
            _stage(speed) if speed else "",
            _batches(speed) if speed else "",
            _number(result.first_step_seconds, "{:.1f} s"),
            _number(result.whole_seconds, "{:.1f} s"),
            _number(result.tokens or None, "{:,}"),
            _number(result.peak_gb, "{:.1f}") or _number(speed and speed.allocated_gb, "{:.1f}*"),
            _number(result.loss_before, "{:.3f}"),
            _number(result.loss_after, "{:.3f}"),
        )


def _stage(speed: Speed) -> str:
    graphs = "" if speed.replayed is None else f"{speed.replayed:.0%} graphs"
    return ", ".join(filter(None, [speed.stage, graphs]))


def _batches(speed: Speed) -> str:
    passes = f", {speed.passes} passes" if speed.passes > 1 else ""
    return speed.layout + passes + (", checkpointed" if speed.recomputes else "")


def _number(value: float | None, form: str) -> str:
    return "" if value is None else form.format(value)


def _notes(programs: Mapping[str, Result]) -> Iterator[str]:
    for name, result in programs.items():
        yield from (f"- {name}: {remark}" for remark in result.remarks)
        if result.absent:
            yield f"- {name} is absent: {', '.join(result.absent)} is not installed"
        if result.error:
            yield f"- {name} has failed:\n\n{indent(result.error, ' ' * 6)}\n"


def aligned(rows: Sequence[Sequence[str]]) -> list[str]:
    """Return the lines of a table, whose first row is its head."""
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    head, *body = (" | ".join(map(str.ljust, row, widths)) for row in rows)
    rule = " | ".join("-" * width for width in widths)
    return [f"| {line} |" for line in (head, rule, *body)]
