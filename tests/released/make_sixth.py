"""Write 4d680da-runs.tar.xz: `python -m tests.released.make_sixth CHECKOUT`, with a checkout of 4d680da."""

import asyncio
import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
from contextlib import ExitStack
from pathlib import Path

from benchmarks.chaos.relay import Relay
from tests.federation.federation import free_port, write_corpus
from tests.model.lora.bases import save_base
from tests.released.archives import HERE, HONEST, SHIRKER, SIXTH, SIXTH_FLAGS, SIXTH_ROUNDS, write_hotkey
from tests.released.make_fourth import MORE, TRAIN
from tests.released.make_third import MACHINE, command, record_outputs, start_miner, validator

WALLETS = Path("wallets")
TEXT = ("--data.source", "corpus.txt")
LINK_BYTES = 16_000  # a second; on so slow a link, even a tiny model gets sparse codecs
PACE = 80  # tokens a second; only miners that are about as slow as their links compute ahead


def plugin(name):
    return "--gradient.strategy", "plugin", "--gradient.plugin", name, "--gradient.log", "on"


def checked(folder, *flags):
    ports = {name: free_port() for name in (*HONEST[:2], SHIRKER)}
    with ExitStack() as stack:
        for name, port in ports.items():
            method = plugin("tests.released.shirking_plugin:gradient") if name == SHIRKER else ()
            start_miner(stack, name, "--axon.port", port, *TEXT, *method, ready="listening on")
        subprocess.run(validator(folder, *flags, "--axons", *ports.values()), check=True)


async def slowly(data):
    await asyncio.sleep(len(data) / LINK_BYTES)
    return data


async def run_behind(relay, argv):
    await relay.listen(True)
    with relay.altered(slowly):
        await asyncio.to_thread(subprocess.run, argv, check=True)
    await relay.close()


def sparse(folder, *flags):
    """Miners that connect themselves count as remote, so the planner chooses the codecs."""
    os.environ["TOKENS_A_SECOND"] = str(PACE)
    paced = plugin("tests.federation.paced_plugin:paced")
    port = free_port()
    relay = Relay(free_port(), port, miner_connects=True)
    address = f"{write_hotkey(WALLETS, 'validator', 'V')}@127.0.0.1:{relay.port}"
    hotkeys = {name: write_hotkey(WALLETS, "miners", name) for name in HONEST[:2]}
    with ExitStack() as stack:
        for name in hotkeys:
            start_miner(stack, name, "--validator", address, *TEXT, *paced, ready="--axons")
        listening = ("--validator.host", "127.0.0.1", "--validator.port", port)
        asyncio.run(run_behind(relay, validator(folder, *flags, *listening, "--axons", *hotkeys.values())))


def joined(folder, *flags):
    write_hotkey(Path(folder, "wallets"), "miners", "M1")  # or `train` would make a secret key for its miner
    own = ("--wallet.name", "validator", "--wallet.hotkey", "V", "--wallet.path", WALLETS, "--run.dir", folder)
    argv = command(*TRAIN, *own, *flags, "--data.share", "--validator.port", free_port(), "--dashboard.port", 0)
    with ExitStack() as stack:
        host = stack.enter_context(subprocess.Popen(argv, stdout=subprocess.PIPE, text=True))
        stack.callback(host.kill)
        link = next(word for line in host.stdout for word in line.split() if word.startswith("fedgpt2://"))
        keys = ("--wallet.name", "miners", "--wallet.hotkey", HONEST[0], "--run.dir", "miners/friend")
        method = ("--base.allow", "joined-base", "--gradient.precision", "fp32")
        friend = stack.enter_context(subprocess.Popen(command("join", link, *keys, *MACHINE, *method)))
        stack.callback(friend.kill)
        sys.stdout.writelines(host.stdout)
        assert host.wait() == 0


def main(checkout):
    os.environ["PYTHONPATH"] = os.pathsep.join(map(str, [Path(checkout, "src").resolve(), HERE.parents[1]]))
    with tempfile.TemporaryDirectory() as folder:
        os.chdir(folder)
        os.environ["HOME"] = folder
        write_corpus(Path("corpus.txt"))
        save_base(Path("joined-base"), hidden_size=8, head_dim=4, intermediate_size=16)
        write_hotkey(WALLETS, "validator", "V")
        for name in HONEST:
            write_hotkey(WALLETS, "miners", name)

        for train in (checked, sparse, joined):
            name = train.__name__
            train(name, *SIXTH_FLAGS[name], "--rounds", SIXTH_ROUNDS[name])
            record_outputs(name)
            shutil.copy(f"models/{name}/model.safetensors", f"{name}.export.safetensors")
            shutil.copytree(name, f"resumed/{name}")
            train(f"resumed/{name}", *SIXTH_FLAGS[name], "--rounds", SIXTH_ROUNDS[name] + MORE)
            shutil.copy(f"resumed/{name}/rounds.jsonl", f"{name}.resumed.jsonl")

        with tarfile.open(HERE / f"{SIXTH}.tar.xz", "w:xz", preset=9) as archive:
            for name in SIXTH_FLAGS:
                for path in sorted(Path().glob(f"{name}*")):
                    archive.add(path)


if __name__ == "__main__":
    main(sys.argv[1])
