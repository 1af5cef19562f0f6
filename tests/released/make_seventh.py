"""Write ed2887e-runs.tar.xz: `python -m tests.released.make_seventh CHECKOUT EARLIER`.

The arguments are checkouts of ed2887e and of 4d680da, whose miner streams without the states for exact checks.
"""

import json
import os
import shutil
import signal
import subprocess
import sys
import tarfile
import tempfile
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from tests.federation.federation import free_port, write_corpus
from tests.model.lora.bases import save_base
from tests.released.archives import (
    HERE,
    HONEST,
    SEVENTH,
    SEVENTH_FLAGS,
    SEVENTH_ROUNDS,
    SHIRKER,
    WITHOUT_LOG,
    WITHOUT_STATES,
    write_hotkey,
)
from tests.released.make_fourth import MORE
from tests.released.make_sixth import TEXT, WALLETS, joined, plugin
from tests.released.make_third import record_outputs, start_miner, validator

METHODS = {SHIRKER: plugin("tests.released.shirking_plugin:gradient"), WITHOUT_LOG: ("--gradient.log", "off")}


def use(checkout):
    """Let the programs that start from now on run the code in `checkout`."""
    os.environ["PYTHONPATH"] = os.pathsep.join(map(str, [checkout / "src", HERE.parents[1]]))


def listening_miner(stack, name):
    """Start a miner that ends with `stack`; returns its port."""
    port = free_port()
    start_miner(stack, name, "--axon.port", port, *TEXT, *METHODS.get(name, ()), ready="listening on")
    return port


def validate(ports, folder, *flags):
    subprocess.run(validator(folder, *flags, "--axons", *ports), check=True)


def interrupt(name, ports, after):
    """Go on with a run, and press Ctrl-C once it has printed the round `after`."""
    argv = validator(name, *SEVENTH_FLAGS[name], "--rounds", 200, "--axons", *ports)
    with subprocess.Popen(argv, stdout=subprocess.PIPE, text=True) as program:
        for line in program.stdout:
            sys.stdout.write(line)
            if line.startswith(f"round {after}/"):
                break
        program.send_signal(signal.SIGINT)
        sys.stdout.writelines(program.stdout)


def record(name, train):
    """Record what the release gives for a run, and how `train(folder, *flags)` goes on with it."""
    record_outputs(name)
    shutil.copy(f"models/{name}/model.safetensors", f"{name}.export.safetensors")
    shutil.copytree(name, f"resumed/{name}")
    done = len(Path(name, "rounds.jsonl").read_text().splitlines())
    train(f"resumed/{name}", *SEVENTH_FLAGS[name], "--rounds", done + MORE)
    shutil.copy(f"resumed/{name}/rounds.jsonl", f"{name}.resumed.jsonl")


def write_staked(gradients, streaming):
    """Write a run with the miners at the ports `gradients`, and then at `streaming`. Restarts cancel its checks."""
    interrupt("staked", gradients, 12)
    for after in (50, 101, 107, 111, 122, 126, 132, 150, 164, 183):
        interrupt("staked", streaming, after)
    validate(streaming, "staked", *SEVENTH_FLAGS["staked"], "--rounds", SEVENTH_ROUNDS["staked"])


def write_stopped(ports):
    """Write a run that stops with an open check. So small a state arrives at once, so the last round must draw it."""
    for _ in range(20):
        interrupt("stopped", ports, 3)
        last = json.loads(Path("stopped/rounds.jsonl").read_text().splitlines()[-1])
        if last["evidence"].get("draws"):
            return
        shutil.rmtree("stopped")
    raise RuntimeError("no last round has drawn a check")


def write_runs(checkout, earlier):
    with ExitStack() as stack:
        use(earlier)
        without_states = listening_miner(stack, WITHOUT_STATES)
        use(checkout)
        with_log = [listening_miner(stack, name) for name in (*HONEST[:2], SHIRKER)]
        streaming = [*with_log, without_states]
        gradients = [*with_log, listening_miner(stack, WITHOUT_LOG)]  # it keeps the others from streaming

        write_staked(gradients, streaming)
        record("staked", partial(validate, streaming))
        validate(gradients, "logged", *SEVENTH_FLAGS["logged"], "--rounds", SEVENTH_ROUNDS["logged"])
        record("logged", partial(validate, gradients))
        write_stopped(with_log[:2])
        record("stopped", partial(validate, with_log[:2]))
    joined("invited", *SEVENTH_FLAGS["invited"], "--rounds", SEVENTH_ROUNDS["invited"])
    record("invited", joined)


def main(checkout, earlier):
    with tempfile.TemporaryDirectory() as folder:
        os.chdir(folder)
        os.environ["HOME"] = folder
        write_corpus(Path("corpus.txt"))
        save_base(Path("joined-base"))  # the friend of `joined` allows this base, although these runs need none
        write_hotkey(WALLETS, "validator", "V")
        for name in (*HONEST, WITHOUT_STATES):
            write_hotkey(WALLETS, "miners", name)
        write_runs(checkout, earlier)
        with tarfile.open(HERE / f"{SEVENTH}.tar.xz", "w:xz", preset=9) as archive:
            for name in SEVENTH_FLAGS:
                for path in sorted(Path().glob(f"{name}*")):
                    archive.add(path)


if __name__ == "__main__":
    main(*(Path(each).resolve() for each in sys.argv[1:]))
