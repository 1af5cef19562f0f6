"""Time the start and the rounds of a group in which everybody has a home link, the host too.

    sudo .venv/bin/python -m benchmarks.home_links.home_host [--miners 8] [--link 100/20] [--mirror] [--keep FOLDER]

Each machine is a network namespace. The host runs the validator, on an emulated GPU, and one of the miners; the friends
connect to it. The miners move the model's real bytes, but hold no weights (`home_host_miner.py`). `--mirror` adds an S3
server with a private bucket, and needs SeaweedFS's `weed`. Prints JSON. Needs root and 7 GB of memory.

It holds if all miners get their weights, and a round then takes within 15 % of what `fedgpt2 plan` expects. The
run has the `--tokens` that this command advises; in a much shorter one, the planner would use fewer machines.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from statistics import fmean
from typing import Any

from benchmarks import ROOT
from benchmarks.gpus.busy import write_text
from benchmarks.home_links.namespaces import PORT, Machine, homes
from fedgpt2.api.forecast import Forecast, forecast
from fedgpt2.config import Wallet
from fedgpt2.protocol.identity.wallet import open_hotkey
from fedgpt2.tools.bench.report import commit, hardware

_TOLERANCE = 0.15
_SETTLING = 12  # rounds in which the orders of the last friend grow to their full size
_TIMEOUT = 3600.0  # seconds for anything that must happen
_OWN_PORT = "8092"
_S3_PORT = 8333

Row = dict[str, Any]


def main() -> int:
    """Measure and print; 0 if it holds."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--miners", type=int, default=8, help="with the host's own")
    parser.add_argument("--link", type=link, default=(100.0, 20.0), help="DOWN/UP of each machine, in Mbit/s")
    parser.add_argument("--delay", type=float, default=40.0, help="round-trip time to the host in ms")
    parser.add_argument("--speed", type=float, default=110_000.0, help="tokens a second of each miner")
    parser.add_argument("--model", default="small")
    parser.add_argument("--mirror", action="store_true")
    parser.add_argument("--rounds", type=int, default=10, help="that are measured")
    parser.add_argument("--keep", type=Path, help="a new folder for the run and its logs")
    given = parser.parse_args()
    if given.miners < 2 or min(given.speed, given.rounds) <= 0:
        parser.error("--miners must be at least 2, and --speed and --rounds above 0")
    down, up = given.link
    planned = forecast(
        speeds=[str(given.speed)] * given.miners,
        down=[str(down)],
        up=[str(up)],
        delay=given.delay,
        model={"preset": given.model},
        validator={"mirror": given.mirror},
    )
    document = {"bench": "home_host", "commit": commit(), "hardware": hardware()}
    with tempfile.TemporaryDirectory() as temporary, ExitStack() as stack:
        group = Group(Path(given.keep or temporary).resolve(), stack)
        group.start(given, planned.group_tokens)
        document |= measure(group, given, planned)
    print(json.dumps(document, indent=2))
    return 0 if document["holds"] else 1


