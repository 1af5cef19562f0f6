"""Start `fedgpt2 train` on 100 MB and on 1 GB of JSON Lines under zstd, each with an empty cache.

    .venv/bin/python -m tests_integration.stress.large_text [--megabytes 100 1000] [--words 400] [--folder FOLDER]

The documents are different runs of about `--words` words of the included speeches. The model is `tiny`, so that the
text decides the time. The clock stops when round 1 has ended. CPU time and memory are those of the validator and its
miner up to the start of the run; they depend little on what else the machine does.
Then `fedgpt2 data verify` gets a line of the largest size.

Exits 1 unless the largest text starts within a minute, shows a progress bar if it takes 10 s, needs no more than 10 %
more memory than the smallest and no more CPU time per byte; and unless the long line is refused within 10 s.
"""

import argparse
import json
import os
import random
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from itertools import count
from pathlib import Path
from typing import Any

import msgspec
import psutil
import pyarrow as pa

from benchmarks.bench.report import commit, hardware
from fedgpt2.data.embedded_corpus import SampleSource
from fedgpt2.data.page_source import Pool

_FEDGPT2 = (sys.executable, "-m", "fedgpt2")
_RUN = (
    *("--device", "cpu", "--model.preset", "tiny", "--rounds", "1"),
    *("--validator.host", "127.0.0.1", "--dashboard.port", "0", "--log.format", "lines"),
)


def main() -> int:
    """Write the texts, measure, print."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--megabytes", type=int, nargs="+", default=[100, 1000])
    parser.add_argument("--words", type=int, default=400)
    parser.add_argument("--folder", type=Path)
    given = parser.parse_args()
    with tempfile.TemporaryDirectory(dir=given.folder) as name:
        rows = [start(Path(name, str(size)), size, given.words) for size in sorted(given.megabytes)]
        refusal = refuse(Path(name), max(given.megabytes))
    small, large = rows[0], rows[-1]
    holds = (
        large["seconds"] <= 60
        and (bool(large["progress_bar"]) or large["seconds"] < small["seconds"] + 10)
        and large["peak_mb"] <= 1.1 * small["peak_mb"]
        and large["cpu_seconds"] / large["megabytes"] <= small["cpu_seconds"] / small["megabytes"]
        and refusal["seconds"] <= 10
    )
    result = {"bench": "large_text", "commit": commit(), "hardware": hardware(), "rows": rows, "long_line": refusal}
    print(json.dumps(result | {"holds": holds}, indent=2))
    return 0 if holds else 1


def write(path: Path, parts: Iterator[bytes], megabytes: int) -> None:
    """Compress `parts` into a file until they have so many megabytes."""
    with pa.CompressedOutputStream(str(path), "zstd") as file:
        size = 0
        while size < megabytes * 10**6:
            size += file.write(next(parts))


def lines(words: int) -> Iterator[bytes]:
    """Yield records, a thousand at a time."""
    speeches, draw = "\n\n".join(SampleSource.load().texts[Pool.ASSIGN]), random.Random(0)  # noqa: S311

    def record(number: int) -> dict[str, object]:
        begin, size = draw.randrange(len(speeches)), draw.randint(words, 11 * words)  # a word has 6 characters
        return {
            "id": number,
            "url": f"https://example.org/{number}",
            "text": f"{number}. {speeches[begin : begin + size]}",
        }

    for first in count(0, 1000):
        yield msgspec.json.Encoder().encode_lines(map(record, range(first, first + 1000)))


def start(folder: Path, megabytes: int, words: int) -> dict[str, Any]:
    """Measure a new run up to the end of its first round."""
    folder.mkdir()
    write(text := folder / "text.jsonl.zst", lines(words), megabytes)
    places = ("--data.source", str(text), "--data.cache", str(folder / "cache"), "--run.dir", str(folder / "run"))
    began, said, measured = time.monotonic(), [], {}
    with subprocess.Popen([*_FEDGPT2, "train", *_RUN, *places], stdout=subprocess.PIPE, text=True) as process:
        for line in process.stdout or ():
            said.append(line.strip())
            if "parameters), data set" in line:  # the run begins, and its processes are still there
                measured = {"seconds_to_start": round(time.monotonic() - began, 1), **usage(process.pid)}
            if line.startswith("round 1"):
                measured["seconds"] = round(time.monotonic() - began, 1)
    if process.returncode or "seconds" not in measured:
        raise SystemExit("\n".join(said))
    return {
        "name": f"{megabytes} MB",
        "megabytes": megabytes,
        "compressed_mb": round(text.stat().st_size / 1e6),
        **measured,
        "progress_bar": [line for line in said if "[#" in line or "[." in line],
        "documents": next(line for line in said if line.startswith("documents")),
        "load": round(os.getloadavg()[0], 1),
    }


def usage(pid: int) -> dict[str, float]:
    """Return the CPU time so far, and the sum of the peaks of memory, of a process and its children."""
    processes = [psutil.Process(pid), *psutil.Process(pid).children(recursive=True)]
    statuses = (Path(f"/proc/{each.pid}/status").read_text() for each in processes)
    peak = sum(int(status.partition("VmHWM:")[2].split()[0]) for status in statuses)
    return {
        "cpu_seconds": round(sum(sum(each.cpu_times()[:2]) for each in processes), 1),
        "peak_mb": round(peak / 1024),
    }


def refuse(folder: Path, megabytes: int) -> dict[str, Any]:
    """Measure how long it takes to refuse one line of so many megabytes."""
    parts = (b"word " * 200_000 if number else b'{"text": "' for number in count())
    write(text := folder / "line.jsonl.zst", parts, megabytes)
    began, before = time.monotonic(), sum(os.times()[2:4])
    command = [*_FEDGPT2, "data", "verify", "--data.source", str(text), "--data.cache", str(folder / "cache")]
    ran = subprocess.run(command, capture_output=True, text=True, check=False)
    if "the limit" not in ran.stderr:
        raise SystemExit(ran.stdout + ran.stderr)
    seconds, cpu = time.monotonic() - began, sum(os.times()[2:4]) - before
    return {"seconds": round(seconds, 1), "cpu_seconds": round(cpu, 1), "said": ran.stderr.strip()}


if __name__ == "__main__":
    sys.exit(main())
