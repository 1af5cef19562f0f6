"""Write 38efb05-runs.tar.xz: `python -m tests.released.make_fourth CHECKOUT`, with a checkout of 38efb05."""

import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
from contextlib import ExitStack
from pathlib import Path

from tests.federation.federation import free_port, write_corpus
from tests.model.families.models import save_model
from tests.released.archives import FOURTH, FOURTH_FLAGS, FOURTH_ROUNDS, HERE, HONEST, write_hotkey
from tests.released.make_third import command, record_outputs, start_miner, validator

MORE = 2  # rounds after those of the archive
TRAIN = ("train", "--device", "cpu", "--run.threads", 1, "--data.cache", "cache", "--validator.host", "127.0.0.1")


def train(name, folder, rounds, axons):
    flags = (*FOURTH_FLAGS[name], "--rounds", rounds)
    if name == "llama":  # the run records the whole path, so a moved one goes on without this flag
        flags += ("--model.init", "llama-base")
    if name == "streaming":
        argv = validator(folder, *flags, "--axons", *axons)
    else:
        own = ("--wallet.name", "validator", "--wallet.hotkey", "V", "--wallet.path", "wallets")
        argv = command(*TRAIN, *own, *flags, "--run.dir", folder, "--dashboard.port", 0)
    subprocess.run(argv, check=True)


def main(checkout):
    os.environ["PYTHONPATH"] = str(Path(checkout, "src").resolve())
    with ExitStack() as stack:
        os.chdir(stack.enter_context(tempfile.TemporaryDirectory()))
        write_corpus(Path("corpus.txt"))
        save_model(Path("llama-base"), hidden_size=8, head_dim=4, intermediate_size=16)
        write_hotkey(Path("wallets"), "validator", "V")
        ports = []
        for name in HONEST[:2]:
            write_hotkey(Path("wallets"), "miners", name)
            ports.append(free_port())
            start_miner(stack, name, "--axon.port", ports[-1], "--data.source", "corpus.txt", ready="listening on")

        for name in FOURTH_FLAGS:
            if name != "streaming":  # or `train` would make a secret key for its miner
                write_hotkey(Path(name, "wallets"), "miners", "M1")
            train(name, name, FOURTH_ROUNDS, ports)
            record_outputs(name)
            shutil.copytree(name, f"resumed/{name}")
            train(name, f"resumed/{name}", FOURTH_ROUNDS + MORE, ports)
            shutil.copy(f"resumed/{name}/rounds.jsonl", f"{name}.resumed.jsonl")

        with tarfile.open(HERE / f"{FOURTH}.tar.xz", "w:xz", preset=9) as archive:
            for name in FOURTH_FLAGS:
                for path in sorted(Path().glob(f"{name}*")):
                    archive.add(path)


if __name__ == "__main__":
    main(sys.argv[1])
