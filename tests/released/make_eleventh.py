"""Write 63be489-runs.tar.xz: `python -m tests.released.make_eleventh CHECKOUT`, with a checkout of 63be489.

The programs of `speculated` are processes, and the others run in the test world of that checkout. The functions
`start_NAME` also go on with the unpacked runs, as those of `make_tenth` do.
"""

import csv
import json
import os
import shutil
import signal
import subprocess
import sys
import tarfile
import tempfile
from contextlib import closing
from functools import partial
from pathlib import Path

from tests.federation.federation import Federation, write_corpus
from tests.federation.program import start_server, wait_until
from tests.model.lora.bases import save_base
from tests.released.archives import HONEST, write_hotkey
from tests.released.make_ninth import go_on
from tests.released.make_tenth import BASE, EPSILON, STATE, TEXT, enter
from tests.released.make_third import record_outputs
from tests.world.library import Library
from tests.world.machines import play

ARCHIVE = Path(__file__).resolve().parent / "63be489-runs.tar.xz"
ROUNDS = 10  # at least
TABLE = "questions.csv"
HOSTS_ROWS = "site0-40x24.jsonl"
VISITS, PERSON = "visits.csv", "patient"  # the other site's file, and its column
_SMALL = {"checkpoint.keep": 1, "run.eval_windows": 8}
_PATIENT = _SMALL | {"run.patience": 100, "run.eval_every": 4}
_GPT2 = {"model.preset": "1x1x8x16x300", "optimizer.batch": 128, "optimizer.first_batch": 128}
_ON_TEXT = _PATIENT | _GPT2 | {"data.source": TEXT, "tokens": 50_000}
_LORA = {"model.init": BASE, "lora.rank": 2}
PRIVACY = {"privacy.epsilon": EPSILON}
FLAGS = {
    "alone": _ON_TEXT | {"optimizer.name": "muon"},
    "tabled": _PATIENT | _LORA | {"data.source": TABLE, "epochs": 8, "optimizer.batch": 256},
    "mined": _ON_TEXT | {"round.streaming": "off", "round.min_miners": 2},
    "persons": _SMALL | _LORA | PRIVACY | {"data.source": HOSTS_ROWS, "data.sites": 2, "epochs": 2},
}
"""All flags but those for the machine. `validator` wrote `mined`, and `train` the others."""

SITE_FLAGS = PRIVACY | {"data.own": VISITS, "data.person": PERSON, "base.allow": [BASE]}

_SPECULATING = "tests.federation.shared_program:main"  # of the checkout; it emulates the validator's GPU
_SPECULATED_FLAGS = (
    *("--model.preset", "1x1x8x16x300", "--data.source", "corpus.txt", "--optimizer.batch", 256, "--rounds", 1000),
    *("--round.min_miners", 2, "--checkpoint.every", 1, "--checkpoint.keep", 1, "--run.eval_windows", 8),
    *("--wallet.path", "wallets", "--wallet.name", "validator", "--wallet.hotkey", "V"),
    *("--run.dir", "speculated", "--device", "cuda:0", "--run.threads", 1),
)


def start_alone(name, world):
    """Start `train` alone, in direct rounds; returns its machine in a tuple."""
    return (world.machine(name, 200).train(FLAGS[name] | {"direct": "on"}),)


def start_mined(world):
    """Start the validator and its two miners; returns their machines."""
    speeds = {"mined-fast": 64, "mined-slow": 32}
    miners = [world.machine(name, speed).mine({"data.source": TEXT}) for name, speed in speeds.items()]
    axons = {"axons": [miner.axon for miner in miners]}
    return world.machine("mined", 1e4, link=4).validate(FLAGS["mined"] | axons), *miners


def start_persons(world):
    """Start the host, which protects rows, and its other site, which protects persons; returns their machines."""
    host, site = (world.machine(name, 500, link=4) for name in ("persons", "persons-ward"))
    host.train(FLAGS["persons"])
    hotkey = site.hotkey
    site.join(host, SITE_FLAGS | {"wallet.hotkey": "default"})  # the usual key depends on the file's whole path
    site.hotkey = hotkey
    return host, site


