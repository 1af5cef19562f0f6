"""Write f459135-*.tar.xz: `python -m tests.released.make_third CHECKOUT`, with a checkout of f459135."""

import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
import threading
from contextlib import ExitStack
from pathlib import Path

from tests.federation.federation import free_port
from tests.released.archives import ARCHIVES, HERE, HONEST, THIRD_FLAGS, write_hotkey

MACHINE = ("--wallet.path", "wallets", "--device", "cpu", "--run.threads", 1, "--data.cache", "cache")
ROUNDS, MORE = 6, 2  # in the archive, and after it


def command(*argv):
    return [sys.executable, "-m", "fedgpt2", *map(str, argv)]


def start_miner(stack, name, *flags, ready):
    """Start a miner that ends with `stack`; returns its first line that holds `ready`."""
    own = ("--wallet.name", "miners", "--wallet.hotkey", name, "--run.dir", f"miners/{name}")
    argv = command("miner", *own, *MACHINE, "--data.source", "sample", "--gradient.precision", "fp32", *flags)
    miner = stack.enter_context(subprocess.Popen(argv, stdout=subprocess.PIPE, text=True))
    stack.callback(miner.kill)
    found = next(line for line in miner.stdout if ready in line)
    threading.Thread(target=miner.stdout.read, daemon=True).start()  # A full pipe would block the miner.
    return found


def validator(run, *flags, hotkey="V"):
    own = ("--wallet.name", "validator", "--wallet.hotkey", hotkey, "--run.dir", run)
    return command("validator", *own, *MACHINE, "--dashboard.port", 0, *flags)


def train(run, *flags, rounds=ROUNDS, hotkey="V"):
    subprocess.run(validator(run, *THIRD_FLAGS, "--rounds", rounds, *flags, hotkey=hotkey), check=True)


def record_outputs(run):
    for name, flags in {"ranking": (), "replay": ("--replay",)}.items():
        printed = subprocess.check_output(command("ranking", "--run.dir", run, "--json", *flags))
        Path(f"{run}.{name}.json").write_bytes(printed)
    subprocess.run(command("export", "--run.dir", run, "--out", f"models/{run}"), check=True)
    shutil.copy(f"models/{run}/run.json", f"{run}.export.json")


def resume(run, axons, hotkey):
    shutil.copytree(run, f"resumed/{run}")
    train(f"resumed/{run}", *axons, rounds=ROUNDS + MORE, hotkey=hotkey)
    shutil.copy(f"resumed/{run}/rounds.jsonl", f"{run}.resumed.jsonl")


def pack(*runs):
    with tarfile.open(HERE / f"{ARCHIVES[runs[0]]}.tar.xz", "w:xz", preset=9) as archive:
        for run in runs:
            for path in [Path(run), *Path().glob(f"{run}.*.json*")]:
                archive.add(path)


def main(checkout):
    os.environ["PYTHONPATH"] = str(Path(checkout, "src").resolve())
    with ExitStack() as stack:
        os.chdir(stack.enter_context(tempfile.TemporaryDirectory()))
        leader, follower = (write_hotkey(Path("wallets"), "validator", name) for name in ("V", "F"))
        *_, remote = (write_hotkey(Path("wallets"), "miners", name) for name in (*HONEST, "R4"))
        ports = [free_port() for _ in HONEST]
        for name, port in zip(HONEST, ports, strict=True):
            start_miner(stack, name, "--axon.port", port, ready="listening on")
        axons = ("--axons", *ports)
        train("third", *axons)

        port = free_port()  # a miner that connects itself counts as remote, so the planner chooses the codecs
        start_miner(stack, "R4", "--validator", f"{leader}@127.0.0.1:{port}", ready="--axons")
        train("planned", *axons[:-1], remote, "--validator.host", "127.0.0.1", "--validator.port", port)

        port = free_port()
        follow = ("--follow", f"{leader}@127.0.0.1:{port}", "--data.source", "sample", "--checkpoint.keep", 1)
        with subprocess.Popen(validator("follower", *follow, *axons, hotkey="F")):
            serving = ("--followers.host", "127.0.0.1", "--followers.port", port, "--followers.hotkeys", follower)
            train("leader", *axons, *serving)

        for run in ("third", "planned", "leader", "follower"):
            record_outputs(run)
            resume(run, axons, hotkey="F" if run == "follower" else "V")
        pack("third")
        pack("planned")
        pack("leader", "follower")


if __name__ == "__main__":
    main(sys.argv[1])
