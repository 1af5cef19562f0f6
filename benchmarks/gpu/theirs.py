"""Run the rivals: trials of their speed side by side, and whole jobs one at a time."""

import os
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace

import msgspec

from benchmarks import ROOT
from benchmarks.gpu.bench import Bench
from benchmarks.gpu.programs import PeakMemory, Program, compiler_caches, empty_folder, search_path
from benchmarks.gpu.results import COLD, Result, Speed
from benchmarks.gpu.rivals.order import FLAT, PADDED, Order, facts_in
from benchmarks.gpu.rows import Row

_LONGEST = 6 * 3600.0  # seconds of a whole job
_FRUGAL_FIRST = ("unsloth", "liger", "compiled", "graphed", "plain")  # whoever has had its turn makes room on the card


@dataclass(frozen=True)
class Entry:
    """A rival in a row, with one learning rate."""

    row: Row
    rival: str
    rate: float

    @property
    def name(self) -> str:
        """Its name in the table."""
        return self.rival if self.row.shape else f"{self.rival}-{self.rate:g}"

    @property
    def is_static(self) -> bool:
        """Whether it is compiled for one shape. For conversations, that takes flat rows of one length."""
        return self.rival == "graphed" or (self.rival == "compiled" and self.row.data != "conversations")

    @property
    def gb(self) -> float:
        """What it holds on the card while it gets ready for a trial. Static shapes are compiled with whole steps."""
        return self.row.step_gb if self.is_static else self.row.gb


@dataclass(frozen=True, kw_only=True)
class Trial:
    """How the rivals' speeds are measured."""

    steps: Sequence[int]  # tokens; if empty, those of our last steps
    layouts: Sequence[str]  # of conversations
    timed_seconds: float
    ready_seconds: float  # that a rival has to get ready, and again for each size in its turn
    share_of_card: float  # that the waiting rivals may hold together


def try_out(bench: Bench, entries: Sequence[Entry], trial: Trial) -> None:
    """Let as many rivals as fit get ready at the same time. Then each has the idle machine for its timed steps."""
    in_turn = sorted(entries, key=lambda entry: (-entry.row.gb, _FRUGAL_FIRST.index(entry.rival)))
    for group in groups_of(in_turn, trial.share_of_card * bench.card.gb, os.cpu_count() or 1):
        bench.say(f"{len(group)} of the rivals load and compile")
        with ExitStack() as running:
            orders = {entry: _trial_order(bench, entry, trial) for entry in group}
            programs = {entry: running.enter_context(start(bench, entry, orders[entry])) for entry in group}
            for entry, program in list(programs.items()):
                if not _tells(program, "ready", trial.ready_seconds):
                    bench.keep(entry.row, entry.name, _result(program))
                    programs.pop(entry).kill()

            for entry, program in programs.items():
                order = orders[entry]
                # each size may have to be compiled, with static shapes or after a failed warm-up
                seconds = len(order.steps) * (trial.ready_seconds + len(order.layouts) * trial.timed_seconds)
                program.go_on()
                _tells(program, "done", program.seconds + seconds)
                bench.keep(entry.row, entry.name, _result(program))
                program.kill()


def groups_of(entries: Sequence[Entry], gb: float, cores: int) -> Iterator[list[Entry]]:
    """Divide the entries into groups that hold at most `gb` on the card, and have a core for each."""
    group: list[Entry] = []
    for entry in entries:
        if group and (len(group) == cores or 0 < gb < sum(each.gb for each in [*group, entry])):
            yield group
            group = []
        group.append(entry)
    if group:
        yield group


