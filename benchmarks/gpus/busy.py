"""Project how much sooner the README's validator and miners reach a loss than one bare A100; it needs no GPU.

    python -m benchmarks.gpus.busy [--miners 5 --sharing] [--json] [-- FLAGS of the validator]
    python -m benchmarks.gpus.busy --speeds 4000 16000 64000 -- --aggregation.rule mean

The real programs train `small` with default flags on emulated GPUs, for some rounds at each stage of the batch schedule
of 2.5B tokens. They read parquet files, and sign, hash, copy and audit everything at its real size. The host's time is
measured; the device's is a projection from its counted work. benchmarks/README.md has the method and its assumptions.

It holds if a miner on each of three, five or eight GPUs would be 2.2, 3.2 or 4.1 times as fast. Beside a validator with
a GPU of its own, two miners must reach 1.5 and four 2.2. With `--speeds`, each miner must compute for 80 % of the time.
Eight miners need Linux, 20 GB of memory and 20 GB of disk.
"""

import argparse
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import asdict
from pathlib import Path
from typing import Any

from pyarrow.parquet import ParquetFile
from tests.data.refinedweb import rows, shard

import fedgpt2
from benchmarks import ROOT
from benchmarks.bench.report import commit, hardware
from benchmarks.gpus.busy_report import (
    A100,
    GOAL,
    STAGES,
    WARM_UP,
    Event,
    Setup,
    lines,
    project,
    proportional_bytes,
    rounds_of,
)
from fedgpt2.config import Model, ValidatorConfig
from fedgpt2.config.defaults import resolve
from fedgpt2.model.tokenizer.gpt2 import GPT2_TOKENIZER
from fedgpt2.system.free_ports import free_ports

TARGETS = {(2, 3): 1.5, (4, 5): 2.2, (3, 3): 2.2, (5, 5): 3.2, (8, 8): 4.1}  # by the numbers of miners and of GPUs
SHARE = 0.8
SETTLING = 3  # rounds after the jump to a new stage, in which the planner adapts the orders
# row groups of a file, rows of a group, and about 600 tokens a row, as in RefinedWeb
GROUPS = 10
ROWS = 1000
SENTENCES = 22
_LONGEST_ROUND = 300.0  # seconds; then the benchmark gives up