class Group:
    """The machines and their programs, which end with `stack`."""

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        folder.mkdir(exist_ok=True)
        self._folder = folder
        self._stack = stack
        self._programs: dict[str, subprocess.Popen[bytes]] = {}

    def start(self, given: argparse.Namespace, tokens: int) -> None:
        """Start the miners and then the validator, for a run of so many tokens with the default settings."""
        folder = self._folder
        server, host, *friends = self._stack.enter_context(homes(given.miners, *given.link))
        variables = self._start_store(server) if given.mirror else {}
        validator = hotkey(folder, "validator")
        hotkeys = [hotkey(folder, f"miner-{number}") for number in range(given.miners)]
        common = ["--wallet.path", "wallets", "--run.threads", "1"]
        for number, machine in enumerate([host, *friends]):
            flags = ["--wallet.name", f"miner-{number}", "--device", "cpu", "--data.source", "sample"]
            if machine is host:
                flags += ["--axon.port", _OWN_PORT]
            else:
                address = self._stack.enter_context(machine.relay_to(host, given.delay))
                flags += ["--validator", f"{validator}@{address}"]
            program = [*script("home_host_miner.py"), str(given.speed), "miner"]
            self._run(f"miner-{number}", machine, [*program, *common, *flags], {})

        write_text(folder / "text", 4)
        flags = ["--wallet.name", "validator", "--device", "cuda:0", "--run.dir", "run", "--dashboard.port", "0"]
        flags += ["--model.preset", given.model, "--data.source", f"parquet:{folder}/text/*.parquet"]
        flags += ["--validator.host", host.host, "--validator.port", str(PORT), "--tokens", str(tokens)]
        flags += ["--axons", _OWN_PORT, *hotkeys[1:], "--axons.own", _OWN_PORT]
        flags += ["--mirror.store", "s3://weights/run"] if given.mirror else []
        program = [*script("home_host_validator.py"), "validator"]
        self._run("validator", host, [*program, *common, *flags], variables)

    def _start_store(self, server: Machine) -> dict[str, str]:
        """Start SeaweedFS, and return the variables with which the validator reaches it."""
        keys = {"AWS_ACCESS_KEY_ID": "host", "AWS_SECRET_ACCESS_KEY": os.urandom(16).hex()}
        (self._folder / "store" / "data").mkdir(parents=True)
        command = ["weed", "server", f"-ip={server.host}", "-master.telemetry=false", "-dir=store/data", "-s3"]
        command += [f"-s3.port={_S3_PORT}", "-s3.port.iceberg=0", "-volume.max=32", "-master.volumeSizeLimitMB=256"]
        self._run("store", server, command, keys)
        self.wait(lambda: "S3 API Server" in (self._folder / "store.log").read_text())
        shell = [*server.inside, "weed", "shell", f"-master={server.host}:9333"]
        subprocess.run(shell, input=b"s3.bucket.create -name weights\n", stdout=sys.stderr, check=True)
        return {**keys, "AWS_ENDPOINT": f"http://{server.host}:{_S3_PORT}", "AWS_ALLOW_HTTP": "true"}

    def _run(self, name: str, machine: Machine, command: Sequence[str], variables: Mapping[str, str]) -> None:
        paths = {"HOME": str(self._folder), "PATH": os.environ["PATH"], "PYTHONPATH": f"{ROOT / 'src'}:{ROOT}"}
        with (self._folder / f"{name}.log").open("w") as log:
            process = subprocess.Popen(
                [*machine.inside, *command], cwd=self._folder, env={**paths, **variables}, stdout=log, stderr=log
            )
        self._programs[name] = self._stack.enter_context(process)
        self._stack.callback(process.kill)

    def wait(self, condition: Callable[[], object]) -> None:
        """Wait for a condition; end the benchmark if a program ends, or if that takes too long."""
        end = time.monotonic() + _TIMEOUT
        while not condition():
            ended = [f"{name} has ended" for name, process in self._programs.items() if process.poll() is not None]
            if ended or time.monotonic() > end:
                sys.exit(f"{', '.join(ended) or f'not done within {_TIMEOUT:g} s'}; see the logs with --keep")
            time.sleep(3.0)

    def rows(self) -> list[Row]:
        """Return the committed rounds, each with `end`: the seconds from the beginning of round 1 to its step."""
        records = self._folder / "run" / "rounds.jsonl"
        rows = [json.loads(line) for line in records.read_text().split("\n")[:-1]] if records.exists() else []
        steps = [*map(float, (self._folder / "steps.txt").read_text().split())] if rows else []
        for row, step in zip(rows, steps, strict=False):
            row["end"] = step - steps[0] + rows[0]["seconds"]["total"]
        return rows


def link(text: str) -> tuple[float, float]:
    """Parse DOWN/UP. Raises ValueError."""
    down, up = map(float, text.split("/"))
    if not (down > 0 and up > 0):
        raise ValueError(text)
    return down, up


def hotkey(folder: Path, name: str) -> str:
    """Make a wallet, and return its address."""
    wallet = Wallet(name=name, path=f"{folder}/wallets")
    return str(open_hotkey(wallet, create=True, notice=lambda _line: None).ss58_address)


def codecs(plan: Row) -> str:
    """Describe what travels in a round."""
    if stream := plan.get("streaming"):
        return f"{stream['fragments']} fragments, {stream['answer_bits']} bits up and {stream['update_bits']} down"
    return " ".join([plan["transfers"]["update"], *plan["transfers"]["gradients"].values()])


def most_first(names: Sequence[str]) -> str:
    """Return the different names, the most frequent first."""
    return " or ".join(name for name, _ in Counter(names).most_common())


def script(name: str) -> list[str]:
    """Return the command for a program in this folder."""
    return [sys.executable, str(Path(__file__).resolve().with_name(name))]


def admitted(row: Row) -> list[Row]:
    """Return the miners whose answers a round has used."""
    return [each for each in row["miners"] if each["status"] == "admitted"]


def measure(group: Group, given: argparse.Namespace, planned: Forecast) -> Row:
    """Wait until all miners work, and return the figures of the start and of the rounds after it."""

    def together() -> list[Row]:
        return [row for row in group.rows() if len(admitted(row)) == given.miners]

    group.wait(together)
    first = together()[0]
    settled = first["round"] + _SETTLING
    group.wait(lambda: len(group.rows()) >= settled + given.rounds)
    rows = group.rows()[: settled + given.rounds]
    measured = rows[settled:]
    seconds = (rows[-1]["end"] - rows[settled - 1]["end"]) / given.rounds
    missed = sum(given.miners - len(admitted(row)) for row in measured)
    return {
        **{name: getattr(given, name) for name in ("miners", "link", "delay", "speed", "model", "mirror", "rounds")},
        "start_minutes": round(first["end"] / 60, 1),
        "start_rounds": first["round"],
        "round_seconds": round(seconds, 2),
        "planned_seconds": round(planned.round_seconds, 2),
        "codecs": most_first([codecs(row["plan"]) for row in measured]),
        "planned_way": planned.way,
        "computing": round(fmean(row["tokens"] for row in measured) / (given.miners * given.speed * seconds), 3),
        "missed": missed,
        "each_round": [f"{row['end']:.1f} s: {len(admitted(row))} miners, {row['tokens']} tokens" for row in rows],
        "holds": not missed and abs(seconds / planned.round_seconds - 1) <= _TOLERANCE,
    }


if __name__ == "__main__":
    sys.exit(main())
