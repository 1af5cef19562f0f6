"""Memory of a validator by number of miners: the anonymous memory must not grow with them.

    python -m tests_integration.stress.validator_memory [--model nano] [--miners 2 32] [--codecs fp32 bf16] [--json]

The validator is the program as it is, over real sockets, its run directory in --folder (on a disk, not tmpfs). The
miners are the miner program too, all in one process, with gradients drawn once. They share the memory of the weights,
because all receive the same ones, so 64 miners of `small` need 2 GB. RssAnon and RssFile of the validator are sampled
every 50 ms; the peaks are medians of --repeats runs; a body is the model in fp32. Exits 1 when the largest number of
miners takes more than 2 bodies of anonymous memory more than the smallest.
"""

import argparse
import asyncio
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import product
from pathlib import Path
from statistics import median
from unittest.mock import patch

import torch
from bittensor.sp_core import Keypair

from benchmarks.bench.report import Row, report
from fedgpt2.batch import Batch
from fedgpt2.config import PRESETS, Axon, Data, MinerConfig, MinerLimits
from fedgpt2.data.sources import open_source
from fedgpt2.event_loop import Stop, run
from fedgpt2.miner import workspace
from fedgpt2.miner.answer_encoding import ComputeResult, describe
from fedgpt2.miner.corpus import RecentData
from fedgpt2.miner.job import MinerContext
from fedgpt2.miner.journal import OrderJournal
from fedgpt2.miner.order_checks import answer_codec
from fedgpt2.miner.program import serve
from fedgpt2.miner.trainer import Trainer
from fedgpt2.model.flat_state import FlatState
from fedgpt2.model.network import Network
from fedgpt2.network.link.blobs import Blob
from fedgpt2.network.link.mirror_download import Downloader
from fedgpt2.protocol.identity.signing import Signer
from fedgpt2.protocol.messages import Contribution, Order
from fedgpt2.protocol.tensors import write_header
from fedgpt2.system.storage.file_systems import memory_backed
from fedgpt2.training import codec
from fedgpt2.training.gradient.strategy import Result
from fedgpt2.training.weights import replica
from fedgpt2.types import WorkId

_VALIDATOR = Path(__file__).resolve().parents[2] / "src" / "validator.py"
_SAMPLE_SECONDS = 0.05
_ALLOWED_BODIES = 2.0
_STEP = 1 << 10  # values between the starts of two miners' gradients in the drawn ones
_KINDS = ("RssAnon", "RssFile", "RssShmem")
_CODECS = {"fp32": (torch.float32, "F32"), "bf16": (torch.bfloat16, "BF16")}


