"""Write 25f04f5-runs.tar.xz: `python -m tests.released.make_ninth CHECKOUT`, with a checkout of 25f04f5.

The programs run in the test world of that checkout. The functions `start_NAME` also go on with the unpacked runs, if
these are in the working directory and the world plays there.
"""

import json
import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
from dataclasses import asdict
from functools import partial
from pathlib import Path
from unittest import mock

import fedgpt2
from fedgpt2.batch import Batch
from fedgpt2.training.gradient.exact import Exact
from fedgpt2.training.gradient.strategy import Result
from tests.model.lora.bases import save_base
from tests.network.chain.fake_chain import FakeNeuron
from tests.released.make_third import record_outputs
from tests.world.library import Library
from tests.world.machines import kind_of, play
from tests.world.subnet import WorldSubnet

ARCHIVE = Path(__file__).resolve().parent / "25f04f5-runs.tar.xz"
TEXT = "text-40000.txt"
SITE_FILES = {"sites": "site0-60x24.jsonl", "sites-depot": "site1-90x24.jsonl", "sites-shop": "site2-12x24.jsonl"}
SYSTEM = "Be brief."
_SMALL = {"checkpoint.keep": 1, "run.patience": 100, "run.eval_windows": 8}
_GPT2 = _SMALL | {"model.preset": "1x1x8x16x300", "optimizer.batch": 128, "optimizer.first_batch": 128}
_LORA = {"model.init": "sites-base", "lora.rank": 2, "optimizer.batch": 256}
_BY_HEART = {"model.preset": "1x1x16x96x300", "optimizer.lr": 0.03, "optimizer.batch": 768, "run.eval_every": 5}
FLAGS = {
    "sites": _SMALL | _LORA | {"data.source": SITE_FILES["sites"], "data.sites": 3, "epochs": 3, "run.eval_every": 4},
    "friendly": _GPT2 | {"data.source": TEXT, "data.share": True, "tokens": 50_000, "round.streaming": "on"},
    "masked": _SMALL | _BY_HEART | {"data.source": "masked.jsonl"},
    "subnet": _GPT2 | {"data.source": TEXT, "round.streaming": "off", "round.min_miners": 2},
}
"""All flags but those for the machine and the chain. `validator` wrote the last of these runs, `train` the others."""

HONEST, DEBTOR = ("subnet-fast", "subnet-slow"), "subnet-debtor"  # the names of the subnet's miners
TEMPO = 10  # blocks
MORE = 4  # rounds after those of the archive
LOSSLESS = {"FEDGPT2_CODEC__STATE": "fp32", "FEDGPT2_CODEC__UPDATE": "none", "FEDGPT2_CODEC__GRADIENT": "fp32"}
"""With four bits, a change in the last place of a gradient can round to another level, and the runs then part."""


def start_sites(world):
    """Start the host and its two other sites; returns their machines."""
    host, *others = (world.machine(name, 500, link=4) for name in SITE_FILES)
    host.train(FLAGS["sites"])
    own = {"base.allow": ["sites-base"], "wallet.hotkey": "default"}  # the usual key depends on the file's whole path
    for site in others:
        hotkey = site.hotkey
        site.join(host, own | {"data.own": SITE_FILES[site.name]})
        site.hotkey = hotkey
    return host, *others


def start_friendly(world):
    """Start the host and its friend, who has the stored link with today's port; returns their machines."""
    host = world.machine("friendly", 64, link=4).train(FLAGS["friendly"])
    if (file := Path("friendly.link.txt")).exists():
        secret = file.read_text().split("/")[-1]
        host.link.set_result(f"fedgpt2://{host.hotkey}@127.0.0.1:{host.port}/{secret}")
    return host, world.machine("friendly-friend", 64).join(host)


def start_masked(world):
    """Start `train` alone; returns its machine in a tuple."""
    return (world.machine("masked", 1000).train(FLAGS["masked"]),)


def start_subnet(world, subnet=None):
    """Start the validator and the honest miners, by default on the stored chain; returns their machines."""
    subnet = subnet or stored_subnet(world)
    data = {"data.source": TEXT}
    miners = [subnet.mine(world.machine(name, speed), data) for name, speed in zip(HONEST, (10, 5), strict=True)]
    return subnet.validate(world.machine("subnet", 1e4, link=4), FLAGS["subnet"]), *miners


