"""Send a friend the weights over iroh, direct and relayed, on 20 Mbit/s with 40 ms. Needs root and nftables.

    .venv/bin/python -m benchmarks.home_links.relay

Validator and friend are real processes behind the routers of `tests.internet.homes`, with its stand-in relay. The rate
is that of the first round's record. The baseline is a plain TCP connection through a port that the routers forward.
The processor time is that of the whole programs, while the middle half of the bytes arrives.

It holds if both paths have 80 % of TCP's rate, for at most a fifth of a core on each side.
The exit code is 1 otherwise.
"""

import json
import sys
import tempfile
import time
from pathlib import Path

import psutil
from tests.internet.homes import PUBLIC, RELAY, Homes, Program, two_homes, why_impossible

import fedgpt2
from benchmarks.bench.report import commit, hardware

ROUTERS = {"direct": ("normal", "normal"), "relayed": ("symmetric", "symmetric")}
MIN_RATE = 0.8
MAX_CORES = 0.2
_BYTES = 52_000_000  # about those of the weights
_PORT = 8000
_QUIET = ("--device", "cpu", "--run.threads", 1, "--log.format", "lines")
_RUN = ("--model.preset", "1x4x256x16", "--codec.state", "fp32", "--data.source", "sample", "--data.share")
_INVITING = ("--validator.invite", "--validator.port", 8089, "--validator.relay", RELAY, "--run.dir", "run")


def tcp_rate(homes: Homes) -> float:
    """Return the Mbit/s of a download by Python's own HTTP server and curl."""
    server = homes.start("host", "http.server", _PORT)
    (homes.folder / "host" / "zeros").write_bytes(bytes(_BYTES))
    homes.forward_port(_PORT)
    server.wait_for("Serving")
    url = f"http://{PUBLIC['host']}:{_PORT}/zeros"
    return 8e-6 * float(homes.run("friend", f"curl --noproxy * -sSm 60 -o /dev/null -w %{{speed_download}} {url}"))


def when_received(size: float, programs: list[Program]) -> tuple[float, list[float]]:
    """Wait until the last program's machine has received `size` bytes; return the time and each one's CPU seconds."""
    devices = Path(f"/proc/{programs[-1].process.pid}/net/dev")
    while int(devices.read_text().partition("eth:")[2].split()[0]) < size:
        time.sleep(0.1)
    return time.monotonic(), [sum(psutil.Process(each.process.pid).cpu_times()[:2]) for each in programs]


def measure(path: str, folder: Path) -> dict[str, float]:
    """Return the rates in Mbit/s and the cores that both sides have used, on a direct or a relayed `path`."""
    with two_homes(folder, ROUTERS[path]) as homes:
        homes.start_relay()
        host = homes.start("host", "fedgpt2", "validator", *_RUN, *_INVITING, "--rounds", 1, *_QUIET)
        friend = homes.start("friend", "fedgpt2", "join", host.wait_for(r"fedgpt2://\S+(?=\s)")[0], *_QUIET)
        friend.wait_for("connected")
        began, before = when_received(0.25 * _BYTES, [host, friend])
        ended, after = when_received(0.75 * _BYTES, [host, friend])
        host.wait_for(f"connected, {path}")
        host.process.wait()
        (miner,) = next(iter(fedgpt2.open_run(folder / "host" / "run").records())).miners
        cores = [round((late - early) / (ended - began), 3) for early, late in zip(before, after, strict=True)]
        rate = 8e-6 * miner.bytes_down / miner.sent
        return {"mbit": round(rate, 1), "tcp": round(tcp_rate(homes), 1), "host": cores[0], "friend": cores[1]}


def main() -> int:
    """Measure both paths, and print the result as JSON."""
    if why := why_impossible():
        sys.exit(why)
    rows = {}
    for path in ROUTERS:
        with tempfile.TemporaryDirectory() as folder:
            rows[path] = measure(path, Path(folder))
    print(json.dumps({"commit": commit(), "hardware": hardware(), "rows": rows}))
    is_fast = all(row["mbit"] >= MIN_RATE * row["tcp"] for row in rows.values())
    is_cheap = all(max(row["host"], row["friend"]) <= MAX_CORES for row in rows.values())
    return int(not (is_fast and is_cheap))


if __name__ == "__main__":
    sys.exit(main())
