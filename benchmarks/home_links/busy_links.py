"""Project the share of the time in which GPUs on home links would compute, with the codecs that the planner chooses.

    sudo .venv/bin/python -m benchmarks.home_links.busy_links [--links 100/20 100/20 100/20 10/2] [--json] [-- FLAGS]

The validator and the miners run with default flags on emulated GPUs, each miner in a network namespace of its own.
After the first rounds, the clock of all programs and the links slow down by `--slower`, so that other work on the
machine disturbs little. benchmarks/README.md has the method.

It holds if every miner with the first of the links computes for 90 % of the time. Needs root and 10 GB of memory.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import fmean
from typing import Any

from benchmarks import ROOT
from benchmarks.gpus.busy import read, write_text
from benchmarks.home_links.namespaces import PORT, namespace
from benchmarks.home_links.slow_clock import slow_down
from fedgpt2.bench.report import commit, hardware
from fedgpt2.config import Model, Wallet
from fedgpt2.identity.wallet import open_hotkey

SHARE = 0.9
_AT_FULL_SPEED, _SETTLING = 5, 16  # rounds before the clock slows down, and until the planner has adapted to that
_RUN_SECONDS = 4300.0  # for which bits per parameter are stated: about what `speedup.py` takes with eight miners
_LONGEST_ROUND = 600.0  # real seconds; then the benchmark gives up
_PAUSE = ("snapshot", "admit", "aggregate", "gate", "step", "rank_wait", "checkpoint_wait")

Link = tuple[float, float]
Row = dict[str, Any]


def main() -> int:
    """Measure, print; 0 when it holds."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--links", type=link, nargs="+", default=[(100.0, 20.0)] * 4, help="DOWN/UP in Mbit/s of each")
    parser.add_argument("--delay", type=float, default=40.0, help="round-trip time in ms")
    parser.add_argument("--speed", type=float, default=110_000.0, help="tokens a second of each miner")
    parser.add_argument("--model", default="small")
    parser.add_argument("--rounds", type=int, default=10, help=f"that are measured, after the first {_SETTLING}")
    parser.add_argument("--slower", type=float, default=6.0, help="real seconds for a second of the programs")
    parser.add_argument("--files", type=int, default=4, help="of text, with 6M tokens each")
    parser.add_argument("--json", action="store_true")
    parser.add_argument("flags", nargs="*", help="FLAGS of the validator")
    given = parser.parse_args()
    if min(given.speed, given.rounds) <= 0 or given.slower < 1 or given.files < 2:
        parser.error("--speed and --rounds must be above 0, --slower at least 1, and --files at least 2")
    document = {"bench": "busy_links", "commit": commit(), "hardware": hardware()}
    with tempfile.TemporaryDirectory() as name:
        document |= summary(given, *train(Path(name), given))
    print(json.dumps(document, indent=2) if given.json else "\n".join(lines(document)))
    return 0 if document["holds"] else 1


def link(text: str) -> Link:
    """Parse DOWN/UP. Raises ValueError."""
    down, up = map(float, text.split("/"))
    if not (down > 0 and up > 0):
        raise ValueError(text)
    return down, up


def train(folder: Path, given: argparse.Namespace) -> tuple[list[str], list[Row], list[float]]:
    """Run the programs; returns the miners' hotkeys, the records, and the time of each step."""
    write_text(folder / "text", given.files)
    common = ["--model.preset", given.model, "--data.source", f"parquet:{folder}/text/*.parquet", "--run.threads", "1"]
    common += ["--wallet.path", f"{folder}/wallets", "--device", "cuda:0"]
    records, wanted = folder / "run" / "rounds.jsonl", _SETTLING + given.rounds
    with ExitStack() as stack:
        spaces = [stack.enter_context(namespace(down, up, given.delay, folder / "clock")) for down, up in given.links]
        _, *hotkeys = (hotkey(folder, name) for name in ("validator", *(space.name for space in spaces)))
        for space in spaces:
            words = ("miner", *common, "--wallet.name", space.name, "--axon.port", str(PORT))
            stack.enter_context(running(folder, space.inside, given.speed, words))
        axons = [f"{key}@{space.address}" for key, space in zip(hotkeys, spaces, strict=True)]
        count = str(len(axons))
        words = ("validator", *common, "--wallet.name", "validator", "--run.dir", "run", "--dashboard.port", "0")
        wait_until(lambda: len(listening(folder)) == len(axons))
        validator = stack.enter_context(
            running(folder, (), 0.0, (*words, "--data.max_slots", count, *given.flags, "--axons", *axons))
        )
        for number in range(1, wanted + 1):
            wait_until(lambda n=number: validator.poll() is not None or done(records) >= n)  # type: ignore[misc]
            if done(records) < number:
                raise SystemExit(f"the validator ended in round {number}; its exit code: {validator.returncode}")
            if number == _AT_FULL_SPEED:
                slow_down(folder / "clock", given.slower)
                for space, (down, up) in zip(spaces, given.links, strict=True):
                    space.limit(down / given.slower, up / given.slower)
    return hotkeys, read(records)[:wanted], [*map(float, (folder / "steps.txt").read_text().split())][:wanted]


def hotkey(folder: Path, name: str) -> str:
    """Make a wallet, and return its address."""
    wallet = Wallet(name=name, path=f"{folder}/wallets")
    return str(open_hotkey(wallet, create=True, notice=lambda _line: None).ss58_address)


