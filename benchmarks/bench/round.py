"""`bench round`: compare the time of whole rounds with the time to compute their gradients.

`fedgpt2` is a real validator and real miners on this machine, with one thread per miner. `compute` is as many processes
that only compute the gradients of the same windows. The two alternate: a validator starts, runs some rounds and ends;
then the gradients of the same rounds are computed.
"""

import json
import tempfile
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import Any

import numpy as np

from benchmarks.bench.report import Row, ratios, report
from benchmarks.bench.settings import RoundBenchSettings
from benchmarks.bench.worker import Worker, memory
from fedgpt2.config import Data, Model, Optimizer, Run
from fedgpt2.data.corpus import Corpus
from fedgpt2.data.sources import open_corpus
from fedgpt2.errors import SetupError
from fedgpt2.model_spec import ModelSpec
from fedgpt2.reporting.observe.formatting import many
from fedgpt2.system.free_ports import free_ports
from fedgpt2.system.launch.local_miners import LOCAL, start_miner
from fedgpt2.system.launch.process_group import ProcessGroup
from fedgpt2.training.optim.server_optimizer import state_bytes

_WORKER = "benchmarks.bench.compute_worker"
_ROUNDS = 3  # rounds measured per turn; one more runs before them, in which the validator fills its caches
_LONGEST = 256  # most tokens of a window
_POLL_SECONDS = 0.05  # between reads of a validator's memory
_CLOSING_SECONDS = 30.0  # time for an interrupted validator to write its last checkpoint

Round = dict[str, Any]  # a line of rounds.jsonl


