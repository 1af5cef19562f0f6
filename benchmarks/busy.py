"""Project the share of a round in which the miners' GPUs would compute, from a run of real processes without GPUs.

    python benchmarks/busy.py [--before CHECKOUT] [--json] [-- FLAGS of the validator]
    python benchmarks/busy.py --speeds 2000 8000 32000 --rule mean --seconds 150

A validator and its miners run with default flags on emulated GPUs. They read parquet files, and sign, hash, send and
save everything at its real size; a miner waits as long as an A100 would compute. The host's time is measured. The
device's time is a projection from its counted work. benchmarks/README.md has the method.

It holds if the GPUs would compute for 80 % of the time and 2.5B tokens would write at most 1 TB. With unequal speeds it
holds if each miner computes for 80 % of every round from round 10 on. Needs Linux, 8 GB of memory and 15 GB of disk.
"""

import argparse
import json
import os
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import median
from typing import Any

ROOT = Path(__file__).resolve().parents[1]
sys.path.insert(0, str(ROOT))  # for the emulator and the text of the tests

from tests.data.refinedweb import rows, shard  # noqa: E402

from busy_report import Round, lines, rounds_of, summary  # noqa: E402
from fedgpt2.bench.report import commit, hardware  # noqa: E402

A100 = 135_000.0  # tokens a second for GPT-2 small
SHARE, MOST_TB, SETTLED = 0.8, 1.0, 10
GROUPS, ROWS, SENTENCES = (
    10,
    1000,
    22,
)  # row groups of a file; rows of a group and about 600 tokens a row, as RefinedWeb
_ROUNDS_BEFORE = 6
_LONGEST_ROUND = 300.0  # seconds; then the benchmark gives up


