"""Train adapters of rank 16 on SmolLM2-135M-Instruct, with `fedgpt2 train` and with TRL and peft. Prints JSON.

Data and loss are those of `conversations.py`. Each side is a whole command on one thread; `train` has its defaults, and
TRL the best of three learning rates. The claim holds if our loss is at most 0.02 above TRL's, in at most 1.15 times its
CPU time and 1.3 times its memory, and if the adapter in peft and the merged export give the same logits.
"""

import argparse
import json
import os
import resource
import sys
import tempfile
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any

import torch
from peft import PeftModel
from transformers import AutoModelForCausalLM

import fedgpt2
from benchmarks.fine_tuning.conversations import (
    EPOCHS,
    MODEL,
    answer_loss,
    kept,
    marked_tokenizer,
    read_split,
    write_data,
)
from benchmarks.recipes import timed
from fedgpt2.tools.bench.report import commit, hardware

RANK = 16
RATES = (2e-4, 5e-4, 1.2e-3)
LIMITS = {"loss": 0.02, "time": 1.15, "memory": 1.3, "logits": 1e-3}


def measured(arguments: Sequence[object], folder: Path) -> dict[str, Any]:
    """Run Python as `timed` does, and add its CPU time, which other programs disturb less."""
    before = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
    found, _ = timed(arguments, folder)
    return found | {"cpu_seconds": sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) - before}


def train_trl(model: str, rate: float, epochs: float, folder: Path) -> dict[str, Any]:
    """Train the baseline, and measure its last weights."""
    with tempfile.TemporaryDirectory() as out:
        found = measured(["-m", "benchmarks.fine_tuning.lora_trl", model, RANK, rate, epochs, out], folder)
        return found | {"rate": rate, "loss": answer_loss(out, folder)}


def train_ours(model: str, epochs: float, flags: Sequence[str], folder: Path) -> dict[str, Any]:
    """Train with the command that a user would type, and measure its exports."""
    with tempfile.TemporaryDirectory() as temporary:
        own = Path(temporary)
        command = ["-m", "fedgpt2", "train", "--model.init", model, "--lora.rank", RANK, "--epochs", epochs]
        found = measured([*command, "--data.source", folder / "data", "--run.threads", 1, *flags], own)
        run = fedgpt2.open_run(own / "runs" / "default")
        merged = fedgpt2.export(run, own / "merged", dtype="fp32").path
        adapter = fedgpt2.export(run, own / "adapter", adapter=True).path
        last = fedgpt2.export(run, own / "last", dtype="fp32", round=max(run.val_loss())).path
        return found | {
            "own_losses": run.val_loss(),
            "loss": answer_loss(merged, folder),  # `train` keeps its best weights
            "last_loss": answer_loss(last, folder),
            "logits": logit_difference(model, adapter, merged, folder),
        }


@torch.no_grad()
def logit_difference(model: str, adapter: Path, merged: Path, folder: Path) -> float:
    """Return the largest difference between the logits of the two exports, on a validation conversation."""
    tokens = marked_tokenizer().apply_chat_template(read_split(folder, "validation")[0], return_tensors="pt")
    load = partial(AutoModelForCausalLM.from_pretrained, dtype=torch.float32)
    adapted = PeftModel.from_pretrained(load(model), adapter)
    return float((adapted(**tokens).logits - load(merged)(**tokens).logits).abs().max())


def main() -> int:
    """Train, measure and print."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("file", type=Path, metavar="FILE")
    parser.add_argument("--keep", type=Path, help="a folder for the baselines, which a later start reuses")
    parser.add_argument("--model", default=MODEL, help="another model with the same tokeniser")
    parser.add_argument("--epochs", type=float, default=EPOCHS)
    parser.add_argument("--rates", type=float, nargs="+", default=RATES)
    parser.add_argument("--flags", default="", help="further flags of `train`, in one string")
    given = parser.parse_args()
    os.environ["OMP_NUM_THREADS"] = "1"
    document = {"commit": commit(), "hardware": hardware(), "model": given.model, "epochs": given.epochs}
    with tempfile.TemporaryDirectory() as temporary:
        folder = (given.keep or Path(temporary)).resolve()
        write_data(given.file, folder / "data")
        marked_tokenizer().save_pretrained(folder / "tokenizer")
        document["untrained"] = kept(folder / "untrained.json", partial(answer_loss, given.model, folder))
        document["trl"] = [
            kept(
                folder / f"peft-{rate}-{given.epochs:g}.json",
                partial(train_trl, given.model, rate, given.epochs, folder),
            )
            for rate in given.rates
        ]
        ours = train_ours(given.model, given.epochs, given.flags.split(), folder)
    best = min(document["trl"], key=lambda each: each["loss"])
    compared = {
        "loss": ours["loss"] - best["loss"],
        "time": ours["cpu_seconds"] / best["cpu_seconds"],
        "memory": ours["gb"] / best["gb"],
        "logits": ours["logits"],
    }
    holds = all(compared[name] <= limit for name, limit in LIMITS.items())
    print(json.dumps(document | {"ours": ours, "best": best, "compared": compared, "holds": holds}))
    return 0 if holds else 1


if __name__ == "__main__":
    sys.exit(main())