def run(settings: RoundBenchSettings) -> int:
    """Run the benchmark and print the results; return the exit code. Raises UsageError for an unknown preset."""
    shape = Model(settings.preset).shape
    length = min(_LONGEST, shape.block_size)
    data = Data(source="sample", seq_len=length, windows=settings.tokens // length, span=1, max_slots=8, max_pages=16)
    corpus = open_corpus(data, shape.block_size, Run().seed)
    flags = (
        *("--model.preset", settings.preset, "--data.windows", str(data.windows), "--data.seq_len", str(length)),
        *("--data.span", "1", "--data.max_slots", str(data.max_slots), "--data.max_pages", str(data.max_pages)),
        *("--optimizer.horizon", str((_ROUNDS + 1) * settings.repeats)),
    )
    rounds: list[Round] = []
    alone: list[float] = []
    with tempfile.TemporaryDirectory() as name, ExitStack() as stack:
        crowd = stack.enter_context(federation(Path(name), settings.miners, "--run.threads", "1"))
        workers = [
            stack.enter_context(Worker.start("compute", _WORKER, "fedgpt2", settings.preset, "1"))
            for _ in range(settings.miners)
        ]
        peak = 0.0
        for turn in range(1, settings.repeats + 1):
            stay = crowd.train("bench", *flags, "--rounds", str(turn * (_ROUNDS + 1)))
            peak = max(peak, stay.peak_mb)
            first, *others = stay.rounds[-_ROUNDS - 1 :]
            _compute(workers, corpus, data.windows, first["round"], crowd.folder)
            alone += [_compute(workers, corpus, data.windows, row["round"], crowd.folder) for row in others]
            rounds += others
        peaks = {"validator_peak_mb": round(peak, 1), "miner_peak_mb": round(crowd.miner_peak_mb(), 1)}
        compute = Row("compute", alone, max(float(worker("memory")["peak_mb"]) for worker in workers))
    phases = [phase for phase in rounds[0]["seconds"] if phase != "total"]
    extra = {f"{phase}_s": round(median(row["seconds"].get(phase, 0.0) for row in rounds), 4) for phase in phases}
    ours = Row("fedgpt2", [row["seconds"]["total"] for row in rounds], max(peaks.values()), extra | peaks)
    notes = [*_notes(ours, compute, rounds, settings), _state_note(shape.spec())]
    report("round", [ours, compute], as_json=settings.json, notes=notes)
    return 0


@dataclass(frozen=True)
class ValidatorRun:
    """The records of all rounds in a run directory, and the peak memory (MB) of the validator that ran there last."""

    rounds: list[Round]
    peak_mb: float


@dataclass(frozen=True)
class Federation:
    """Running miners, which listen on `ports`. `folder` holds wallets/, miners/ (their receipts), logs/ and runs/."""

    folder: Path
    processes: ProcessGroup
    ports: tuple[int, ...]

    def train(self, run: str, *flags: str, miners: int = 0, seconds: float = 0.0, limit: float = 600.0) -> ValidatorRun:
        """Run a validator in the run directory `run`, with the first `miners` miners (0: all), until it ends.

        `seconds`: interrupt the validator after this time, if not 0. Raises SetupError if the validator fails, or
        still runs 30 seconds after the interrupt; without `seconds`, if it still runs after `limit` seconds.
        """
        ports = self.ports[: miners or None]
        crowd = ("--axons", *map(str, ports), "--round.min_miners", str(len(ports)))
        wallet = ("--wallet.path", str(self.folder / "wallets"), "--wallet.name", "validator")
        where = (*wallet, "--run.dir", str(self.run(run)), "--log.format", "lines")
        self.processes.start("validator", "fedgpt2", ("validator", *LOCAL, *where, *crowd, *flags))
        began, asked, peak = time.monotonic(), False, 0.0
        while (code := self.processes.wait("validator", _POLL_SECONDS)) is None:
            peak = max(peak, memory(self.processes.pid("validator"))["peak_mb"])
            spent = time.monotonic() - began
            if seconds and spent > seconds and not asked:
                self.processes.interrupt("validator")
                asked = True
            if spent > (seconds + _CLOSING_SECONDS if seconds else limit):
                raise SetupError(f"the validator did not end in time; its logs: {self.processes.log('validator')}")
        if code:
            raise SetupError(f"the validator ended: {self.processes.last_error('validator')}")
        lines = (self.run(run) / "rounds.jsonl").read_text().splitlines()
        return ValidatorRun([json.loads(line) for line in lines], peak)

    def miner_peak_mb(self) -> float:
        """Return the largest peak of resident memory of any miner, in MB of 10^6 bytes."""
        pids = [self.processes.pid(f"miner-{number}") for number in range(1, len(self.ports) + 1)]
        return max(memory(pid)["peak_mb"] for pid in pids)

    def run(self, name: str) -> Path:
        """Return the path of the run directory `name`."""
        return self.folder / "runs" / name


@contextmanager
def federation(folder: Path, miners: int, *flags: str) -> Iterator[Federation]:
    """Start `miners` miners with `flags`, on free ports; all processes are stopped at the end of the `with` block."""
    ports = free_ports(miners)
    with ProcessGroup(folder / "logs") as processes:
        for number, port in enumerate(ports, 1):
            start_miner(processes, folder, number, port, *flags)
        yield Federation(folder, processes, ports)


def _compute(workers: Sequence[Worker], corpus: Corpus, windows: int, number: int, folder: Path) -> float:
    """Compute the gradients of a round with all workers at the same time; returns the seconds."""
    paths = [folder / f"windows-{slot}.npy" for slot in range(len(workers))]
    for slot, path in enumerate(paths):
        np.save(path, corpus.batch(corpus.assign(number, slot, windows)).tokens)
    with ThreadPoolExecutor(len(workers)) as pool:
        start = time.perf_counter()
        list(pool.map(lambda worker, path: worker("gradient", path=str(path)), workers, paths))
        return time.perf_counter() - start


def _notes(ours: Row, compute: Row, rounds: Sequence[Round], settings: RoundBenchSettings) -> list[str]:
    times = ratios([ours, compute])
    step = median(row["seconds"]["step"] for row in rounds)
    gradient = median(compute.seconds) / settings.miners  # seconds, if all miners computed one together
    spans = [(each["committed"] - each["sent"], row["seconds"]["total"]) for row in rounds for each in row["miners"]]
    return [
        f"{many(settings.miners, 'miner')} of one thread, {settings.tokens:,} tokens each; {len(rounds)} rounds",
        f"miners compute in {median(own / total for own, total in spans):.0%} of the time",
        f"a round takes {times['fedgpt2/compute']:.2f}x its computing alone",
        f"the optimizer's step takes {step / gradient:.2f}x the time of a gradient over {settings.tokens:,} tokens, "
        f"the loss gate {median(row['seconds']['gate'] for row in rounds) / gradient:.2f}x",
    ]


def _state_note(spec: ModelSpec) -> str:
    """Return a line that compares the size of the optimizer's state with that of AdamW."""
    ours, adamw = (state_bytes(Optimizer(name=name), spec) / 1e6 for name in (Optimizer().name, "adamw"))
    return f"the optimizer's state takes {ours:,.0f} MB, AdamW's {adamw:,.0f} MB"
