"""Measure the CPU time for a token of the README's validator and two miners on `nano`, beside a plain loop and DDP.

    python -m benchmarks.gpus.cpu_time [--rounds 40]

All are real processes, and each is pinned to one of two cores. The first ten rounds are left out. The rivals then take
steps of the same mean size, in two processes at once, so that the machine is as busy. It prints JSON, and holds if our
programs together take at most 1.3 times the loop's time. It needs Linux.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from statistics import fmean

import psutil

from benchmarks import ROOT
from benchmarks.race.rivals.recipes import LENGTH
from fedgpt2.system.launch.local_miners import free_ports
from fedgpt2.tools.bench.report import commit, hardware

TARGET = 1.3
_SKIPPED = 10  # rounds
# Our programs keep freed memory. Without these variables, page faults would slow the rivals.
_MALLOC = {"MALLOC_MMAP_MAX_": "0", "MALLOC_TRIM_THRESHOLD_": str(1 << 40)}


def pinned(index: int, *words: object) -> list[str]:
    """Return a command that runs Python on the first or the second usable core."""
    core = sorted(os.sched_getaffinity(0))[index]
    return ["taskset", "-c", str(core), sys.executable, *map(str, words)]


def ours(folder: Path, rounds: int) -> tuple[list[float], int]:
    """Return the CPU seconds of both miners and the validator in so many `rounds`, and the tokens of these."""
    ports = free_ports(2)
    common = ("--device", "cpu", "--data.source", "sample")
    commands = []
    for index, port in enumerate(ports):
        own = ("--wallet.name", "miners", "--wallet.hotkey", f"M{index + 1}", "--axon.port", port)
        commands.append(pinned(index, ROOT / "src" / "miner.py", *own, *common))
    own = ("--wallet.name", "validator", "--axons", *ports, "--model.preset", "nano", "--run.dir", "run")
    commands.append(pinned(0, ROOT / "src" / "validator.py", *own, *common))

    records = folder / "run" / "rounds.jsonl"
    with ExitStack() as stack:
        programs = []
        for command in commands:
            program = psutil.Popen(command, cwd=folder, env=os.environ | {"HOME": str(folder)}, stdout=sys.stderr)
            stack.enter_context(program)
            stack.callback(_stop, program)
            programs.append(program)
        before = seconds_after(_SKIPPED, records, programs)
        after = seconds_after(_SKIPPED + rounds, records, programs)
    measured = records.read_text().splitlines()[_SKIPPED : _SKIPPED + rounds]
    tokens = sum(json.loads(line)["tokens"] for line in measured)
    return [end - start for start, end in zip(before, after, strict=True)], tokens


def _stop(program: psutil.Popen) -> None:
    if program.poll() is None:
        program.terminate()


def seconds_after(number: int, records: Path, programs: Sequence[psutil.Popen]) -> list[float]:
    """Wait until round `number` is committed; return the CPU time of each program and its children."""
    while not records.exists() or records.read_bytes().count(b"\n") < number:
        if any(program.poll() is not None for program in programs):
            raise SystemExit(f"a program has ended before round {number}")
        time.sleep(0.1)
    families = [[program, *program.children(recursive=True)] for program in programs]
    return [sum(sum(each.cpu_times()[:4]) for each in family) for family in families]


def rival(sequences: int, *, is_distributed: bool) -> float:
    """Return the CPU seconds for a token of two loops, which are the ranks of DDP or else independent."""
    meeting = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(*free_ports(1)), "GLOO_SOCKET_IFNAME": "lo"}
    loops = []
    for rank in range(2):
        place = {**meeting, "RANK": str(rank), "WORLD_SIZE": "2"} if is_distributed else {}
        command = pinned(rank, "-m", "benchmarks.gpus.cpu_time_loop", sequences)
        loops.append(subprocess.Popen(command, cwd=ROOT, env=os.environ | _MALLOC | place, stdout=subprocess.PIPE))
    return fmean(float(loop.communicate()[0]) for loop in loops)


def main() -> int:
    """Measure, print; 0 when it holds."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=40)
    rounds = parser.parse_args().rounds
    if rounds < 1 or len(os.sched_getaffinity(0)) < 2:
        parser.error("it needs two cores and at least one round")
    with tempfile.TemporaryDirectory() as folder:
        (*miners, validator), tokens = ours(Path(folder), rounds)
    sequences = round(tokens / rounds / LENGTH)
    seconds = {
        "miners": sum(miners) / tokens,
        "validator": validator / tokens,
        "ours": (sum(miners) + validator) / tokens,
        "loop": rival(sequences, is_distributed=False),
        "ddp": rival(sequences // 2, is_distributed=True),
    }
    document = {
        "commit": commit(),
        "hardware": hardware(),
        "rounds": rounds,
        "batch": tokens // rounds,
        "microseconds": {name: round(1e6 * each) for name, each in seconds.items()},
        "relative": {name: round(each / seconds["loop"], 3) for name, each in seconds.items()},
    }
    print(json.dumps(document, indent=2))
    return 0 if seconds["ours"] <= TARGET * seconds["loop"] else 1


if __name__ == "__main__":
    sys.exit(main())
