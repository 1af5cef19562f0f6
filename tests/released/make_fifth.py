"""Write 8fc1136-runs.tar.xz: `python -m tests.released.make_fifth CHECKOUT`, with a checkout of 8fc1136."""

import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
from contextlib import ExitStack
from pathlib import Path

from tests.federation.federation import free_port, write_corpus
from tests.model.lora.bases import save_base
from tests.released.archives import FIFTH, FIFTH_FLAGS, FIFTH_ROUNDS, HERE, HONEST, write_hotkey
from tests.released.make_fourth import MORE, TRAIN
from tests.released.make_third import command, record_outputs, start_miner, validator
from tests.support.sum_conversations import write_conversations


def train(name, folder, rounds, axons):
    flags = (*FIFTH_FLAGS[name], "--rounds", rounds)
    if name == "streamed":
        argv = validator(folder, *flags, "--axons", *axons)
    else:
        own = ("--wallet.name", "validator", "--wallet.hotkey", "V", "--wallet.path", "wallets")
        argv = command(*TRAIN, *own, *flags, "--run.dir", folder, "--dashboard.port", 0)
    subprocess.run(argv, check=True)


def main(checkout):
    os.environ["PYTHONPATH"] = str(Path(checkout, "src").resolve())
    with ExitStack() as stack:
        os.chdir(stack.enter_context(tempfile.TemporaryDirectory()))
        os.environ["HOME"] = os.getcwd()
        write_corpus(Path("corpus.txt"))
        write_conversations(Path("chats.jsonl"))
        save_base(Path("lora-base"), hidden_size=8, head_dim=4, intermediate_size=16)
        write_hotkey(Path("wallets"), "validator", "V")
        ports = []
        for name in HONEST[:2]:
            write_hotkey(Path("wallets"), "miners", name)
            ports.append(free_port())
            start_miner(stack, name, "--axon.port", ports[-1], "--data.source", "corpus.txt", ready="listening on")

        for name, rounds in FIFTH_ROUNDS.items():
            if name != "streamed":  # or `train` would make a secret key for its miner
                write_hotkey(Path(name, "wallets"), "miners", "M1")
            train(name, name, rounds, ports)
            record_outputs(name)
            shutil.copy(f"models/{name}/model.safetensors", f"{name}.export.safetensors")
            shutil.copytree(name, f"resumed/{name}")
            train(name, f"resumed/{name}", rounds + MORE, ports)
            shutil.copy(f"resumed/{name}/rounds.jsonl", f"{name}.resumed.jsonl")

        with tarfile.open(HERE / f"{FIFTH}.tar.xz", "w:xz", preset=9) as archive:
            for name in FIFTH_FLAGS:
                for path in sorted(Path().glob(f"{name}*")):
                    archive.add(path)


if __name__ == "__main__":
    main(sys.argv[1])