def main() -> int:
    """Measure, print; 0 when it holds."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--miners", type=int, default=2, help="each as fast as an A100")
    parser.add_argument("--speeds", type=float, nargs="+", help="instead: tokens a second of each miner")
    parser.add_argument("--sharing", action="store_true", help="put the first miner on the validator's GPU")
    parser.add_argument("--cores", type=int, default=8, help="that each program is assumed to have")
    parser.add_argument("--model", default="small")
    parser.add_argument("--rounds", type=int, default=8, help="at each of the five stages")
    parser.add_argument("--files", type=int, default=24, help="of text, with 6M tokens each")
    parser.add_argument("--folder", type=Path, help="for the run's temporary files, on the disk to be measured")
    parser.add_argument("--json", action="store_true")
    parser.add_argument("flags", nargs="*", help="FLAGS of the validator; the audits must stay on")
    given = parser.parse_args()
    speeds = given.speeds or [A100] * given.miners
    if min(speeds, default=0) <= 0 or given.rounds < 1 or min(given.files, given.cores) < 2:
        parser.error("--miners, --speeds and --rounds must be above 0, and --files and --cores at least 2")
    document: dict[str, Any] = {"bench": "busy", "commit": commit(), "hardware": hardware(), "speeds": speeds}
    document |= {"gpus": len(speeds) + (not given.sharing), "cores": given.cores}
    with tempfile.TemporaryDirectory(dir=given.folder) as name:
        folder = Path(name).resolve()
        write_text(folder / "text", given.files)
        document |= measure(folder, speeds, given)
    document["holds"] = holds(document)
    print(json.dumps(document, indent=2) if given.json else "\n".join(lines(document)))
    return 0 if document["holds"] else 1


def write_text(folder: Path, files: int) -> None:
    """Write parquet files shaped like those of RefinedWeb."""
    folder.mkdir()
    for number in range(files):
        documents = rows(number * GROUPS * ROWS, GROUPS * ROWS, SENTENCES)
        (folder / f"{number:05d}.parquet").write_bytes(shard(documents, [ROWS] * GROUPS))
    os.sync()  # else the disk would write them during the measurement


def token_seconds(file: Path) -> float:
    """Measure the CPU time of reading and tokenising, for one token. The programs do all of it while they warm up."""
    GPT2_TOKENIZER.encode("This loads the vocabulary.")
    began = time.process_time()
    documents = ParquetFile(file).read_row_group(0, ["content"])["content"].to_pylist()
    tokens = sum(map(len, GPT2_TOKENIZER.encode_each(documents)))
    return (time.process_time() - began) / tokens


def measure(folder: Path, speeds: Sequence[float], given: argparse.Namespace) -> dict[str, Any]:
    """Train on the text in `folder`, as the flags say; return the figures."""
    model = given.model
    rounds = given.rounds
    with running(folder, Setup("bare"), ("bare", model)) as loop:
        if loop.wait():
            raise SystemExit("the bare loop failed")
    bare = read(folder / "bare.events")[-1]
    cores = given.cores - token_seconds(min(folder.glob("text/*"))) * sum(speeds)
    if cores < 1:
        raise SystemExit("tokenising would leave the validator less than a core; raise --cores")
    # with one thread for torch, no work of a step escapes that step's CPU time
    common = ("--model.preset", model, "--data.source", f"parquet:{folder}/text/*.parquet", "--run.threads", "1")
    ports = [str(port) for port in free_ports(len(speeds))]
    records = folder / "run" / "rounds.jsonl"
    # one more round of each stage is not measured: it drafts the jump to the next batch, which no real run makes
    length = SETTLING + rounds + 1
    last = WARM_UP + length * len(STAGES) - 1
    with ExitStack() as stack:
        programs = []
        for port, speed in zip(ports, speeds, strict=True):
            is_sharing = given.sharing and not programs
            setup = Setup(port, cores, is_sharing, speed=speed, pass_seconds=bare["pass_seconds"])
            device = "cuda:0" if is_sharing else "cuda:1"
            own = ("--wallet.name", "miners", "--wallet.hotkey", port, "--device", device, "--axon.port", port)
            programs.append(stack.enter_context(running(folder, setup, ("miner", *common, *own))))
        own = ("--wallet.name", "validator", "--run.dir", "run", "--device", "cuda:0", "--axons", *ports)
        words = ("validator", *common, *own, "--tokens", str(GOAL), "--dashboard.port", "0", *given.flags)
        setup = Setup("validator", cores, given.sharing, copies=len(speeds), rounds=length)
        programs.append(stack.enter_context(running(folder, setup, words)))
        host_bytes = wait(programs, records, last)

    validator, *miners = (read(folder / f"{name}.events") for name in ("validator", *ports))
    found = rounds_of(validator, miners, read(records)[:last])
    stages = [found[first : first + rounds] for first in range(SETTLING, len(found), length)]
    measured = [each for stage in stages for each in stage]
    seconds = sum(each.seconds for each in measured)
    return {
        **project(resolve(ValidatorConfig(model=Model(model))), stages, validator),
        "shares": [round(sum(each.computing[i] for each in measured) / seconds, 3) for i in range(len(speeds))],
        "memory": memory(bare, validator[-1], [each[-1] for each in miners], host_bytes, is_sharing=given.sharing),
        "pass_seconds": round(bare["pass_seconds"], 4),
        "tokenising_cores": round(given.cores - cores, 2),
        "each_round": [json.loads(json.dumps(asdict(each)), parse_float=_to_milliseconds) for each in measured],
    }


def _to_milliseconds(seconds: str) -> float:
    return round(float(seconds), 3)


def memory(
    bare: Event, validator: Event, miners: Sequence[Event], host_bytes: int, *, is_sharing: bool
) -> dict[str, dict[str, float]]:
    """Compare peak memory with the bare loop's. The miners run no pass, so they are charged the loop's activations."""
    devices = [validator["device_bytes"], *(each["device_bytes"] + bare["activation_bytes"] for each in miners)]
    if is_sharing:
        devices[:2] = [sum(devices[:2])]
    sizes = {
        "fullest_gpu": (max(devices), bare["device_bytes"]),
        "all_gpus": (sum(devices), bare["device_bytes"]),
        "host": (host_bytes, bare["host_bytes"]),
    }
    return {
        place: {"gb": round(ours / 1e9, 2), "bare_gb": round(plain / 1e9, 2), "ratio": round(ours / plain, 2)}
        for place, (ours, plain) in sizes.items()
    }


@contextmanager
def running(folder: Path, setup: Setup, words: Sequence[str]) -> Iterator[subprocess.Popen[bytes]]:
    """Run a program in `folder`, which is its home, too. At the end it is stopped as by Ctrl-C."""
    command = [sys.executable, "-m", "benchmarks.gpus.busy_program", json.dumps(asdict(setup)), *words]
    source = Path(fedgpt2.__file__).parents[1]  # PYTHONPATH may name another checkout
    inherited = {key: value for key, value in os.environ.items() if not key.startswith("FEDGPT2_")}
    environment = {**inherited, "HOME": str(folder), "PYTHONPATH": f"{source}{os.pathsep}{ROOT}"}
    with subprocess.Popen(command, cwd=folder, env=environment, stdout=sys.stderr) as process:
        try:
            yield process
        finally:
            process.send_signal(signal.SIGINT)
            try:
                process.wait(_LONGEST_ROUND)
            finally:
                process.kill()


def wait(programs: Sequence[subprocess.Popen[bytes]], records: Path, rounds: int) -> int:
    """Wait until so many `rounds` are committed; return the most memory that the `programs` were seen to hold."""
    done = 0
    peak = 0
    changed = time.monotonic()
    while done < rounds:
        time.sleep(0.5)
        codes = [program.poll() for program in programs]
        if any(code is not None for code in codes) or time.monotonic() > changed + _LONGEST_ROUND:
            raise SystemExit(f"only {done} rounds were done; the exit codes of miners and validator: {codes}")
        if (now := records.read_bytes().count(b"\n") if records.exists() else 0) > done:
            done = now
            changed = time.monotonic()
            if not WARM_UP <= done < rounds:  # reading it would slow the measured rounds
                peak = max(peak, sum(proportional_bytes(program.pid) for program in programs))
    return peak


def read(path: Path) -> list[dict[str, Any]]:
    """Read a file with one JSON object in each line."""
    return [json.loads(line) for line in path.read_text().splitlines()]


def holds(document: Mapping[str, Any]) -> bool:
    """Whether the claim holds. Other numbers of A100s than two and four must beat the bare loop."""
    speeds = document["speeds"]
    if set(speeds) == {A100}:
        return bool(document["cpu"]["speedup"] >= TARGETS.get((len(speeds), document["gpus"]), 1.0))
    return bool(min(document["shares"]) >= SHARE)


if __name__ == "__main__":
    sys.exit(main())
