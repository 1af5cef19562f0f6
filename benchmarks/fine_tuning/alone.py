"""Time `fedgpt2 train` on one machine beside a tuned plain loop and TRL, as whole commands at the same time.

    python -m benchmarks.fine_tuning.alone JOB ... [--banking FOLDER] [--text FILE] [--record]

Each command has one thread, and ours has the defaults and an empty cache. So that all meet the same drift of the
machine, they share one core, and their CPU times are compared. transformers then measures each result on other data, in
fp32. The job `questions` needs a FOLDER with Banking77; see `short_answers.py`. The exit code is 1 if a target is
missed.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from typing import Any

import torch
from peft import PeftModel
from transformers import AutoTokenizer

from benchmarks import RESULTS, ROOT
from benchmarks.bench.report import commit, hardware
from benchmarks.data.speeches import speeches
from benchmarks.fine_tuning.loop import BATCH, load, losses_of, read_rows
from benchmarks.fine_tuning.short_answers import chosen_rows
from benchmarks.race.rivals.arithmetic import MALLOC, fastest_dtype
from fedgpt2.model.pretrained.download import find_model

TABLE = RESULTS / "alone.json"
DISTILGPT2 = "distilbert/distilgpt2"
SMOLLM2 = "HuggingFaceTB/SmolLM2-135M"
SAME_LOSS = 0.01  # nats per token
_PASSAGE = 2000  # characters
_TEST_PASSAGES = 15
_TEST_ROWS = 120


@dataclass(frozen=True)
class Job:
    """What is trained. `rate` is the rivals', and `target` the least ratio of their time to ours."""

    model: str
    rank: int  # 0: all weights
    rate: float
    target: float
    tokens: int = 0  # of plain text
    epochs: float = 0  # of conversations


JOBS = {
    "questions": Job(f"{SMOLLM2}-Instruct", 16, 1e-3, 2.5, epochs=3),
    "lora-distilgpt2": Job(DISTILGPT2, 16, 2e-3, 1.4, tokens=65_536),
    "lora-smollm2": Job(SMOLLM2, 16, 1e-3, 1.4, tokens=65_536),
    "full-distilgpt2": Job(DISTILGPT2, 0, 2e-4, 1.0, tokens=32_768),
    "full-smollm2": Job(SMOLLM2, 0, 2e-4, 1.0, tokens=32_768),
}


def write_questions(banking: Path, folder: Path) -> tuple[Path, Path]:
    """Write 480 questions for training and 120 for the test, under a system message that lists their 24 answers."""
    rows = chosen_rows(banking / "train.csv")
    answers = ", ".join(dict.fromkeys(answer for _, answer in rows))
    system = f"You sort the messages of a bank's customers. Answer with one of these categories: {answers}."
    files = folder / "train.jsonl", folder / "test.jsonl"
    for file, chosen in zip(files, (rows, chosen_rows(banking / "test.csv")[::4]), strict=True):
        turns = (zip(("system", "user", "assistant"), (system, *row), strict=True) for row in chosen)
        chats = ([{"role": role, "content": content} for role, content in each] for each in turns)
        file.write_text("".join(json.dumps({"messages": chat}) + "\n" for chat in chats), encoding="utf-8")
    return files