def stored_subnet(world):
    """Return the subnet at the block where its validator stopped. Its `epochs` begin anew."""
    stored = json.loads(Path("subnet.chain.json").read_text())
    subnet = WorldSubnet(world, TEMPO)
    neurons = [each | {"row": {int(uid): weight for uid, weight in each["row"].items()}} for each in stored["neurons"]]
    subnet.chain.neurons = [FakeNeuron(**each) for each in neurons]
    subnet.chain.weights = [tuple(each) for each in stored["weights"]]
    subnet.chain.block = stored["block"]
    subnet.chain.__post_init__()
    return subnet


async def write_sites(world):
    host, *_ = start_sites(world)
    assert await host.until(lambda: len(host.records) >= 40, 1000)


async def write_friendly(world):
    host, _ = start_friendly(world)
    assert await host.until(lambda: [*map(kind_of, host.records)].count("streaming") >= 12, 1000)
    Path("friendly.link.txt").write_text(host.link.result())  # noqa: ASYNC240


async def write_masked(world):
    (host,) = start_masked(world)
    assert await host.until(lambda: len(host.records) >= 100, 1000)
    assert len({loss for _, loss in host.best_losses[-5:]}) == 1  # the best weights are old


def shirking(model, windows, *, out, stop):
    """Compute only a quarter of each sequence."""
    batch = Batch.of(windows)
    return Result(Exact(8, "fp32")(model, batch.prefix(batch.seq_len // 4), out=out, stop=stop).loss, batch.n_tokens)


async def write_subnet(world):
    subnet = WorldSubnet(world, TEMPO)
    subnet.mine(world.machine(DEBTOR, 10), {"data.source": TEXT, "gradient.log": "on"}, strategy=shirking)
    validator, *_ = start_subnet(world, subnet)
    await validator.wait(3.8 * subnet.epoch_seconds)  # the third payout is on the chain, and has yet to be paid
    await validator.end()
    chain = subnet.chain
    assert sum(bool(epoch.pay) for epoch in chain.epochs) == 2
    credits = [line.credit for line in fedgpt2.open_run("subnet").ranking()]
    assert min(credits) < 0 < max(credits)
    stored = {"block": chain.block, "tempo": TEMPO, "weights": chain.weights}
    stored |= {"epochs": [*map(asdict, chain.epochs)], "neurons": [*map(asdict, chain.neurons)]}
    Path("subnet.chain.json").write_text(json.dumps(stored, indent=1))  # noqa: ASYNC240


async def go_on(start, world):
    host, *_ = start(world)
    assert await host.until(lambda: len(host.records) >= MORE, 1000)


def write_inputs():
    library = Library(".")
    library.text(40_000)
    for site, rows in enumerate((60, 90, 12)):
        library.own_data(site, rows, 24)
    save_base(Path("sites-base"), hidden_size=8, head_dim=4, intermediate_size=16, max_position_embeddings=64)
    plain = Path(library.own_data(3, 60, 24))
    rows = [json.loads(line)["messages"] for line in plain.read_text().splitlines()]
    system = {"role": "system", "content": SYSTEM}
    Path("masked.jsonl").write_text("".join(json.dumps({"messages": [system, *row]}) + "\n" for row in rows))
    plain.unlink()


RUNS = {
    "sites": (write_sites, start_sites),
    "friendly": (write_friendly, start_friendly),
    "masked": (write_masked, start_masked),
    "subnet": (write_subnet, start_subnet),
}


def write_lossless(stored, folder):
    """Go on with a copy of the `stored` sites in `folder`, without lossy codecs, and store its rounds."""
    os.chdir(shutil.copytree(stored, folder))
    with mock.patch.dict(os.environ, LOSSLESS):
        play(partial(go_on, start_sites), ".", log=print)
    shutil.copy("sites/rounds.jsonl", stored / "sites.lossless.jsonl")


def main():
    with tempfile.TemporaryDirectory() as folder:
        stored, resumed = Path(folder, "stored"), Path(folder, "resumed")
        stored.mkdir()
        os.chdir(stored)
        os.environ["HOME"] = folder
        write_inputs()
        for seed, (write, _) in enumerate(RUNS.values()):
            play(write, ".", seed, print)
        for path in [*Path().glob("*/keys"), *Path().glob("*/wallets"), *Path().glob("*/logs")]:
            shutil.rmtree(path)  # the world writes them again

        os.chdir(shutil.copytree(stored, resumed))
        for seed, (name, (_, start)) in enumerate(RUNS.items(), len(RUNS)):
            play(partial(go_on, start), ".", seed, print)
            shutil.copy(f"{name}/rounds.jsonl", stored / f"{name}.resumed.jsonl")

        write_lossless(stored, Path(folder, "lossless"))

        os.chdir(stored)
        for name in RUNS:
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
