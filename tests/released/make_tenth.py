"""Write 56715e7-runs.tar.xz: `python -m tests.released.make_tenth CHECKOUT`, with a checkout of 56715e7.

The programs run in the test world of that checkout. The functions `start_NAME` also go on with the unpacked runs, if
these are in the working directory, the world plays there, and the variables are those of `environment`.
"""

import json
import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
from functools import partial
from pathlib import Path

from tests.model.lora.bases import save_base
from tests.released.make_ninth import LOSSLESS, go_on
from tests.released.make_third import record_outputs
from tests.world.library import Library
from tests.world.machines import kind_of, play

ARCHIVE = Path(__file__).resolve().parent / "56715e7-runs.tar.xz"
TEXT = "text-40000.txt"
BASE = "tiny-base"
STATE = "state"  # the folder with the account of both protected sites
EPSILON = 400  # so that a few rows stand for thousands
SITE_FILES = {
    "protected": {"protected": "site0-60x24.jsonl", "protected-ward": "site1-50x24.jsonl"},
    "open": {"open": "site2-40x24.jsonl", "open-depot": "uneven.jsonl"},
}
_SMALL = {"checkpoint.keep": 1, "run.eval_windows": 8}
_PATIENT = _SMALL | {"run.patience": 100, "run.eval_every": 4}
_SITES = {"model.init": BASE, "lora.rank": 2, "data.sites": 2}
_PRIVACY = {"protected": {"privacy.epsilon": EPSILON}, "open": {"privacy.epsilon": "off"}}
_MUON = {"model.preset": "1x1x16x256x300", "optimizer.name": "muon", "optimizer.batch": 512}
_GPT2 = {"model.preset": "1x1x8x16x300", "optimizer.batch": 128, "optimizer.first_batch": 128}
FLAGS = {
    "protected": _SMALL | _SITES | {"epochs": 2},
    "open": _PATIENT | _SITES | {"epochs": 8, "optimizer.batch": 512},
    "uneven": _PATIENT | _MUON | {"data.source": "uneven.jsonl", "epochs": 8},
    "helped": _PATIENT | _GPT2 | {"data.source": TEXT, "data.share": True, "tokens": 50_000, "round.streaming": "on"},
}
"""The flags of `train`, without those for the machine and the sites' files."""


def environment():
    """Return the variables of all programs: lossless codecs, and the account in the working directory."""
    return LOSSLESS | {"XDG_STATE_HOME": str(Path(STATE).resolve())}


def start_sites(name, world):
    """Start the host and its other site; returns their machines."""
    files = SITE_FILES[name]
    host, site = (world.machine(each, 500, link=4) for each in files)
    host.train(FLAGS[name] | _PRIVACY[name] | {"data.source": files[name]})
    own = {"base.allow": [BASE], "wallet.hotkey": "default"}  # the usual key depends on the file's whole path
    hotkey = site.hotkey
    site.join(host, own | _PRIVACY[name] | {"data.own": files[site.name]})
    site.hotkey = hotkey
    return host, site


def start_uneven(world):
    """Start `train` alone; returns its machine in a tuple."""
    return (world.machine("uneven", 1000).train(FLAGS["uneven"]),)


def start_helped(world):
    """Start the host and its friend, who has the stored link with today's port; returns their machines."""
    host = world.machine("helped", 64, link=4).train(FLAGS["helped"])
    if (file := Path("helped.link.txt")).exists():
        secret = file.read_text().split("/")[-1]
        host.link.set_result(f"fedgpt2://{host.hotkey}@127.0.0.1:{host.port}/{secret}")
    return host, world.machine("helped-friend", 64).join(host)


STARTS = {
    "protected": partial(start_sites, "protected"),
    "open": partial(start_sites, "open"),
    "uneven": start_uneven,
    "helped": start_helped,
}


async def write(name, world):
    host, *_ = STARTS[name](world)
    if name == "helped":
        assert await host.until(lambda: [*map(kind_of, host.records)].count("streaming") >= 6, 1000)
        Path("helped.link.txt").write_text(host.link.result())  # noqa: ASYNC240
    else:
        assert await host.until(lambda: len(host.records) >= 10, 1000)


async def finish_protected(world):
    host, site = STARTS["protected"](world)
    await host.wait()
    await site.wait(60)


def write_inputs():
    library = Library(".")
    library.text(40_000)
    for site, rows in enumerate((60, 50, 40)):
        library.own_data(site, rows, 24)
    save_base(Path(BASE), hidden_size=8, head_dim=4, intermediate_size=16, max_position_embeddings=256)
    short, long = Path(library.own_data(3, 60, 24)), Path(library.own_data(4, 1, 200))
    system = {"role": "system", "content": "Be brief."}
    rows = [json.loads(line)["messages"] for file in (short, long) for line in file.read_text().splitlines()]
    Path("uneven.jsonl").write_text("".join(json.dumps({"messages": [system, *row]}) + "\n" for row in rows))
    short.unlink()
    long.unlink()


def enter(folder):
    os.chdir(folder)
    os.environ.update(environment())


def main():
    with tempfile.TemporaryDirectory() as folder:
        stored = Path(folder, "stored")
        stored.mkdir()
        os.environ["HOME"] = folder
        enter(stored)
        write_inputs()
        for seed, name in enumerate(STARTS):
            play(partial(write, name), ".", seed, print)
        for path in [*Path().glob("*/keys"), *Path().glob("*/wallets"), *Path().glob("*/logs")]:
            shutil.rmtree(path)  # the world writes them again

        enter(shutil.copytree(stored, Path(folder, "resumed")))
        for seed, (name, start) in enumerate(STARTS.items(), len(STARTS)):
            play(finish_protected if name == "protected" else partial(go_on, start), ".", seed, print)
            shutil.copy(f"{name}/rounds.jsonl", stored / f"{name}.resumed.jsonl")
        (weights,) = Path("protected/checkpoints").glob("*/model.safetensors")
        shutil.copy(weights, stored / "protected.finished.safetensors")
        shutil.copy(f"{STATE}/fedgpt2/privacy.sqlite", stored / "protected.finished.sqlite")

        enter(stored)
        for name in STARTS:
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
