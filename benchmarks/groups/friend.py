"""Run the README's LoRA line with a friend and alone, as real processes on home links. Needs root, and two cores.

    .venv/bin/python -m benchmarks.groups.friend [TEXT] [--minutes 15] [--json]

TEXT is any text file, by default 1.1 MB of the included speeches; its last twentieth is kept as the test text. Host and
friend each have a network namespace with 100 Mbit/s down and 20 up, and one core. Then the host runs alone, while a
plain loop with peft (`peft_loop.py`) has the other core. The base model is downloaded first, for all. Ctrl-C stops each
run after the given time, and transformers and peft then measure its adapter.

It holds if the run with the friend has 1.5 times the tokens of the host alone, and a lower loss. The exit code is 1
otherwise.
"""

import argparse
import json
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import torch
from huggingface_hub import snapshot_download
from peft import PeftModel
from transformers import AutoModelForCausalLM, AutoTokenizer

import fedgpt2
from benchmarks import ROOT
from benchmarks.data.speeches import speeches
from benchmarks.home_links.namespaces import Machine, homes
from fedgpt2.tools.bench.report import commit, hardware

BASE = "distilbert/distilgpt2"
LINE = ("--model.init", BASE, "--lora.rank", "16", "--data.share", "--validator.share_model")
MIN_TOKENS = 1.5
MINUTES = 15
_TEST_SHARE = 0.05
_WINDOW = 128  # tokens of a test sequence, as in training on a CPU
_PATIENCE = 600  # seconds for a link to be printed, and for a program to end


@contextmanager
def running(machine: Machine, core: int, folder: Path, words: Sequence[str]) -> Iterator[subprocess.Popen[bytes]]:
    """Run `python -m WORDS` on one core of a machine, in a new `folder` whose file `log` gets the output."""
    folder.mkdir()
    command = [*machine.inside, "taskset", "-c", str(core), sys.executable, "-m", *words]
    environment = os.environ | {"HF_HUB_OFFLINE": "1", "PYTHONPATH": os.pathsep.join([str(ROOT / "src"), str(ROOT)])}
    with (
        (folder / "log").open("w") as log,
        subprocess.Popen(command, cwd=folder, env=environment, stdout=log, stderr=log) as process,
    ):
        try:
            yield process
        finally:
            process.kill()


def link_in(log: Path, host: subprocess.Popen[bytes]) -> str:
    """Wait for the link that the host prints."""
    end = time.monotonic() + _PATIENCE
    while not (link := re.search(r"fedgpt2://\S+\s", log.read_text())):
        if host.poll() is not None or time.monotonic() > end:
            sys.exit(f"the host has printed no link:\n{log.read_text()}")
        time.sleep(0.5)
    return link[0].strip()


def train(text: Path, folder: Path, seconds: float, *, with_friend: bool) -> dict[str, float]:
    """Run the host beside a friend or beside the loop until Ctrl-C, and return the whole time of each by its name.

    Each has a folder of that name in `folder`, which is new.
    """
    folder.mkdir()
    cores = sorted(os.sched_getaffinity(0))
    with homes(2, down=100, up=20) as (_, home, other), ExitStack() as stack:
        began = time.monotonic()
        words = ["fedgpt2", "train", "--data.source", str(text), *LINE, "--run.dir", "runs/friends"]
        host = stack.enter_context(running(home, cores[0], folder / "host", words))
        if with_friend:
            link = link_in(folder / "host" / "log", host)
            words = ["fedgpt2", "join", link, "--name", "Ada", "--wallet.path", "wallets"]
            friend = stack.enter_context(running(other, cores[1], folder / "friend", words))
            timed = {"host": host}
        else:
            words = ["benchmarks.groups.peft_loop", BASE, str(text), "adapter"]
            timed = {"loop": stack.enter_context(running(other, cores[1], folder / "loop", words)), "host": host}
        time.sleep(max(0.0, began + seconds - time.monotonic()))

        def stop(name: str) -> float:
            timed[name].send_signal(signal.SIGINT)
            if timed[name].wait(_PATIENCE):
                sys.exit(f"the {name} has failed:\n{(folder / name / 'log').read_text()}")
            return round(time.monotonic() - began, 1)

        with ThreadPoolExecutor() as pool:
            times = dict(zip(timed, pool.map(stop, timed), strict=True))
        if with_friend:
            friend.send_signal(signal.SIGINT)
            friend.wait(_PATIENCE)
    return times


