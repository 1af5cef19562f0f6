"""Run `fedgpt2 train` as the README gives it, and read its figures from its records."""

import json
import os
import re
import shlex
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, TypeAlias

from benchmarks import ROOT
from benchmarks.gpu.bench import Bench
from benchmarks.gpu.programs import PeakMemory, Program, empty_folder, search_path
from benchmarks.gpu.results import OURS, Result, Speed
from benchmarks.gpu.rows import SEQUENCE, Row
from fedgpt2.data.disk_cache import Store
from fedgpt2.data.preparation.prepared_file import PreparedSource

Record: TypeAlias = dict[str, Any]  # a line of rounds.jsonl

_STOP_SECONDS = 60.0  # from a Ctrl-C to the kill
_LONGEST = 6 * 3600.0  # seconds, for a row without a limit
_LOSS_AFTER_STOP = re.compile(r"weights after round [\d,]+ have a validation loss of (\d+\.\d+)")  # it is in no record
_STEADY_SHARE = 0.15  # of the time of all rounds: the last ones, which give the steady rate
_STEADY_SECONDS = 8.0


class Records:
    """Follows rounds.jsonl, notes when each line comes, and keeps a copy."""

    def __init__(self, program: Program, copy: Path) -> None:
        self._program = program
        self._path = program.folder / "run" / "rounds.jsonl"
        self._copy = copy
        self._size = 0
        self.rounds: list[Record] = []
        self.seconds: list[float] = []

    def look(self) -> None:
        """Read the lines that are new."""
        if self._path.exists() and (size := self._path.stat().st_size) != self._size:
            self._size = size
            text = self._path.read_text()
            self._copy.write_text(text)
            for line in text.split("\n")[len(self.rounds) : -1]:
                self.rounds.append(json.loads(line))
                self.seconds.append(self._program.seconds)


def train(bench: Bench, row: Row) -> Result:
    """Run our command with an empty cache, and stop it after the row's seconds."""
    name = f"{row.name}.{OURS}"
    arguments = ["fedgpt2", "train", *words_of(train_flags(bench, row))]
    memory = PeakMemory(bench.card)
    with start(bench, name, ["-m", *arguments]) as program:
        records = Records(program, bench.out / f"{name}.rounds.jsonl")

        def watch() -> None:
            memory.look()
            records.look()

        is_stopped = not program.wait(row.seconds or _LONGEST, watch)
        if is_stopped:
            program.interrupt()
            program.wait(program.seconds + _STOP_SECONDS, watch)
        result = Result(command=shlex.join(arguments), peak_gb=memory.gb, error=program.error())
        result.whole_seconds = None if result.error else program.seconds
        records.look()
        real_share = _real_share(program.folder / "cache") if row.data == "conversations" else 1.0

    if records.rounds:
        result.real_share = real_share or 1.0
        result.planned_tokens = round(row.tokens * result.real_share)
        _add_records(result, records.rounds, records.seconds)
        if late := _LOSS_AFTER_STOP.search(program.output()):
            result.loss_after = float(late[1])
        if real_share is None:
            result.remarks.append("the share of padding is unknown, and counts as tokens")
    if is_stopped:
        result.remarks.append(f"stopped by Ctrl-C after {row.seconds or _LONGEST:g} s")
    return result


def start(bench: Bench, name: str, words: Sequence[str]) -> Program:
    """Start Python with these `words` in an empty folder, which also has the wallets, cache and privacy account."""
    folder = empty_folder(bench.work / name)
    variables = {
        "PYTHONPATH": search_path(search_path(os.environ.get("PYTHONPATH", ""), ROOT / "src"), ROOT),
        "FEDGPT2_WALLET__PATH": str(folder / "wallets"),
        "FEDGPT2_DATA__CACHE": str(folder / "cache"),
        "XDG_STATE_HOME": str(folder / "state"),
    }
    return Program([sys.executable, *words], folder, bench.out / f"{name}.log", variables)


def steady_speed(rounds: Sequence[Record], real_share: float = 1.0, enough: float = _STEADY_SECONDS) -> Speed:
    """Return the rate and the step size of the last rounds, in which a run has reached its fastest way.

    Like a rival's, the rate leaves out evaluations and checkpoints, but nothing else between two rounds.
    `real_share`: the tokens without padding, for each token of the records. `enough`: the most seconds that are used.
    """
    wanted = min(enough, _STEADY_SHARE * sum(map(training_seconds, rounds)))
    seconds = 0.0
    tokens = 0
    steps = 0
    for record in reversed(rounds):
        seconds += training_seconds(record)
        tokens += record["tokens"]
        steps += _steps(record)
        if seconds >= wanted:
            break
    return Speed(tokens_per_second=real_share * tokens / seconds, step=round(real_share * tokens / steps))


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
    result.rounds = [(_steps(record), round(real_share * record["tokens"])) for record in rounds]
    result.tokens = sum(tokens for _, tokens in result.rounds)
    result.speeds = [steady_speed(rounds, real_share)]
    losses = [record["val_loss"] for record in rounds]
    result.curve = [(at, loss) for at, loss in zip(seconds, losses, strict=True) if loss is not None]
    result.loss_before = rounds[0]["initial_val_loss"]
    result.loss_after = result.curve[-1][1] if result.curve else None


def training_seconds(record: Record) -> float:
    """Return the time of a round without its evaluation and checkpoint."""
    phases = record["seconds"]
    # an evaluation that ran beside the next round is not within the total
    return float(max(phases["total"] - phases["evaluate"] - phases["checkpoint"], phases["wait"] + phases["snapshot"]))


def _steps(record: Record) -> int:
    found = re.search(r"steps (\d+) to (\d+)", record["miners"][0]["detail"] or "")
    return int(found[2]) - int(found[1]) + 1 if found else 1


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