def listening(folder: Path) -> list[str]:
    """Return the lines in which miners have said that they listen."""
    return [line for line in (folder / "miners.txt").read_text().splitlines() if "listening on" in line]


def done(records: Path) -> int:
    """Return the number of committed rounds."""
    return records.read_bytes().count(b"\n") if records.exists() else 0


def wait_until(holds: Callable[[], bool]) -> None:
    """Wait for a condition. Raises SystemExit if that takes too long."""
    end = time.monotonic() + _LONGEST_ROUND
    while not holds():
        if time.monotonic() > end:
            raise SystemExit(f"nothing has happened for {_LONGEST_ROUND:g} s")
        time.sleep(0.25)


@contextmanager
def running(
    folder: Path, inside: Sequence[str], speed: float, words: Sequence[str]
) -> Iterator[subprocess.Popen[bytes]]:
    """Run a program in `folder`, which is its home, too; miners print to miners.txt there. It is killed at the end."""
    program = (sys.executable, str(Path(__file__).with_name("busy_links_program.py")), f"{folder}/clock", str(speed))
    inherited = {key: value for key, value in os.environ.items() if not key.startswith("FEDGPT2_")}
    environment = {**inherited, "HOME": str(folder), "PYTHONPATH": f"{ROOT / 'src'}{os.pathsep}{ROOT}"}
    with (folder / "miners.txt").open("a") as file:
        out = file if inside else sys.stderr
        with subprocess.Popen([*inside, *program, *words], cwd=folder, env=environment, stdout=out, stderr=out) as own:
            try:
                yield own
            finally:
                own.kill()


def summary(given: argparse.Namespace, hotkeys: Sequence[str], rows: Sequence[Row], steps: Sequence[float]) -> Row:
    """Return the figures of the rounds after the first ones. Only admitted orders count as computing.

    With streaming, that includes the miners' optimizer steps; `gradient_shares` leaves them out.
    """
    measured, seconds = rows[_SETTLING:], steps[-1] - steps[_SETTLING - 1]
    answers = [each for row in measured for each in row["miners"] if each["status"] == "admitted"]
    by_miner = [[each for each in answers if each["hotkey"] == key] for key in hotkeys]
    gradients = [sum(each["tokens"] for each in own) / given.speed / seconds for own in by_miner]
    busy = [sum(each["claimed_seconds"] for each in own) / seconds for own in by_miner]
    shares = busy if measured[-1]["plan"].get("streaming") else gradients
    least = min(share for share, rates in zip(shares, given.links, strict=True) if rates == given.links[0])
    parameters = Model(given.model).shape.spec().parameters
    moved = {way: fmean(each[f"bytes_{way}"] for each in answers) for way in ("down", "up")}
    rounds = _RUN_SECONDS / (seconds / len(measured))
    return {
        "links": [f"{down:g}/{up:g}" for down, up in given.links],
        **{name: getattr(given, name) for name in ("delay", "speed", "model", "slower", "rounds")},
        "tokens_per_round": round(fmean(row["tokens"] for row in measured)),
        "seconds_per_round": round(seconds / len(measured), 3),
        "pause": round(fmean(sum(row["seconds"][phase] for phase in _PAUSE) for row in measured), 3),
        "codecs": most_first([codecs(row["plan"]) for row in measured]),
        "mb": {way: round(size / 1e6, 2) for way, size in moved.items()},
        "bits_per_parameter": {way: round(8 * size * rounds / parameters) for way, size in moved.items()},
        "left_out": sorted({why for row in rows for why in left_out(row["plan"])}),
        "shares": [round(share, 4) for share in shares],
        "least": round(least, 4),
        "gradient_shares": [round(share, 4) for share in gradients],
        "each_round": [each_round(row, steps) for row in rows],
        "holds": least >= SHARE,
    }


def codecs(plan: Row) -> str:
    """Describe what travels in a round."""
    if stream := plan.get("streaming"):
        return f"{stream['fragments']} fragments, {stream['answer_bits']} bits up and {stream['update_bits']} down"
    return " ".join([plan["transfers"]["update"], *plan["transfers"]["gradients"].values()])


def left_out(plan: Row) -> list[str]:
    """Return why miners got no orders in a round."""
    return [why for part in ("transfers", "forecast") for why in plan.get(part, {}).get("left_out", {}).values()]


def most_first(names: Sequence[str]) -> str:
    """Return the different names, the most frequent first."""
    return " or ".join(name for name, _ in Counter(names).most_common())


def each_round(row: Row, steps: Sequence[float]) -> Row:
    """Return the choices and the times of a round."""
    number = row["round"]
    return {
        "round": number,
        "seconds": round(steps[number - 1] - steps[number - 2] if number > 1 else row["seconds"]["total"], 3),
        "tokens": row["tokens"],
        "codecs": codecs(row["plan"]),
        "phases": ", ".join(f"{name} {spent:.2f}" for name, spent in row["seconds"].items() if spent >= 0.005),
    }


def lines(document: Row) -> Iterator[str]:
    """Yield the report as text."""
    for each in document["each_round"]:
        yield f"{each['round']:3} {each['seconds']:7.2f} s {each['tokens']:10,}  {each['codecs']}  {each['phases']}"
    yield from (f"{key:18} {value}" for key, value in document.items() if key != "each_round")


if __name__ == "__main__":
    sys.exit(main())
