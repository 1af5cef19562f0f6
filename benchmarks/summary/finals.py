"""The recorded heats of the race as tables for the README and the results page. They show only what was measured."""

from collections.abc import Iterable, Iterator, Sequence

from benchmarks.race.heats import ALONE, SEED
from benchmarks.race.rivals.recipes import RECIPES
from benchmarks.race.rules import arrival, is_tie, rival_of, speedup
from benchmarks.race.table import Row, Run

JOB_NAMES = {"nano": "pretraining a GPT-2 (7M)", "lora": "LoRA on distilgpt2 (82M)"}
_RIVALS = {"ddp": "DDP", "torchft": "torchft"}
_NO_HEAT = "No heat is recorded."
_UNEQUAL = ("9b0057ba",)  # the commits of heats whose rival had slower matrix kernels than we did


def figures(rows: Sequence[Row]) -> dict[str, str]:
    """Return the values that the templates use. Raises ValueError if the heats of a job are of several commits."""
    for heats in _by_job(rows):
        if len(commits := {row.commit for row in heats}) > 1:
            raise ValueError(f"a job has heats of several commits ({', '.join(sorted(commits))}); keep those of one")
    headings = ("job", "machines", "our speed-up", "that of the best rival")
    duels = (each for heats in _by_job(rows) for row in heats for each in _duels(row))
    return {
        "headline": _table(headings, duels) or _NO_HEAT,
        "heats": "\n\n".join(map(_section, _by_job(rows))) or _NO_HEAT,
    }


def groups(row: Row) -> list[Run]:
    """Return the runs with several machines."""
    return [run for run in row.runs if run.contestant.machines > 1]


def gain_of(run: Run, row: Row) -> float | None:
    """Return the speed-up of a group; None unless it arrived before `train` alone."""
    gain = speedup(run, row)
    return gain if gain is not None and gain >= 1 else None


def outcome(run: Run, row: Row) -> str:
    """Return the speed-up of a group, or the words for one that has none."""
    gain = gain_of(run, row)
    return "slower than one machine" if gain is None else f"{gain:.2f}"


def label(run: Run, row: Row) -> str:
    """Return who trained on what, such as "DDP, 2 machines"."""
    return f"{_name(run, row)}, {run.contestant.machines} machines{_variations(run)}"


def _name(run: Run, row: Row) -> str:
    return "fedgpt2" if run.contestant.is_ours else _RIVALS[RECIPES[row.heat.job].rival]


def _variations(run: Run) -> str:
    contestant = run.contestant
    seed = f", seed {contestant.seed}" if contestant.seed != SEED else ""
    return f"{seed}, {contestant.round_trip} ms" if contestant.round_trip else seed


def _duels(row: Row) -> Iterator[list[str]]:
    """Yield a line for each group of ours that had a rival. The winner is bold."""
    for run in groups(row):
        if not run.contestant.is_ours or (rival := rival_of(run, row)) is None:
            continue
        ours, theirs = outcome(run, row), outcome(rival, row)
        our_gain, their_gain = gain_of(run, row) or 0, gain_of(rival, row) or 0
        if row.commit in _UNEQUAL:
            theirs = "not measured on equal terms"
        else:
            if our_gain and is_tie(our_gain, their_gain):
                ours += ", a tie"
            elif our_gain > their_gain:
                ours = f"**{ours}**"
            elif their_gain > our_gain:
                theirs = f"**{theirs}**"
            theirs += f" ({_name(rival, row)})"
        yield [JOB_NAMES[row.heat.job], f"{run.contestant.machines}{_variations(run)}", ours, theirs]


def _by_job(rows: Sequence[Row]) -> list[list[Row]]:
    jobs = dict.fromkeys(row.heat.job for row in rows)
    return [[row for row in rows if row.heat.job == job] for job in jobs]


def _section(rows: Sequence[Row]) -> str:
    """Return the conditions and the table of the heats of one job."""
    processors = _listed(row.hardware.split(",")[0] for row in rows)
    text = f"This is **{JOB_NAMES[rows[0].heat.job]}**, on {processors}."
    repeats = (speedup(run, row) for row in rows for run in row.runs[1:] if run.contestant == ALONE)
    if errors := _listed(f"{abs(gain - 1):.1%}" for gain in repeats if gain is not None):
        text += f" The time of a second, equal run of `train` alone differed by {errors}."
    headings = ("trained by", "speed-up", "time to the goal", "sent until the stop", "commit")
    return f"{text}\n\n{_table(headings, (_cells(run, row) for row in rows for run in groups(row)))}".strip()


def _listed(values: Iterable[str]) -> str:
    """Join the different values of several heats."""
    return " or ".join(dict.fromkeys(values))


def _cells(run: Run, row: Row) -> list[str]:
    seconds = arrival(run, row.alone.last_loss, row) if gain_of(run, row) else None
    time = "not in time" if seconds is None else f"{seconds:,.0f} s"
    return [label(run, row), outcome(run, row), time, f"{sum(run.sent_bytes) / 1e6:,.0f} MB", row.commit]


def _table(headings: Sequence[str], lines: Iterable[Sequence[str]]) -> str:
    """Return a Markdown table, or nothing if it would have no line."""
    body = [f"| {' | '.join(cells)} |" for cells in lines]
    return "\n".join([f"| {' | '.join(headings)} |", "|---" * len(headings) + "|", *body]) if body else ""