def write_text(text: str, folder: Path) -> tuple[Path, Path]:
    """Write the files for training and for the test, which gets evenly spaced passages of `text`."""
    passages = [text[first : first + _PASSAGE] for first in range(0, len(text), _PASSAGE)]
    test = slice(0, None, max(2, len(passages) // _TEST_PASSAGES))
    files = folder / "train.txt", folder / "test.txt"
    files[1].write_text("".join(passages[test]), encoding="utf-8")
    del passages[test]
    files[0].write_text("".join(passages), encoding="utf-8")
    return files


def command_of(kind: str, job: Job, data: Path) -> list[object]:
    """Return Python's arguments for "ours" or a rival. The model is written to `export`, within the working folder."""
    if kind != "ours":
        length = job.tokens or job.epochs
        return ["-m", "benchmarks.fine_tuning.loop", kind, job.model, data, "run/export", job.rank, job.rate, length]
    words: list[object] = ["-m", "fedgpt2", "train", "--data.source", data, "--model.init", job.model]
    words += ["--lora.rank", job.rank] if job.rank else []
    words += ["--tokens", job.tokens] if job.tokens else ["--epochs", job.epochs]
    return [*words, "--run.dir", "run"]


def measured(kind: str, job: Job, data: Path) -> dict[str, float]:
    """Run one command, and return its CPU seconds with those of its children, and its peak memory."""
    folder = data.parent / kind
    folder.mkdir()
    variables = {
        "FEDGPT2_WALLET__PATH": str(folder / "wallets"),
        "FEDGPT2_DATA__CACHE": str(folder / "cache"),
        "CUDA_VISIBLE_DEVICES": "",
        "PYTHONPATH": os.pathsep.join([str(ROOT / "src"), str(ROOT)]),
        **(MALLOC if kind == "loop" else {}),  # with these, the heap of TRL grows beyond 14 GB
    }
    command = [sys.executable, *map(str, command_of(kind, job, data))]
    log = folder / "output.log"
    with log.open("w") as output:
        process = subprocess.Popen(command, cwd=folder, env=os.environ | variables, stdout=output, stderr=output)
        _, status, usage = os.wait4(process.pid, 0)
    if status:
        raise SystemExit(f"{log.read_text()}{kind} has failed")
    return {"seconds": round(usage.ru_utime + usage.ru_stime, 1), "gb": round(usage.ru_maxrss * 1024 / 1e9, 2)}


@torch.no_grad()
def loss_on(test: Path, job: Job, export: Path) -> float:
    """Return the loss of a trained model, in nats per token."""
    if job.rank:
        model = PeftModel.from_pretrained(load(job.model, torch.float32), export).merge_and_unload()
    else:
        model = load(export, torch.float32)
    rows = read_rows(test, AutoTokenizer.from_pretrained(job.model))[:_TEST_ROWS]
    losses = [losses_of(model, rows[first : first + BATCH]) for first in range(0, len(rows), BATCH)]
    return round(float(torch.cat(losses).mean()), 4)


def compare(job: Job, kinds: Sequence[str], data: Path, test: Path) -> dict[str, Any]:
    """Return the figures of each of the `kinds`, and whether the job's target holds."""
    find_model(job.model)  # nobody is to pay for the download
    with ThreadPoolExecutor(len(kinds)) as pool:
        found = dict(zip(kinds, pool.map(partial(measured, job=job, data=data), kinds), strict=True))
    for kind, figures in found.items():
        figures["loss"] = loss_on(test, job, data.parent / kind / "run" / "export")
    ours = found["ours"]
    best = min((figures for kind, figures in found.items() if kind != "ours"), key=lambda each: each["seconds"])
    is_faster = best["seconds"] >= job.target * ours["seconds"] and ours["loss"] <= best["loss"] + SAME_LOSS
    return {"job": asdict(job), "runs": found, "holds": is_faster and bool(job.rank or ours["gb"] <= best["gb"])}


def main() -> int:
    """Run the jobs, and print a line of JSON for each."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("jobs", nargs="+", choices=JOBS)
    parser.add_argument("--banking", type=Path, metavar="FOLDER")
    parser.add_argument("--text", type=Path, help="by default, 1.1 MB of the included speeches")
    parser.add_argument("--trl", action="store_true", help="let TRL train on the questions too")
    parser.add_argument("--core", type=int, default=min(os.sched_getaffinity(0)))
    parser.add_argument("--record", action="store_true", help=f"put the rows into {TABLE.relative_to(ROOT)}")
    given = parser.parse_args()
    if "questions" in given.jobs and not given.banking:
        parser.error("the job questions needs --banking")
    os.sched_setaffinity(0, {given.core})
    torch.set_num_threads(1)
    conditions = {"commit": commit(), "hardware": hardware(), "dtype": str(fastest_dtype())}
    holds = True
    for name in given.jobs:
        job = JOBS[name]
        with tempfile.TemporaryDirectory() as temporary:
            if job.epochs:
                files = write_questions(given.banking, Path(temporary))
            else:
                files = write_text(given.text.read_text("utf-8") if given.text else speeches(), Path(temporary))
            row = conditions | compare(job, ["ours", "loop", *(["trl"] if given.trl and job.epochs else [])], *files)
        print(json.dumps({name: row}), flush=True)
        holds &= row["holds"]
        if given.record:
            rows = json.loads(TABLE.read_text()) if TABLE.exists() else {}
            TABLE.write_text(json.dumps(rows | {name: row}, indent=1) + "\n")
    return 0 if holds else 1


if __name__ == "__main__":
    sys.exit(main())