def main() -> int:
    """Measure, print; or serve the miners, in the process started for that."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", default="nano")
    parser.add_argument("--miners", type=int, nargs="+", default=[2, 32])
    parser.add_argument("--codecs", nargs="+", default=list(_CODECS), choices=_CODECS, help="of the gradients")
    parser.add_argument("--rounds", type=int, default=4)
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--folder", type=Path, default=Path("runs"))
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--serve", type=Path, help=argparse.SUPPRESS)
    given = parser.parse_args()
    if given.serve:
        return run(lambda stop: _serve(given.serve, given.model, given.miners[0], stop))
    given.folder.mkdir(parents=True, exist_ok=True)
    if memory_backed(given.folder):
        raise SystemExit(f"{given.folder} is kept in memory: name a folder on a disk with --folder")
    runs = list(product(given.codecs, given.miners))
    turns = [[_measure(given, *each) for each in runs] for _ in range(given.repeats)]
    body = codec.decoded_bytes(PRESETS[given.model].schema())
    rows = [_row(f"{name}-{n}", [turn[i] for turn in turns], body) for i, (name, n) in enumerate(runs)]
    more = {name: _more([row for row in rows if row.name.startswith(name)]) for name in given.codecs}
    notes = [f"{name}: {bodies:.2f} bodies more" for name, bodies in more.items()]
    report("validator-memory", rows, as_json=given.json, notes=[f"{given.model}, anonymous memory", *notes])
    return int(max(more.values()) > _ALLOWED_BODIES)


def _more(rows: Sequence[Row]) -> float:
    return float(rows[-1].extra["anonymous_bodies"]) - float(rows[0].extra["anonymous_bodies"])


def _row(name: str, runs: Sequence[Mapping[str, float]], body: int) -> Row:
    """Medians of a number of runs."""
    peaks = {kind: median(run[kind] for run in runs) for kind in _KINDS}
    bodies = {"anonymous_bodies": round(peaks["RssAnon"] / body, 2), "file_bodies": round(peaks["RssFile"] / body, 2)}
    extra = {f"{kind}_mb": round(value / 1e6, 1) for kind, value in peaks.items()}
    return Row(name, [run["seconds"] for run in runs], peaks["RssAnon"] / 1e6, {**bodies, **extra}, group=name)


def _measure(given: argparse.Namespace, name: str, miners: int) -> dict[str, float]:
    """One run of the validator with so many miners: its seconds, and its largest resident bytes of each kind."""
    with (
        tempfile.TemporaryDirectory(dir=given.folder, prefix="memory-") as folder,
        _miners(Path(folder), given.model, miners) as ports,
    ):
        command = [sys.executable, str(_VALIDATOR), "--device", "cpu", "--axons", *ports, "--rounds", str(given.rounds)]
        command += ["--model.preset", given.model, "--codec.gradient", name, "--dashboard.port", "0"]
        command += [
            "--data.source",
            "sample",
            "--data.max_slots",
            str(miners),
            "--data.windows",
            "1",
            "--checkpoint.keep",
            "1",
        ]
        command += ["--run.eval_windows", "4", "--run.score_windows", "4"]  # losses take time, but no memory by window
        command += ["--data.span", "4", "--run.dir", f"{folder}/run", "--wallet.path", f"{folder}/wallets"]
        command += ["--checkpoint.keep", "1"]
        began = time.monotonic()
        return {**_peaks(command), "seconds": time.monotonic() - began}


def _peaks(command: list[str]) -> dict[str, int]:
    """Largest resident bytes of each kind while a command runs. Raises RuntimeError if it fails."""
    peaks = dict.fromkeys(_KINDS, 0)
    with tempfile.TemporaryFile() as out, subprocess.Popen(command, stdout=out, stderr=subprocess.STDOUT) as process:
        while process.poll() is None:
            status = Path(f"/proc/{process.pid}/status").read_text().splitlines()
            for line in status:
                kind, _, value = line.partition(":")
                if kind in peaks:
                    peaks[kind] = max(peaks[kind], int(value.split()[0]) << 10)
            time.sleep(_SAMPLE_SECONDS)
        out.seek(0)
        said = out.read().decode()
    if process.returncode:
        raise RuntimeError(f"the validator ended with {process.returncode}: {said}")
    print(said, file=sys.stderr)
    return peaks


@contextmanager
def _miners(folder: Path, model: str, count: int) -> Iterator[list[str]]:
    """Start the miners in a process of their own; gives their ports."""
    command = [sys.executable, __file__, "--serve", str(folder / "miners"), "--model", model, "--miners", str(count)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            lines = [process.stdout.readline() if process.stdout else "" for _ in range(count)]
            yield [line.strip() for line in lines]
        finally:
            process.terminate()


class _Prepared:
    """A strategy and encoder without work: each miner's gradient is another part of the same random numbers."""

    def __init__(self, drawn: Mapping[str, torch.Tensor], start: int) -> None:
        """`drawn`: the random numbers in each codec."""
        self._drawn = drawn
        self._start = start

    def __call__(self, model: Network, batch: Batch, *, out: FlatState, stop: threading.Event) -> Result:
        """As `Strategy` says, but nothing is written."""
        return Result(0.0, batch.n_tokens)

    def encode(
        self, order: Order, work_id: WorkId, result: ComputeResult, gradient: FlatState
    ) -> tuple[Contribution, Blob]:
        """As `AnswerEncoder` says."""
        name = answer_codec(order, gradient.schema).name
        values = self._drawn[name][self._start : self._start + gradient.flat.numel()]
        blob = Blob.of(name, write_header(gradient.schema, _CODECS[name][1]), values.view(torch.uint8).numpy().data)
        return describe(order, work_id, result, blob.ref), blob


async def _serve(folder: Path, model: str, count: int, stop: Stop) -> int:
    shared = FlatState(PRESETS[model].schema())
    values = torch.randn(shared.flat.numel() + count * _STEP, generator=torch.Generator().manual_seed(0)).mul_(1e-3)
    drawn = {name: values.to(kind) for name, (kind, _) in _CODECS.items()}
    corpus = RecentData(open_source(Data(source="sample")))
    with patch.object(workspace, "allocate", lambda *_: shared), patch.object(replica, "allocate", lambda *_: shared):
        await asyncio.gather(*(_one(folder, number, drawn, corpus, stop) for number in range(count)))
    return 0


async def _one(folder: Path, number: int, drawn: Mapping[str, torch.Tensor], corpus: RecentData, stop: Stop) -> int:
    signer = Signer(Keypair.create_from_seed(number.to_bytes(32, "big")))
    prepared = _Prepared(drawn, number * _STEP)
    context = MinerContext(
        signer, corpus, Trainer(torch.device("cpu"), prepared), prepared, Downloader(MinerLimits(), print)
    )
    journal = OrderJournal(folder / str(number))

    def say(line: str) -> None:
        if line.startswith("listening on"):
            print(line.split()[2].rpartition(":")[2], flush=True)

    return await serve(MinerConfig(axon=Axon(port=0)), context, journal, stop, say)


if __name__ == "__main__":
    sys.exit(main())
