"""Run `fedgpt2 train` as the README gives it: first with empty caches, and then with those that this run has left."""

import os
import re
import shlex
import shutil
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

from benchmarks import ROOT
from benchmarks.gpu.bench import Bench
from benchmarks.gpu.programs import PeakMemory, Program, compiler_caches, empty_folder, search_path
from benchmarks.gpu.records import Record, Records, like_the_last, steady_speed, steps_in, training_seconds
from benchmarks.gpu.results import COLD, WARM, Result
from benchmarks.gpu.rows import SEQUENCE, Row
from fedgpt2.data.disk_cache import Store
from fedgpt2.data.preparation.prepared_file import PreparedSource

_STOP_SECONDS = 60.0  # from a Ctrl-C to the kill
_LONGEST = 6 * 3600.0  # seconds, for a row without a limit
_LOSS_AFTER_STOP = re.compile(r"weights after round [\d,]+ have a validation loss of (\d+\.\d+)")  # it is in no record
_SETTLED_SECONDS = 12.0  # of compiled rounds with one step size, after which a quick run is stopped
_QUICK_SECONDS = 120.0  # from its first round, after which it is stopped in any stage; a Ctrl-C ends its compiling too


def train_twice(bench: Bench, row: Row, *, is_quick: bool) -> None:
    """Measure and keep the cold and the warm run. `is_quick`: stop each as soon as `has_shown_its_rate`."""
    caches = empty_folder(bench.work / f"{row.name}.caches")
    try:
        for name in (COLD, WARM):
            bench.say(f"{row.name}: {name} trains")
            _train(bench, row, name, caches, is_quick=is_quick)
    finally:
        shutil.rmtree(caches, ignore_errors=True)


def has_shown_its_rate(rounds: Sequence[Record], seconds: Sequence[float]) -> bool:
    """Whether a run has been compiled for long enough, or has had the time for it. `seconds`: when each round came."""
    if not rounds:
        return False
    settled = like_the_last(rounds) if rounds[-1].get("stage") == "compiled" else []
    return sum(map(training_seconds, settled)) >= _SETTLED_SECONDS or seconds[-1] - seconds[0] >= _QUICK_SECONDS


def _train(bench: Bench, row: Row, name: str, caches: Path, *, is_quick: bool) -> None:
    """Run our command, stop it after the row's seconds at the latest, and keep its result."""
    arguments = ["fedgpt2", "train", *words_of(train_flags(bench, row))]
    variables = {**compiler_caches(caches), "FEDGPT2_DATA__CACHE": str(caches / "data")}
    memory = PeakMemory(bench.card)
    with start(bench, f"{row.name}.{name}", ["-m", *arguments], variables) as program:
        records = Records(program, bench.out / f"{row.name}.{name}.rounds.jsonl")

        def watch() -> None:
            memory.look()
            records.look()

        def has_enough() -> bool:
            watch()
            is_ending = sum(each["tokens"] for each in records.rounds) >= row.tokens
            return is_quick and not is_ending and has_shown_its_rate(records.rounds, records.seconds)

        remarks = []
        if not program.wait(row.seconds or _LONGEST, has_enough):
            remarks.append(f"stopped by Ctrl-C after {program.seconds:.0f} s")
            program.interrupt()
            program.wait(program.seconds + _STOP_SECONDS, watch)
        result = Result(command=shlex.join(arguments), peak_gb=memory.gb, error=program.error(), remarks=remarks)
        result.whole_seconds = None if result.error else program.seconds
        records.look()
        if records.rounds:
            real_share = _real_share(caches / "data") if row.data == "conversations" else 1.0
            if real_share is None:
                remarks.append("the share of padding is unknown, and counts as tokens")
            result.real_share = real_share or 1.0
            result.planned_tokens = round(row.tokens * result.real_share)
            _add_records(result, records.rounds, records.seconds)
            if late := _LOSS_AFTER_STOP.search(program.output()):
                result.loss_after = float(late[1])
        bench.keep(row, name, result)


def start(bench: Bench, name: str, words: Sequence[str], variables: Mapping[str, str] | None = None) -> Program:
    """Start Python with these `words` in an empty folder, which also has the wallets, cache and privacy account.

    `variables` may name other places.
    """
    folder = empty_folder(bench.work / name)
    usual = {
        "PYTHONPATH": search_path(search_path(os.environ.get("PYTHONPATH", ""), ROOT / "src"), ROOT),
        "FEDGPT2_WALLET__PATH": str(folder / "wallets"),
        "FEDGPT2_DATA__CACHE": str(folder / "cache"),
        "XDG_STATE_HOME": str(folder / "state"),
    }
    return Program([sys.executable, *words], folder, bench.out / f"{name}.log", {**usual, **(variables or {})})


def train_flags(bench: Bench, row: Row) -> dict[str, object]:
    """Return the settings of our command for a row, by the names of their flags."""
    data = bench.inputs.data(row)
    flags: dict[str, object] = {"data.source": data / "train.jsonl"}
    if (data / "test.jsonl").exists():
        flags["data.held_out"] = data / "test.jsonl"
    if row.shape:
        flags["model.init"] = bench.inputs.model(row.shape)
    if row.rank:
        flags["lora.rank"] = row.rank
    if row.sequence != SEQUENCE and not row.shape:
        flags["model.preset"] = "x".join(map(str, [*row.gpt2, row.sequence]))
    if row.sequence != SEQUENCE and row.data == "text":
        flags["data.seq_len"] = row.sequence
    return flags | {"tokens": row.tokens, "device": bench.card.device, "run.dir": "run", "validator.host": "127.0.0.1"}


def words_of(flags: Mapping[str, object]) -> list[str]:
    """Return flags as the words of a command."""
    return [word for name, value in flags.items() for word in (f"--{name}", str(value))]


def _add_records(result: Result, rounds: Sequence[Record], seconds: Sequence[float]) -> None:
    real_share = result.real_share
    result.first_step_seconds = seconds[0]
    result.rounds = [(steps_in(record), round(real_share * record["tokens"])) for record in rounds]
    result.tokens = sum(tokens for _, tokens in result.rounds)
    result.speeds = [steady_speed(rounds, real_share)]
    losses = [record["val_loss"] for record in rounds]
    result.curve = [(at, loss) for at, loss in zip(seconds, losses, strict=True) if loss is not None]
    result.loss_before = rounds[0]["initial_val_loss"]
    result.loss_after = result.curve[-1][1] if result.curve else None


def _real_share(cache: Path) -> float | None:
    """Return the tokens of conversations for each token that the records count.

    The records include padding, and count a very long conversation as one sequence of the usual length.
    """
    for path in cache.glob("text/packed/*"):
        with path.open("rb") as file:
            source = PreparedSource.open(file, path, Store(cache, 0))
        if source and (packing := source.header.account.packing):
            real = (packing.sequences + packing.further_rows) * (packing.seq_len + 1) - packing.padding
            return real / (packing.sequences * packing.seq_len)
    return None
