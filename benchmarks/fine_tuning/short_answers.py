"""Count the right answers that the README's LoRA line gives after training on a few hundred labelled questions.

FOLDER has train.csv and test.csv of Banking77, which Casanueva, Temčinas, Gerz, Henderson and Vulić (PolyAI, 2020)
labelled and published under CC BY 4.0: https://github.com/PolyAI-LDN/task-specific-datasets. The task is to write the
category of a customer's message. It uses 24 categories, each with 20 rows for training and 20 for the test.

`--commit` and a baseline, which does not limit the batches of short answers, each train for three epochs with three
seeds. transformers then lets each export answer greedily. The claim holds if `--commit` has three points more right
answers on average.
"""

import argparse
import csv
import io
import json
import os
import random
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path
from statistics import fmean
from typing import Any

from peft import AutoPeftModelForCausalLM
from transformers import AutoTokenizer

from benchmarks import ROOT
from benchmarks.bench.report import hardware

BASELINE = "7f18a074"
LINE = "train --model.init distilbert/distilgpt2 --lora.rank 16 --epochs 3"
CATEGORIES = 24
ROWS = 20  # of each category
SEEDS = (1, 2, 3)
TARGET = 0.03
LONGEST_ANSWER = 12  # tokens
QUESTIONS = 60  # that are answered at once

Row = tuple[str, str]


def chosen_rows(file: Path) -> list[Row]:
    """Return questions with their answers, for every third category in the alphabet."""
    with file.open(encoding="utf-8", newline="") as opened:
        records = list(csv.DictReader(opened))
    random.Random(0).shuffle(records)  # noqa: S311  (a sample, not a secret)
    questions: dict[str, list[str]] = {}
    for record in records:
        questions.setdefault(record["category"], []).append(record["text"].strip())
    categories = sorted(questions)[2::3][:CATEGORIES]
    return [(question, name.replace("_", " ")) for name in categories for question in questions[name][:ROWS]]


def train(commit: str, data: Path, run: Path, seed: int) -> None:
    """Train with a clean copy of `commit`, on one thread."""
    archive = subprocess.run(["git", "archive", commit, "src"], cwd=ROOT, capture_output=True, check=True).stdout
    with tempfile.TemporaryDirectory() as copy, tarfile.open(fileobj=io.BytesIO(archive)) as files:
        files.extractall(copy, filter="data")
        environment = os.environ | {"PYTHONPATH": f"{copy}/src", "OMP_NUM_THREADS": "1"}
        flags = ["--data.source", data, "--run.dir", run, "--run.seed", str(seed)]
        command = [sys.executable, "-m", "fedgpt2", *LINE.split(), *flags]
        subprocess.run(command, env=environment, stdout=sys.stderr, check=True)


def share_right(export: Path, test: list[Row]) -> float:
    """Return the share of the questions to which an adapter gives exactly the expected answer."""
    model = AutoPeftModelForCausalLM.from_pretrained(export).merge_and_unload()
    tokenizer = AutoTokenizer.from_pretrained(export, padding_side="left")
    tokenizer.pad_token = tokenizer.eos_token
    by_length = sorted(test, key=lambda row: len(row[0]))  # for less padding
    right = 0
    for start in range(0, len(test), QUESTIONS):
        questions, expected = zip(*by_length[start : start + QUESTIONS], strict=True)
        chats = [[{"role": "user", "content": question}] for question in questions]
        prompts = tokenizer.apply_chat_template(chats, add_generation_prompt=True, padding=True, return_tensors="pt")
        tokens = model.generate(**prompts, max_new_tokens=LONGEST_ANSWER, do_sample=False)
        answers = tokenizer.batch_decode(tokens[:, prompts["input_ids"].shape[1] :], skip_special_tokens=True)
        right += sum(answer.strip() == wanted for answer, wanted in zip(answers, expected, strict=True))
    return right / len(test)


def measure(commit: str, data: Path, run: Path, seed: int, test: list[Row]) -> dict[str, Any]:
    """Return the right answers and the tokens of one run, which is trained unless it has its export."""
    if not (run / "export").exists():
        train(commit, data, run, seed)
    rounds = map(json.loads, (run / "rounds.jsonl").read_text().splitlines())
    return {"right": share_right(run / "export", test), "tokens": sum(each["tokens"] for each in rounds)}


def row_of(name: str, commit: str, data: Path, test: list[Row]) -> dict[str, Any]:
    """Return the results of one commit. Its runs lie beside the file `data`."""
    results: list[Any] = []
    for seed in SEEDS:
        run = data.parent / f"{commit}-seed-{seed}"
        kept = run.with_suffix(".json")
        if not kept.exists():
            kept.write_text(json.dumps(measure(commit, data, run, seed, test)))
        results.append(json.loads(kept.read_text()))
    return {"name": name, "commit": commit, "seeds": results, "mean": fmean(each["right"] for each in results)}


def main() -> int:
    """Train and measure, and print the result as JSON."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", type=Path, metavar="FOLDER")
    parser.add_argument("--commit", default="HEAD", help="the version to compare with the baseline")
    parser.add_argument("--keep", type=Path, help="a folder for the runs, which a later start reuses")
    given = parser.parse_args()
    naming = ["git", "rev-parse", "--short=8", given.commit]
    commit = subprocess.run(naming, cwd=ROOT, capture_output=True, text=True, check=True).stdout.strip()
    test = chosen_rows(given.folder / "test.csv")
    with tempfile.TemporaryDirectory() as temporary:
        data = (given.keep or Path(temporary)).resolve() / "pooled.csv"
        data.parent.mkdir(parents=True, exist_ok=True)
        with data.open("w", encoding="utf-8", newline="") as file:
            csv.writer(file).writerows([("question", "answer"), *chosen_rows(given.folder / "train.csv")])
        baseline = row_of("baseline", BASELINE, data, test)
        today = row_of("today", commit, data, test)
    holds = today["mean"] >= baseline["mean"] + TARGET
    print(json.dumps({"commit": commit, "hardware": hardware(), "rows": [baseline, today], "holds": holds}))
    return 0 if holds else 1


if __name__ == "__main__":
    sys.exit(main())
