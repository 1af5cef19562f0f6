"""Run the README's LoRA line with a friend and alone, as real processes on home links. Needs root, and two cores.

    .venv/bin/python -m benchmarks.groups.friend TEXT [--minutes 15] [--json]

TEXT is tiny Shakespeare, or any text file; its last twentieth is kept as the test text. Host and friend each have a
network namespace with 100 Mbit/s down and 20 up, and one core. The base model is downloaded first, for both. Ctrl-C
stops each run after the given time, and transformers and peft then measure the exported adapter.

It holds if the run with the friend has 1.5 times the tokens, and a lower loss. The exit code is 1 otherwise.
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
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import torch
from huggingface_hub import snapshot_download
from peft import PeftModel
from transformers import AutoModelForCausalLM, AutoTokenizer

import fedgpt2
from benchmarks.home_links.namespaces import Machine, homes
from fedgpt2.tools.bench.report import commit, hardware

BASE = "distilbert/distilgpt2"
LINE = ("--model.init", BASE, "--lora.rank", "16", "--data.share", "--validator.share_model")
MIN_TOKENS = 1.5
_TEST_SHARE = 0.05
_WINDOW = 128  # tokens of a test sequence, as in training on a CPU
_PATIENCE = 600  # seconds for a link to be printed, and for a program to end


@contextmanager
def running(machine: Machine, core: int, folder: Path, words: Sequence[str]) -> Iterator[subprocess.Popen[bytes]]:
    """Run `fedgpt2` on one core of a machine, in a new `folder` whose file `log` gets the output."""
    folder.mkdir()
    command = [*machine.inside, "taskset", "-c", str(core), sys.executable, "-m", "fedgpt2", *words]
    environment = os.environ | {"HF_HUB_OFFLINE": "1"}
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


def train(text: Path, folder: Path, seconds: float, *, with_friend: bool) -> dict[str, Any]:
    """Train in a new `folder` until Ctrl-C, and return the tokens and the whole time."""
    folder.mkdir()
    cores = sorted(os.sched_getaffinity(0))
    with homes(2, down=100, up=20) as (_, home, other), ExitStack() as stack:
        began = time.monotonic()
        words = ["train", "--data.source", str(text), *LINE, "--run.dir", "runs/friends"]
        host = stack.enter_context(running(home, cores[0], folder / "host", words))
        programs = [host]
        if with_friend:
            link = link_in(folder / "host" / "log", host)
            words = ["join", link, "--name", "Ada", "--wallet.path", "wallets"]
            programs.append(stack.enter_context(running(other, cores[1], folder / "friend", words)))
        time.sleep(max(0.0, began + seconds - time.monotonic()))
        host.send_signal(signal.SIGINT)
        code = host.wait(_PATIENCE)
        whole = time.monotonic() - began
        for friend in programs[1:]:
            friend.send_signal(signal.SIGINT)
            friend.wait(_PATIENCE)
    if code:
        sys.exit(f"the host has failed:\n{(folder / 'host' / 'log').read_text()}")
    records = list(fedgpt2.open_run(folder / "host" / "runs" / "friends").records())
    return {
        "tokens": sum(record.progress for record in records),
        "seconds": round(whole, 1),
        "rounds": len(records),
        "streaming_rounds": sum(bool(record.plan and record.plan.streaming) for record in records),
        "friend_has_model": any((folder / "friend" / "models").glob("*/*.safetensors")),
    }


@torch.no_grad()
def loss_on(text: str, adapter: Path) -> float:
    """Return the mean loss of the base with an `adapter`, by transformers and peft."""
    model = PeftModel.from_pretrained(AutoModelForCausalLM.from_pretrained(BASE), adapter)
    ids = torch.tensor(AutoTokenizer.from_pretrained(BASE)(text, verbose=False)["input_ids"])
    sequences = ids[: len(ids) // _WINDOW * _WINDOW].view(-1, _WINDOW)
    total = sum(model(batch, labels=batch).loss.item() * len(batch) for batch in sequences.split(8))
    return round(total / len(sequences), 4)


def main() -> int:
    """Run both, and print the result."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("text", type=Path)
    parser.add_argument("--minutes", type=float, default=15)
    parser.add_argument("--keep", type=Path, help="a new folder for the runs and their logs")
    parser.add_argument("--json", action="store_true")
    given = parser.parse_args()
    if os.geteuid() or len(os.sched_getaffinity(0)) < 2:
        sys.exit("this benchmark needs root for its network namespaces, and two cores")
    snapshot_download(BASE, allow_patterns=["*.json", "*.txt", "model.safetensors"])
    whole = given.text.read_text(encoding="utf-8")
    cut = round((1 - _TEST_SHARE) * len(whole))
    rows = {}
    with tempfile.TemporaryDirectory() as temporary:
        folder = (given.keep or Path(temporary)).resolve()
        folder.mkdir(exist_ok=True)
        (folder / "my.txt").write_text(whole[:cut], encoding="utf-8")
        for name in ("friend", "alone"):
            rows[name] = train(folder / "my.txt", folder / name, 60 * given.minutes, with_friend=name == "friend")
        for name, row in rows.items():
            row["loss"] = loss_on(whole[cut:], folder / name / "host" / "runs" / "friends" / "export")
    ratio = round(rows["friend"]["tokens"] / rows["alone"]["tokens"], 3)
    named = [{"name": name, **row} for name, row in rows.items()]
    result = {"commit": commit(), "hardware": hardware(), "minutes": given.minutes, "ratio": ratio, "rows": named}
    print(json.dumps(result) if given.json else json.dumps(result, indent=1))
    return int(ratio < MIN_TOKENS or rows["friend"]["loss"] >= rows["alone"]["loss"])


if __name__ == "__main__":
    sys.exit(main())