def train(bench: Bench, entry: Entry) -> Result:
    """Let a rival do the whole job as our cold run did, in the layout that was fastest in its trial."""
    row = entry.row
    ours = bench.result(row, COLD)
    tried = bench.result(row, entry.name).speeds
    layout = max(tried, key=lambda speed: speed.tokens_per_second).layout if tried else PADDED
    # In fine-tuning, a rival ends where our run was stopped. In pretraining, it sets the goal for ours.
    follows_ours = bool(row.shape and ours.tokens)
    order = replace(
        order_for(bench, entry),
        layouts=[layout],
        steps=steps_like(ours.rounds, ours.tokens if follows_ours else row.tokens, row.step),
        planned_tokens=ours.planned_tokens if follows_ours else row.tokens,
    )
    memory = PeakMemory(bench.card)
    with start(bench, entry, order) as program:
        program.wait(_LONGEST, memory.look)
        result = _result(program)
        result.whole_seconds = None if result.error or result.absent else program.seconds
    result.peak_gb = memory.gb
    result.speeds = [*tried, *result.speeds]
    return result


def steps_like(rounds: Sequence[tuple[int, int]], tokens: int, usual: int) -> list[int]:
    """Return steps with so many `tokens` in all, which grow as those of our `rounds`, and then stay like the last.

    `usual`: the size of all steps if there are no rounds.
    """
    ours = (round(total / steps) for steps, total in rounds for _ in range(steps))
    sizes = []
    size = usual
    while tokens > 0:
        size = next(ours, size)
        sizes.append(min(size, tokens))
        tokens -= size
    return sizes


def order_for(bench: Bench, entry: Entry) -> Order:
    """Return the order for a whole job, without its steps."""
    row = entry.row
    return Order(
        rival=entry.rival,
        is_trial=False,
        is_static=entry.is_static,
        model=str(bench.inputs.model(row.shape)) if row.shape else "",
        gpt2=list(row.gpt2),
        data=str(bench.inputs.data(row)),
        sequence=row.sequence,
        rank=row.rank,
        rate=entry.rate,
        layouts=[PADDED],
        steps=[],
        small_pass=row.small_pass,
    )


def _trial_order(bench: Bench, entry: Entry, trial: Trial) -> Order:
    row = entry.row
    layouts = [PADDED]
    if row.data == "conversations":
        layouts = [FLAT] if entry.is_static else list(trial.layouts)
    return replace(
        order_for(bench, entry),
        is_trial=True,
        layouts=layouts,
        steps=list(trial.steps) or [bench.steady_step(row)],
        timed_seconds=trial.timed_seconds,
        hurry_after=0.6 * trial.ready_seconds,
    )


def start(bench: Bench, entry: Entry, order: Order, module: str = "benchmarks.gpu.rivals") -> Program:
    """Start a rival's `module` in an empty folder, with its own interpreter and libraries."""
    name = f"{entry.row.name}.{entry.name}{'.trial' if order.is_trial else ''}"
    folder = empty_folder(bench.work / name)
    order.write(folder)
    prefix = f"BENCH_GPU_{entry.rival.upper()}"
    given_path = os.environ.get(f"{prefix}_PYTHONPATH", os.environ.get("PYTHONPATH", ""))
    variables = {"PYTHONPATH": search_path(given_path, ROOT)}
    if order.is_trial:
        variables["TORCHINDUCTOR_COMPILE_THREADS"] = "4"  # each would otherwise start a process for every core
    else:  # its whole time is compared with that of our cold run
        variables |= compiler_caches(folder)
    python = os.environ.get(f"{prefix}_PYTHON", sys.executable)
    return Program([python, "-m", module], folder, bench.out / f"{name}.log", variables)


def _tells(program: Program, fact: str, until: float) -> bool:
    """Wait for a `fact`, at most `until` so many seconds after the start. Return whether a living rival told it."""

    def has_told() -> bool:
        return fact in facts_in(program.folder)

    return not program.wait(until, has_told) and has_told()


def _result(program: Program) -> Result:
    facts = facts_in(program.folder)
    return Result(
        absent=facts.get("absent", []),
        error="" if "done" in facts else program.error(),
        remarks=[f"no time was left to try {layout} batches" for layout in facts.get("untried", [])],
        speeds=msgspec.convert(facts.get("speeds", []), list[Speed]),
        first_step_seconds=facts["first_step_at"] - program.began if "first_step_at" in facts else None,
        loss_before=facts.get("loss_before"),
        loss_after=facts.get("loss_after"),
        tokens=facts.get("tokens", 0),
    )