def described(run: Path) -> dict[str, Any]:
    """Return the tokens and rounds of a stored run, and its curve by the seconds since its first round began."""
    records = list(fedgpt2.open_run(run).records())
    curve = [{"seconds": 0.0, "tokens": 0, "loss": records[0].initial_val_loss}]
    for record in records:
        seconds = round(curve[-1]["seconds"] + record.seconds.total, 1)
        curve.append({"seconds": seconds, "tokens": curve[-1]["tokens"] + record.progress, "loss": record.val_loss})
    return {
        "tokens": curve[-1]["tokens"],
        "streaming_rounds": sum(bool(record.plan and record.plan.streaming) for record in records),
        "curve": curve,
    }


@torch.no_grad()
def loss_on(text: str, adapter: Path) -> float:
    """Return the mean loss of the base with an `adapter`, by transformers and peft."""
    model = PeftModel.from_pretrained(AutoModelForCausalLM.from_pretrained(BASE), adapter)
    ids = torch.tensor(AutoTokenizer.from_pretrained(BASE)(text, verbose=False)["input_ids"])
    sequences = ids[: len(ids) // _WINDOW * _WINDOW].view(-1, _WINDOW)
    total = sum(model(batch, labels=batch).loss.item() * len(batch) for batch in sequences.split(8))
    return round(total / len(sequences), 4)


def check_machine() -> None:
    """Exit unless this machine can run the benchmark."""
    if sys.platform != "linux" or os.geteuid() or len(os.sched_getaffinity(0)) < 2:
        sys.exit("the run with a friend needs Linux, two cores, and root for its network namespaces")


def measure(whole: str, folder: Path, minutes: float) -> dict[str, Any]:
    """Train on the text `whole` in `folder`, and return the rows "friend", "alone" and "loop"."""
    snapshot_download(BASE, allow_patterns=["*.json", "*.txt", "model.safetensors"])
    cut = round((1 - _TEST_SHARE) * len(whole))
    folder.mkdir(exist_ok=True)
    text = folder / "my.txt"
    text.write_text(whole[:cut], encoding="utf-8")
    times = {
        name: train(text, folder / name, 60 * minutes, with_friend=name == "friend") for name in ("friend", "alone")
    }

    rows = {}
    for name, seconds in times.items():
        run = folder / name / "host" / "runs" / "friends"
        rows[name] = {"seconds": seconds["host"], "loss": loss_on(whole[cut:], run / "export"), **described(run)}
    rows["friend"]["has_model"] = any((folder / "friend" / "friend" / "models").glob("*/*.safetensors"))
    adapter = folder / "alone" / "loop" / "adapter"
    tokens = json.loads((adapter / "tokens.json").read_text())
    rows["loop"] = {"seconds": times["alone"]["loop"], "loss": loss_on(whole[cut:], adapter), "tokens": tokens}
    return rows | {"minutes": minutes}


def main() -> int:
    """Run all three, and print the result."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("text", type=Path, nargs="?")
    parser.add_argument("--minutes", type=float, default=MINUTES)
    parser.add_argument("--keep", type=Path, help="a new folder for the runs and their logs")
    parser.add_argument("--json", action="store_true")
    given = parser.parse_args()
    check_machine()
    whole = given.text.read_text(encoding="utf-8") if given.text else speeches()
    with tempfile.TemporaryDirectory() as temporary:
        rows = measure(whole, (given.keep or Path(temporary)).resolve(), given.minutes)
    if given.json:
        print(json.dumps({"commit": commit(), "hardware": hardware(), **rows}))
    else:
        for name in ("loop", "alone", "friend"):
            print("{:7}{tokens:9,} tokens in {seconds:.0f} s, test loss {loss:.3f}".format(name, **rows[name]))
    friend, alone = rows["friend"], rows["alone"]
    return int(friend["tokens"] < MIN_TOKENS * alone["tokens"] or friend["loss"] >= alone["loss"])


if __name__ == "__main__":
    sys.exit(main())
