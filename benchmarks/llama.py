"""Check a model of the Llama family from end to end: SmolLM2-135M on tiny Shakespeare.

    .venv/bin/python benchmarks/llama.py TINY_SHAKESPEARE [CELL ...]

Each finished cell is appended to results/llama.jsonl, and only missing ones are run.

    start        the held-out loss before training; loss and gradient must equal those of transformers
    loop RATE    the plain AdamW loop of `tuning.py`, on its 16,384 tokens
    train        `fedgpt2 train` with two miners and its defaults; transformers scores the export and writes with it
    half         a shorter run with one honest miner and `half_miner.py`; the share of its tokens that each is paid for

It holds if `train` ends at most 0.03 above the best loop, the honest miner is paid in full and the other for at most
0.55. All cells take about 40 CPU-minutes and 14 GB.
"""

import argparse
import json
import subprocess
import sys
import tempfile
import threading
import time
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer, PreTrainedModel, pipeline

from fedgpt2.bench.report import commit, hardware
from fedgpt2.config import Model
from fedgpt2.gradient.strategy import Exact
from fedgpt2.launch.local_miners import free_ports, is_free
from fedgpt2.model.hardware import prepare
from fedgpt2.model.network import build_network
from fedgpt2.pretrained.folder import initial_weights, sized
from record import RESULTS, cpu_seconds
from tuning import MARGIN, held_out_loss, loop, mean_loss, train
from tuning_texts import Text, divide, shakespeare

TABLE = RESULTS / "llama.jsonl"
MODEL = "HuggingFaceTB/SmolLM2-135M"
RATES = ("1e-4", "3e-4", "1e-3")
ROUNDING = 1e-4
MOST_PAY = 0.55
HALF_TOKENS = 6144
Row = dict[str, Any]


def main() -> int:
    """Run the missing cells, and print their rows; 0 if the claims hold."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("shakespeare", type=Path)
    parser.add_argument("cells", nargs="*")
    parser.add_argument("--keep", type=Path, help="folder in which the runs stay")
    given = parser.parse_args()
    prepare("cpu", 1)
    encode = partial(AutoTokenizer.from_pretrained(MODEL).encode, add_special_tokens=False, verbose=False)
    text = divide(shakespeare(given.shakespeare), encode)
    for cell in given.cells or ("start", *(f"loop {rate}" for rate in RATES), "train", "half"):
        if cell not in rows():
            row = measure(cell, text, given.keep)
            with TABLE.open("a") as table:
                print(json.dumps(row), file=table)
        print(json.dumps(rows()[cell]), flush=True)
    return 0 if holds(rows()) else 1


def rows() -> dict[str, Row]:
    """The row of each finished cell."""
    lines = TABLE.read_text().splitlines() if TABLE.exists() else []
    return {row["cell"]: row for row in map(json.loads, lines)}


def holds(found: dict[str, Row]) -> bool:
    """Whether all cells are there and meet their bars."""
    loops = [row["loss"] for cell, row in found.items() if cell.startswith("loop")]
    if len(loops) < len(RATES) or not {"start", "train", "half"} <= found.keys():
        return False
    equal = max(found["start"]["loss_error"], found["start"]["gradient_error"]) <= ROUNDING
    fair = found["half"]["paid"]["honest"] == 1.0 and found["half"]["paid"]["half"] <= MOST_PAY
    return bool(equal and fair and found["train"]["loss"] <= min(loops) + MARGIN)


def measure(cell: str, text: Text, keep: Path | None) -> Row:
    """Run a cell, and return its row."""
    row = {"cell": cell, "date": f"{datetime.now(UTC):%Y-%m-%d}", "commit": commit(), "hardware": hardware()}
    began, (kind, *words) = cpu_seconds(), cell.split()
    with tempfile.TemporaryDirectory() as temporary:
        folder = (keep or Path(temporary)) / cell.replace(" ", "_")
        if kind == "start":
            found = compared(text)
        elif kind == "loop":
            found = looped(text, float(words[0]))
        elif kind == "half":
            found = paid(text, folder)
        else:
            found = trained(text, folder, words)
    return row | found | {"cpu_seconds": round(cpu_seconds() - began)}


def open_model(name: str | Path) -> PreTrainedModel:
    """Open a model in transformers, in fp32."""
    model: PreTrainedModel = AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32, use_cache=False)
    return model


def compared(text: Text) -> Row:
    """Return how far the loss and the worst tensor of the gradient are from transformers', the latter by its norm."""
    windows, theirs = text.held_out[:1], open_model(MODEL)
    loss = mean_loss(theirs, windows)
    torch.autograd.backward(loss)
    settings = sized(Model(init=MODEL))
    ours = build_network(settings.shape, initial_weights(settings))
    gradient = ours.weights.empty_like()
    result = Exact(1, "fp32")(ours, windows, out=gradient, stop=threading.Event())
    expected = {name: each.grad for name, each in theirs.named_parameters() if each.grad is not None}
    errors = [float((view - expected[name]).norm() / expected[name].norm()) for name, view in gradient.views.items()]
    return {
        "loss": held_out_loss(theirs, text),
        "loss_error": abs(result.loss - loss.item()),
        "gradient_error": max(errors),
    }


def looped(text: Text, rate: float) -> Row:
    """Train in transformers alone."""
    model = open_model(MODEL)
    loop(model, text.shuffled(), rate)
    return {"loss": held_out_loss(model, text)}


def trained(text: Text, folder: Path, flags: list[str]) -> Row:
    """Train with `fedgpt2 train`."""
    export = train(text, folder, flags, MODEL)
    (written,) = pipeline("text-generation", str(export))("ROMEO:\n", max_new_tokens=30, do_sample=False)
    return {
        "loss": held_out_loss(open_model(export), text),
        "tokens": json.loads((export / "run.json").read_text())["tokens"],
        "text": written["generated_text"],
    }


def paid(text: Text, folder: Path) -> Row:
    """Train with a miner that does half of its work beside an honest one."""
    (port,) = free_ports(1)
    program = [sys.executable, str(Path(__file__).with_name("half_miner.py"))]
    own = folder / "half"
    own.mkdir(parents=True)
    (own / "text.txt").write_text(text.training)
    files = ["--data.source", str(own / "text.txt"), "--wallet.path", str(own / "wallets"), "--run.dir", str(own)]
    machine = ["--device", "cpu", "--run.threads", "1", "--axon.port", str(port)]
    with subprocess.Popen([*program, *files, *machine]) as miner:
        try:
            while is_free(port):  # or the run would begin without it
                if miner.poll() is not None:
                    raise SystemExit("half_miner.py has ended")
                time.sleep(1)
            export = train(text, folder / "validator", ["--axons", str(port)], MODEL, HALF_TOKENS, 1)
        finally:
            miner.terminate()
    rounds = [json.loads(line) for line in (export.parent / "rounds.jsonl").read_text().splitlines()]
    last = {"half" if each["axon"].endswith(f":{port}") else "honest": each for each in rounds[-1]["miners"]}
    return {
        "rounds": len(rounds),
        "tokens": {name: each["work"]["tokens"] for name, each in last.items()},
        "paid": {name: round(each["work"]["total"] / each["work"]["tokens"], 3) for name, each in last.items()},
    }


if __name__ == "__main__":
    sys.exit(main())
