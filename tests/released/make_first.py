"""Write 0a6a106-first.tar.xz: `python -m tests.released.make_first CHECKOUT`, with a checkout of 0a6a106."""

import json
import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
from contextlib import ExitStack
from pathlib import Path

from safetensors.numpy import load_file

from tests.federation.federation import write_corpus
from tests.federation.program import wait_until
from tests.released.archives import FIRST_FLAGS, HERE, HONEST, write_hotkey

# 0a6a106 has presets only, and a checkpoint of its smallest has 16 MB. So this adds a smaller one, and nothing else.
START = """
import runpy, sys
from fedgpt2 import config, types
config.PRESETS["1x1x2x16"] = types.ModelShape(1, 1, 2, 16)
runpy.run_module(sys.argv.pop(1), run_name="__main__")
"""
MACHINE = ("--wallet.path", "wallets", "--device", "cpu", "--run.threads", 1, "--data.cache", "cache")
PORTS = range(8091, 8096)


def start(*argv, module="fedgpt2", **how):
    return subprocess.Popen([sys.executable, "-c", START, module, *map(str, argv)], **how)


def miner(name, port):
    write_hotkey(Path("wallets"), "miners", name)
    argv = ["--wallet.name", "miners", "--wallet.hotkey", name, "--axon.port", port, "--run.dir", "first.miners"]
    argv += [*MACHINE, "--data.source", "text:corpus.txt", "--gradient.precision", "fp32"]
    how = {"stdout": subprocess.PIPE, "text": True}
    started = start("miner", *argv, **how) if name in HONEST else start(*argv, module="fedgpt2.cli.hostile", **how)
    next(line for line in started.stdout if "listening on" in line)
    return started


def validator(run, ports):
    wallet = ("--wallet.name", "validator", "--wallet.hotkey", "V")
    return start("validator", *wallet, *MACHINE, *FIRST_FLAGS, "--run.dir", run, "--axons", *ports)


def wait_for_round(number):
    lines = Path("first/rounds.jsonl")
    wait_until(lambda: lines.exists() and lines.read_text().count("\n") >= number, f"round {number}", seconds=120)


def output(*argv):
    return start(*argv, "--run.dir", "first", stdout=subprocess.PIPE, text=True).communicate()[0]


def train():
    """Kill the validator after a round without a checkpoint, start it again, and stop it before the end."""
    killed = validator("first", PORTS)
    wait_for_round(4)
    killed.kill()
    killed.wait()
    stopped = validator("first", PORTS)
    wait_for_round(9)
    stopped.terminate()
    stopped.wait()


def record_outputs():
    ranking = json.loads(output("ranking", "--json", "--replay"))
    Path("first.replay.json").write_text(json.dumps(ranking))
    Path("first.ranking.json").write_text(output("ranking", "--json"))
    rounds = [json.loads(output("ranking", "--json", "--miner", line["hotkey"])) for line in ranking["miners"]]
    Path("first.rounds.json").write_text(json.dumps(rounds))
    output("export", "--out", "model")
    shutil.copy("model/run.json", "first.export.json")


def resume():
    shutil.copytree("first", "resumed")
    validator("resumed", PORTS[: len(HONEST)]).wait()
    shutil.copy("resumed/rounds.jsonl", "first.resumed.jsonl")
    weights = load_file("resumed/checkpoints/round-000012/model.safetensors")
    Path("first.weights.json").write_text(
        json.dumps({name: each.ravel()[:1024].tolist() for name, each in weights.items()})
    )


def main(checkout):
    os.environ["PYTHONPATH"] = os.pathsep.join([str(Path(checkout, "src").resolve()), os.environ.get("PYTHONPATH", "")])
    with ExitStack() as stack:
        os.chdir(stack.enter_context(tempfile.TemporaryDirectory()))
        write_corpus(Path("corpus.txt"))
        write_hotkey(Path("wallets"), "validator", "V")
        for name, port in zip((*HONEST, "R4"), PORTS, strict=True):
            stack.callback(stack.enter_context(miner(name, port)).kill)
        train()
        record_outputs()
        archive = stack.enter_context(tarfile.open(HERE / "0a6a106-first.tar.xz", "w:xz", preset=9))
        archive.add("first.miners")
        resume()
        pages = sorted(Path("cache").glob("text/pages/*/report-*"))
        for path in [Path("first"), *Path().glob("first.*.json*"), *pages]:
            archive.add(path)


if __name__ == "__main__":
    main(sys.argv[1])