def main() -> int:
    """Measure, print; 0 when it holds."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--speeds", type=float, nargs="+", default=[A100, A100], help="tokens a second of each miner")
    parser.add_argument("--rule", default="default", help="the validator's --aggregation.rule")
    parser.add_argument("--model", default="small")
    parser.add_argument("--seconds", type=float, default=560.0, help="of training; the first checkpoint is after 530")
    parser.add_argument("--files", type=int, default=24, help="of text, with 6M tokens each")
    parser.add_argument("--before", type=Path, metavar="CHECKOUT", help="also measure the code of another checkout")
    parser.add_argument("--folder", type=Path, help="for the run's temporary files, on the disk to be measured")
    parser.add_argument("--json", action="store_true")
    parser.add_argument("flags", nargs="*", help="FLAGS of the validator")
    given = parser.parse_args()
    if given.before and not (given.before / "src" / "fedgpt2").is_dir():
        parser.error(f"--before {given.before}: not a checkout; make one with git worktree add FOLDER COMMIT")
    if min(given.speeds) <= 0 or given.files < 2:
        parser.error("--speeds must be above 0, and --files at least 2")
    document: dict[str, Any] = {"bench": "busy", "commit": commit(), "hardware": hardware(), "speeds": given.speeds}
    with tempfile.TemporaryDirectory(dir=given.folder) as name:
        folder = Path(name).resolve()
        write_text(folder / "text", given.files)
        document["now"] = measure(ROOT, folder / "now", given, given.flags, seconds=given.seconds, least=3)
        if given.before:
            document["before"] = measure(given.before.resolve(), folder / "before", given, (), least=_ROUNDS_BEFORE)
    document["holds"] = holds(document["now"], equal=len(set(given.speeds)) == 1)
    print(json.dumps(document, indent=2) if given.json else "\n".join(lines(document)))
    return 0 if document["holds"] else 1


def write_text(folder: Path, files: int) -> None:
    """Write parquet files shaped like those of RefinedWeb."""
    folder.mkdir()
    for number in range(files):
        documents = rows(number * GROUPS * ROWS, GROUPS * ROWS, SENTENCES)
        (folder / f"{number:05d}.parquet").write_bytes(shard(documents, [ROWS] * GROUPS))
    os.sync()  # else the disk would write them during the measurement


def measure(
    checkout: Path, folder: Path, given: argparse.Namespace, flags: Sequence[str], *, least: int, seconds: float = 0.0
) -> dict[str, Any]:
    """Train with the code of `checkout` for `seconds` and at least `least` rounds; returns the figures."""
    folder.mkdir()
    common = ("--model.preset", given.model, "--data.source", f"parquet:{folder.parent}/text/*.parquet")
    ports, records = [str(port) for port in free_ports(len(given.speeds))], folder / "run" / "rounds.jsonl"
    with ExitStack() as stack:
        for port, speed in zip(ports, given.speeds, strict=True):
            own = ("--wallet.name", "miners", "--wallet.hotkey", port, "--device", "cuda:1", "--axon.port", port)
            stack.enter_context(running(checkout, folder / port, speed, ("miner", *common, *own)))
        mine = ("--wallet.name", "validator", "--run.dir", "run", "--device", "cuda:0", "--axons", *ports)
        words = ("validator", *common, *mine, "--aggregation.rule", given.rule, "--dashboard.port", "0", *flags)
        wait(stack.enter_context(running(checkout, folder / "validator", 0.0, words)), records, seconds, least)
    validator, *miners = (read(folder / f"{name}.events") for name in ("validator", *ports))
    rounds = rounds_of(validator, miners, read(records))
    found = summary(rounds, validator)
    found["bare_tcp_seconds"] = round(bare_tcp(len(ports), **found["bytes_per_miner"]), 3)
    return {**found, "each_round": [_row(each) for each in rounds]}


def _row(one: Round) -> dict[str, Any]:
    seconds = {name: round(getattr(one, name), 3) for name in ("host", "device", "projected")}
    shares = [round(share, 3) for share in one.shares]
    return {"round": one.number, "tokens": one.tokens, **seconds, "shares": shares, "checkpoint": one.saving}


@contextmanager
def running(checkout: Path, name: Path, speed: float, words: Sequence[str]) -> Iterator[subprocess.Popen[bytes]]:
    """Run a program in the folder of `name`, which is its home, too. At the end it is stopped as by Ctrl-C."""
    command = [sys.executable, str(Path(__file__).with_name("busy_program.py")), f"{name}.events", str(speed), *words]
    inherited = {key: value for key, value in os.environ.items() if not key.startswith("FEDGPT2_")}
    environment = {**inherited, "HOME": str(name.parent), "PYTHONPATH": f"{checkout / 'src'}{os.pathsep}{ROOT}"}
    with subprocess.Popen(command, cwd=name.parent, env=environment, stdout=sys.stderr) as process:
        try:
            yield process
        finally:
            process.send_signal(signal.SIGINT)
            try:
                process.wait(_LONGEST_ROUND)
            finally:
                process.kill()


def wait(validator: subprocess.Popen[bytes], records: Path, seconds: float, least: int) -> None:
    """Wait until `seconds` after the first round and for `least` rounds, or until the validator has ended its run."""
    done, changed, first = 0, time.monotonic(), float("inf")
    while done < least or time.monotonic() < first + seconds:
        time.sleep(0.5)
        ended = validator.poll()
        if (now := records.read_bytes().count(b"\n") if records.exists() else 0) > done:
            done, changed, first = now, time.monotonic(), min(first, time.monotonic())
        if ended == 0 and done >= least:
            return
        if ended is not None or time.monotonic() > changed + _LONGEST_ROUND:
            raise SystemExit(f"the validator did only {done} rounds; its exit code: {ended}")


def read(path: Path) -> list[dict[str, Any]]:
    """Read a file with one JSON object in each line."""
    return [json.loads(line) for line in path.read_text().splitlines()]


def free_ports(count: int) -> list[int]:
    """Return ports of loopback on which nothing listens."""
    with ExitStack() as stack:
        return [stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for _ in range(count)]


def bare_tcp(miners: int, down: int, up: int) -> float:
    """Measure the seconds to send `down` bytes to each miner and `up` back over plain sockets; the median of five."""

    def move(pair: tuple[socket.socket, socket.socket], source: memoryview, target: memoryview) -> None:
        sending = pool.submit(pair[0].sendall, source)
        while target.nbytes:
            target = target[pair[1].recv_into(target) :]
        sending.result()

    def trip() -> float:
        began = time.perf_counter()
        for size in (down, up):
            list(pool.map(move, pairs, [sent[:size]] * miners, [each[:size] for each in received]))
        return time.perf_counter() - began

    sent, *received = (memoryview(bytearray(b"1") * max(down, up)) for _ in range(miners + 1))
    with ExitStack() as stack, ThreadPoolExecutor(2 * miners) as pool:
        server, pairs = stack.enter_context(socket.create_server(("127.0.0.1", 0))), []
        for _ in range(miners):
            client = stack.enter_context(socket.create_connection(server.getsockname()))
            pairs.append((client, stack.enter_context(server.accept()[0])))
        return median(trip() for _ in range(5))


def holds(now: Mapping[str, Any], *, equal: bool) -> bool:
    """Whether the claim holds; `equal`: all miners have the same speed."""
    if equal:
        return bool(min(now["share"], now["whole_run"]["share"]) >= SHARE and now["whole_run"]["written_tb"] <= MOST_TB)
    settled = [min(each["shares"]) for each in now["each_round"] if each["round"] >= SETTLED]
    return bool(settled) and min(settled) >= SHARE


if __name__ == "__main__":
    sys.exit(main())
