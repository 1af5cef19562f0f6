"""Measure whether `train` exports the weights that do best on fresh data of the same kind.

    python -m benchmarks.fine_tuning.export_choice facts|answers|books --seed 1 [--epochs 40] [--held_out off]

The small base is fine-tuned with the defaults. `facts` are 30 made-up homes, `answers` 300 beginnings of a dictionary's
entries, and `books` five parts of that dictionary beside 20 facts. transformers measures the export, and the weights
after every few steps, on fresh examples. The noise is two standard errors of the difference between the export and the
best of these, for as many examples as the run holds out. Prints a line of JSON, as in
studies/results/export-choice.jsonl.
"""

import argparse
import json
import math
import random
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import torch
import torch.nn.functional as F
from torch import Tensor
from torch.nn.utils.rnn import pad_sequence
from transformers import AutoTokenizer, PreTrainedModel, PreTrainedTokenizerBase

import fedgpt2
from benchmarks.home_links import plain_loop
from benchmarks.home_links.yardstick import Row, heading, print_row, small_base
from fedgpt2.validator.step.training_state import Training

FRESH = 200  # examples
BOOK_CHARACTERS = 20_000
CONTEXT = 64  # tokens
IGNORED = -100
TOWNS = ("Rome", "Oslo", "Lima", "Bern", "Cairo", "Paris", "Kyoto", "Quito", "Dakar", "Perth", "Riga", "Hanoi")

Pair = tuple[str, str]  # a question and its answer; for plain text, the question is empty


def facts(rng: random.Random, count: int) -> list[Pair]:
    """Return questions whose answers cannot be guessed."""
    syllables = [consonant + vowel for consonant in "bdklmnrst" for vowel in "aeiou"]
    names = rng.sample([(first + second).title() for first in syllables for second in syllables], count)
    return [(f"Where does {name} live?", f"In {rng.choice(TOWNS)}.") for name in names]


def write_data(folder: Path, given: argparse.Namespace) -> tuple[list[Pair], list[Pair]]:
    """Write the data set; return its conversations, and fresh examples."""
    rng = random.Random(given.seed)  # noqa: S311
    entries = [" ".join(each.split()) for each in given.dictionary.read_text("utf-8").split("\n\n") if len(each) > 200]
    rng.shuffle(entries)
    pairs = facts(rng, 30 + FRESH)
    if given.data == "answers":
        pairs = [entry[:50].partition(" ")[::2] for entry in entries if " " in entry[:20]][: 300 + FRESH]
    trained, fresh = pairs[:-FRESH], pairs[-FRESH:]
    folder.mkdir()
    if given.data == "books":
        text = "\n".join(entries[:5000])
        for number in range(5):
            (folder / f"{number}.txt").write_text(text[number * BOOK_CHARACTERS :][:BOOK_CHARACTERS], "utf-8")
        trained = trained[:20]
        fresh = [*fresh[:2], *(("", text[-1000 * (1 + number) :][:300]) for number in range(FRESH - 2))]
    records = [{"question": question, "answer": answer} for question, answer in trained]
    (folder / "pairs.json").write_text(json.dumps(records))
    return trained, fresh


def encoded(tokenizer: PreTrainedTokenizerBase, pairs: list[Pair]) -> tuple[Tensor, Tensor]:
    """Return the padded inputs and targets of examples, both [n, t]."""
    inputs = []
    targets = []
    for question, answer in pairs:
        prompt = tokenizer.encode(f"User: {question}\n\nAssistant:") if question else []
        learnt = tokenizer.encode(f" {answer}{tokenizer.eos_token}", verbose=False)
        inputs.append(torch.tensor(prompt + learnt)[:-1][:CONTEXT])
        targets.append(torch.tensor([IGNORED] * len(prompt) + learnt)[1:][:CONTEXT])
    return pad_sequence(inputs, batch_first=True), pad_sequence(targets, batch_first=True, padding_value=IGNORED)


@torch.no_grad()
def losses(model: PreTrainedModel, inputs: Tensor, targets: Tensor) -> Tensor:
    """Return the loss of each example, [n]."""
    nats = F.cross_entropy(model(inputs).logits.mT, targets, reduction="none")
    return nats.sum(1) / (targets != IGNORED).sum(1)


def measure(folder: Path, given: argparse.Namespace) -> Row:
    """Train, and compare the export with the weights on the way."""
    trained, fresh = write_data(folder / "data", given)
    tokenizer = AutoTokenizer.from_pretrained(small_base())
    examples = encoded(tokenizer, fresh)
    model = plain_loop.load(small_base()).eval()
    curve: dict[int, Tensor] = {}  # by step
    take_steps = Training.take_steps

    def watched(training: Training, *arguments: Any) -> Iterator[object]:  # noqa: ANN401
        for step in take_steps(training, *arguments):
            if training.optimizer.steps >= 1.15 * max(curve, default=3):
                model.transformer.load_state_dict(training.weights.views)
                curve[training.optimizer.steps] = losses(model, *examples)
            yield step

    with mock.patch.object(Training, "take_steps", watched):
        run = fedgpt2.train(
            model={"init": small_base()},
            data={"source": folder / "data", "cache": folder / "cache", "held_out": given.held_out},
            epochs=given.epochs,
            run={"dir": folder / "run", "seed": given.seed, "threads": 1},
            wallet={"path": folder / "wallets"},
            validator={"port": 0},
            dashboard={"port": 0},
            observer=fedgpt2.Observer(),
        )
    export = plain_loop.load(run.path / "export").eval()
    exported = losses(export, *examples)
    best = min(curve.values(), key=torch.mean)
    settings = run.facts["settings"]
    n_held_out = settings["run"]["eval_windows"] if given.data == "books" else len(trained) // 10
    inputs, targets = encoded(tokenizer, trained)
    is_right = (export(inputs).logits.argmax(-1) == targets) | (targets == IGNORED)
    tokens = sum(record.tokens for record in run.records())
    validated = (1 + len(run.val_loss())) * settings["run"]["eval_windows"] * settings["data"]["seq_len"]
    return {
        "export": round(float(exported.mean()), 3),
        "best": round(float(best.mean()), 3),
        "last": round(float(curve[max(curve)].mean()), 3),
        "noise": round(2 * float((exported - best).std()) / math.sqrt(n_held_out), 3),
        "known": int(is_right.all(1).sum()),
        "tokens": tokens,
        "exported_tokens": json.loads((run.path / "export" / "run.json").read_text())["tokens"],
        "validated_tokens": validated,
    }


def main() -> None:
    """Train and print."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", choices=["facts", "answers", "books"])
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--epochs", type=float, default=0.0)
    parser.add_argument("--held_out", default="")
    parser.add_argument("--dictionary", type=Path, default="runs/gcide.txt", help="see benchmarks.data.dictionary")
    given = parser.parse_args()
    row = heading(given.data, given.seed, "") | {"epochs": given.epochs, "held_out": given.held_out}
    with tempfile.TemporaryDirectory() as folder:
        print_row(row | measure(Path(folder), given))


if __name__ == "__main__":
    main()