STARTS = {
    "alone": partial(start_alone, "alone"),
    "tabled": partial(start_alone, "tabled"),
    "mined": start_mined,
    "persons": start_persons,
}


async def write(start, world):
    host, *_ = start(world)
    assert await host.until(lambda: len(host.records) >= ROUNDS, 1000)


async def finish_persons(world):
    host, site = start_persons(world)
    await host.wait()
    await site.wait(60)


def write_speculated(folder):
    """Write the run in `folder`, and kill its validator in a round whose plan is stored; returns the run directory."""
    folder.mkdir()
    start_server()
    with closing(Federation(folder, None)) as federation:
        federation.source = write_corpus(folder / "corpus.txt").name
        write_hotkey(federation.wallets, "validator", "V")
        for name in HONEST[:2]:
            write_hotkey(federation.wallets, "miners", name)
        miners = [federation.miner(name, program=_SPECULATING) for name in HONEST[:2]]
        argv = ["validator", *_SPECULATED_FLAGS, "--axons", *(miner.port for miner in miners)]
        validator = federation.start("validator", argv, program=_SPECULATING)
        wait_until(lambda: len(federation.rows("speculated")) >= ROUNDS, "the rounds", [validator, *miners])
        assert all(miner.lines("speculation kept") for miner in miners)
        for miner in miners:
            miner.signal(signal.SIGSTOP)
        assert validator.exit_code(2) is None  # by then it waits for their answers
        validator.kill()
        assert federation.checkpoint(len(federation.rows("speculated")), "speculated").exists()
    return folder / "speculated"


def write_inputs():
    library = Library(".")
    library.text(40_000)
    library.own_data(0, 40, 24)
    save_base(Path(BASE), hidden_size=8, head_dim=4, intermediate_size=16, max_position_embeddings=256)
    chats = Path(library.own_data(1, 60, 24))
    pairs = [[turn["content"] for turn in json.loads(line)["messages"]] for line in chats.read_text().splitlines()]
    chats.unlink()
    with Path(TABLE).open("w", newline="") as file:
        csv.writer(file).writerows([("question", "answer"), *pairs])
    visits = [(person, visit) for person in range(40) for visit in range(1 + person % 3)]
    lines = [f"P{person},Visit {visit} in bed {person}?,ward {person % 2}" for person, visit in visits]
    Path(VISITS).write_text("\n".join([f"{PERSON},question,answer", *lines]))


def main():
    with tempfile.TemporaryDirectory() as folder:
        stored = Path(folder, "stored")
        stored.mkdir()
        os.environ["HOME"] = folder
        shutil.copytree(write_speculated(Path(folder, "processes")), stored / "speculated")
        enter(stored)
        write_inputs()
        for seed, start in enumerate(STARTS.values()):
            play(partial(write, start), ".", seed, print)
        for path in [*Path().glob("*/keys"), *Path().glob("*/wallets"), *Path().glob("*/logs")]:
            shutil.rmtree(path)  # the world writes them again

        enter(shutil.copytree(stored, Path(folder, "resumed")))
        for seed, (name, start) in enumerate(STARTS.items(), len(STARTS)):
            play(finish_persons if name == "persons" else partial(go_on, start), ".", seed, print)
            shutil.copy(f"{name}/rounds.jsonl", stored / f"{name}.resumed.jsonl")
        shutil.copy(f"{STATE}/fedgpt2/privacy.sqlite", stored / "persons.finished.sqlite")

        enter(stored)
        for name in [*STARTS, "speculated"]:
            record_outputs(name)
            (weights,) = Path("models", name).glob("*.safetensors")
            shutil.copy(weights, f"{name}.export.safetensors")
        with tarfile.open(ARCHIVE, "w:xz", preset=9) as archive:
            for name in sorted({*os.listdir()} - {"models", "symbols.json"}):
                archive.add(name)


if __name__ == "__main__":
    checkout = Path(sys.argv[1]).resolve()
    path = os.pathsep.join(map(str, [checkout / "src", checkout]))
    if os.environ.get("PYTHONPATH") == path:
        main()
    else:
        subprocess.run([sys.executable, __file__, checkout], env=os.environ | {"PYTHONPATH": path}, check=True)
