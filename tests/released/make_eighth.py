"""Write 7f18a07-runs.tar.xz: `python -m tests.released.make_eighth CHECKOUT`, with a checkout of 7f18a07."""

import os
import shutil
import signal
import subprocess
import sys
import tarfile
import tempfile
from contextlib import ExitStack
from pathlib import Path

from tests.federation.federation import free_port, write_corpus
from tests.model.lora.bases import save_base
from tests.released.archives import EIGHTH, EIGHTH_FLAGS, HERE, HONEST, write_hotkey
from tests.released.make_fourth import MORE, TRAIN
from tests.released.make_seventh import listening_miner, use, validate
from tests.released.make_sixth import WALLETS
from tests.released.make_third import command, record_outputs, start_miner

SHORT = 4000  # characters; a model soon learns so few by heart


def training(folder, *flags):
    """Return the command of `train`."""
    write_hotkey(Path(folder, "wallets"), "miners", "M1")  # or `train` would make a secret key for its miner
    own = ("--wallet.name", "validator", "--wallet.hotkey", "V", "--wallet.path", WALLETS, "--run.dir", folder)
    return command(*TRAIN, *own, *flags, "--validator.port", 0, "--dashboard.port", 0)


def interrupt(argv):
    """Press Ctrl-C once the program has printed a round."""
    with subprocess.Popen(argv, stdout=subprocess.PIPE, text=True) as program:
        for line in program.stdout:
            sys.stdout.write(line)
            if line.startswith("round "):
                break
        program.send_signal(signal.SIGINT)
        sys.stdout.writelines(program.stdout)


def write_runs():
    for name in ("complete", "overfitted"):
        subprocess.run(training(name, *EIGHTH_FLAGS[name]), check=True)
    interrupt(training("interrupted", *EIGHTH_FLAGS["interrupted"]))
    shutil.copytree("interrupted", "resumed")
    done = len(Path("resumed/rounds.jsonl").read_text().splitlines())
    subprocess.run(training("resumed", *EIGHTH_FLAGS["interrupted"], "--rounds", done + MORE), check=True)
    shutil.copy("resumed/rounds.jsonl", "interrupted.resumed.jsonl")

    with ExitStack() as stack:
        validate([listening_miner(stack, name) for name in HONEST], "audited", *EIGHTH_FLAGS["audited"])
    with ExitStack() as stack:
        ports = {name: free_port() for name in HONEST[:2]}
        for name, port in ports.items():
            start_miner(stack, name, "--axon.port", port, "--data.source", "short.txt", ready="listening on")
        validate(ports.values(), "stalled", *EIGHTH_FLAGS["stalled"])


def main(checkout):
    with tempfile.TemporaryDirectory() as folder:
        os.chdir(folder)
        os.environ["HOME"] = folder
        use(checkout)
        Path("short.txt").write_text(write_corpus(Path("corpus.txt")).read_text()[:SHORT])
        save_base(Path("complete-base"), hidden_size=8, head_dim=4, intermediate_size=16)
        write_hotkey(WALLETS, "validator", "V")
        for name in HONEST:
            write_hotkey(WALLETS, "miners", name)

        write_runs()
        with tarfile.open(HERE / f"{EIGHTH}.tar.xz", "w:xz", preset=9) as archive:
            archive.add("short.txt")
            for name in EIGHTH_FLAGS:
                record_outputs(name)
                shutil.copy(f"models/{name}/model.safetensors", f"{name}.export.safetensors")
                for path in sorted(Path().glob(f"{name}*")):
                    archive.add(path)


if __name__ == "__main__":
    main(Path(sys.argv[1]).resolve())
