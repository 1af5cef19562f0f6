"""Fine-tune distilgpt2 with a plain loop in transformers and with `fedgpt2 train`, and compare the held-out losses.

    .venv/bin/python benchmarks/tuning.py TINY_SHAKESPEARE [CELL ...]

A cell is `TEXT loop RATE [BATCH [WARMUP]]` or `TEXT train [FLAG ...]`. Each finished one is appended to
results/tuning.jsonl, and only missing ones are run. All train on 16,384 tokens with one thread, and transformers scores
their final weights on the same 3,072 tokens, which were cut out of the text before.

`loop` has torch's AdamW, steps of 1,024 tokens, clipping at 1 and a linear decay to 0. It has no dropout, which only
harms so short a training. `train` is the command with two miner processes and its defaults; its last round
may add a window, so its row states the tokens.

It holds if, on both texts, `train` ends at most 0.03 above the best loop.
"""

import argparse
import json
import subprocess
import sys
import tempfile
from datetime import UTC, datetime
from pathlib import Path

import numpy as np
import torch
from transformers import GPT2LMHeadModel, PreTrainedModel, get_linear_schedule_with_warmup

from fedgpt2.bench.report import commit, hardware
from fedgpt2.model.hardware import prepare
from record import RESULTS, cpu_seconds
from tuning_texts import MODEL, WINDOW, Text, divide, shakespeare, speeches

TABLE = RESULTS / "tuning.jsonl"
TOKENS = 16_384
TEXTS = ("shakespeare", "speeches")
RATES = ("5e-5", "1e-4", "2e-4", "4e-4")
MARGIN = 0.03


def main() -> int:
    """Run the missing cells, and print the table; 0 if the claim holds."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("shakespeare", type=Path)
    parser.add_argument("cells", nargs="*")
    parser.add_argument("--keep", type=Path, help="folder in which the runs of `train` stay")
    given = parser.parse_args()
    prepare("cpu", 1)
    texts = {"shakespeare": divide(shakespeare(given.shakespeare)), "speeches": divide(speeches())}
    usual = [f"{text} {kind}" for text in TEXTS for kind in ("start", *(f"loop {rate}" for rate in RATES), "train")]
    for cell in given.cells or usual:
        if cell not in losses():
            row = measure(cell, texts[cell.split()[0]], given.keep)
            with TABLE.open("a") as table:
                print(json.dumps(row), file=table)
        print(f"{cell:40}{losses()[cell]:.4f}", flush=True)
    return 0 if all(holds(losses(), text) for text in TEXTS) else 1


def losses() -> dict[str, float]:
    """The held-out loss of each finished cell."""
    rows = map(json.loads, TABLE.read_text().splitlines()) if TABLE.exists() else ()
    return {row["cell"]: row["loss"] for row in rows}


def holds(found: dict[str, float], text: str) -> bool:
    """Whether `train` is within the margin of the best loop on a text."""
    loops = [loss for cell, loss in found.items() if cell.startswith(f"{text} loop")]
    return len(loops) >= len(RATES) and found.get(f"{text} train", np.inf) <= min(loops) + MARGIN


def measure(cell: str, text: Text, keep: Path | None) -> dict[str, object]:
    """Train as a cell says, and return its row."""
    row: dict[str, object] = {
        "cell": cell,
        "date": f"{datetime.now(UTC):%Y-%m-%d}",
        "commit": commit(),
        "hardware": hardware(),
    }
    began, (_, kind, *words) = cpu_seconds(), cell.split()
    with tempfile.TemporaryDirectory() as folder:
        place = (keep or Path(folder)) / cell.replace(" ", "_")
        model = open_model(train(text, place, words) if kind == "train" else MODEL)
        if kind == "train":
            row["tokens"] = json.loads((place / "run/export/run.json").read_text())["tokens"]
        if kind == "loop":
            loop(model, text.shuffled(), float(words[0]), *map(int, words[1:]))
        loss = held_out_loss(model, text)
    return row | {"cpu_seconds": round(cpu_seconds() - began), "loss": loss}


def open_model(name: str | Path) -> GPT2LMHeadModel:
    """Open a model without dropout, and with torch's faster kernel for the same activation."""
    model = GPT2LMHeadModel.from_pretrained(name, activation_function="gelu_pytorch_tanh", use_cache=False)
    return model.train(mode=False)


def loop(model: PreTrainedModel, windows: np.ndarray, rate: float, batch: int = 1024, warmup: int = 0) -> None:
    """Train on the first of the `windows`; `batch`: tokens of a step; `warmup`: steps."""
    steps = np.split(windows[: TOKENS // WINDOW], TOKENS // batch)
    optimizer = torch.optim.AdamW(model.parameters(), lr=rate, fused=True)
    schedule = get_linear_schedule_with_warmup(optimizer, warmup, len(steps))
    for step in steps:
        torch.autograd.backward(mean_loss(model, step))
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        schedule.step()
        optimizer.zero_grad()


def train(
    text: Text, folder: Path, flags: list[str], model: str = MODEL, tokens: int = TOKENS, miners: int = 2
) -> Path:
    """Run `fedgpt2 train` in a new folder; return its export."""
    folder.mkdir(parents=True)
    (folder / "text.txt").write_text(text.training)
    command = ["train", "--data.source", f"{folder}/text.txt", "--model.init", model, "--tokens", str(tokens)]
    machine = ["--miners", str(miners), "--device", "cpu", "--run.threads", "1", "--run.dir", str(folder / "run")]
    closed = ["--dashboard.port", "0", "--validator.port", "0", "--wallet.path", str(folder / "wallets")]
    subprocess.run([sys.executable, "-m", "fedgpt2", *command, *machine, *closed, *flags], check=True)
    return folder / "run/export"


def mean_loss(model: PreTrainedModel, windows: np.ndarray) -> torch.Tensor:
    """The loss on `windows` [n, l + 1], in nats per token."""
    tokens = torch.tensor(windows)
    return torch.nn.functional.cross_entropy(model(tokens[:, :-1]).logits.flatten(0, 1), tokens[:, 1:].flatten())


def held_out_loss(model: PreTrainedModel, text: Text) -> float:
    """The loss on the held-out windows, in nats per token."""
    with torch.no_grad():
        return round(float(np.mean([mean_loss(model, window[None]).item() for window in text.held_out])), 4)


if __name__ == "__main__":
    sys.exit(main())
