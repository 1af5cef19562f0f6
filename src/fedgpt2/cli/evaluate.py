"""`fedgpt2 evaluate`: print a model's loss, its right answers, or its scores on tasks."""

import json
from collections.abc import Sequence
from dataclasses import asdict
from typing import Any

import torch

from fedgpt2.api.evaluate import Evaluation, evaluate
from fedgpt2.api.runs import find_run
from fedgpt2.api.settings import warn
from fedgpt2.cli.command_settings import EvaluateSettings
from fedgpt2.model.device.selection import prepare, resolve
from fedgpt2.model.scores.score import Score
from fedgpt2.setting_fields import Auto
from fedgpt2.terminal import escaped

_OPTIONAL = ("windows", "seq_len", "round", "tasks", "limit", "tokens", "out")  # of `evaluate`; 0 or "" leaves one out


def run(settings: EvaluateSettings) -> int:
    """Print a model's loss, its right `--answers`, or its scores on `--tasks`; return the exit code."""
    if settings.tasks or settings.answers:  # these take minutes: use the fast kernels of training
        prepare(settings.device, torch.get_num_threads())
    if settings.tasks and not isinstance(settings.data.source, Auto):
        warn("--tasks does not read --data.source; a task takes a local file as NAME=FILE")
    resolve(settings.device)  # so that a missing device is the only line
    model = find_run(settings.model)
    if not (settings.tasks or settings.limit):
        warn(f"reading {model} and the data set; this may take minutes")
    choices: dict[str, Any] = {name: getattr(settings, name) or None for name in _OPTIONAL}
    choices |= {name: getattr(settings, name) for name in ("only_held_out", "device", "answers", "baseline")}
    choices["chat"] = False if settings.no_chat else settings.chat or None
    choices["system"] = None if isinstance(settings.system, Auto) else settings.system
    found: Any = evaluate(model, settings.data, **choices)
    if settings.tasks:
        _print_scores(found, as_json=settings.json)
    elif settings.answers:
        print(json.dumps(found.summary()) if settings.json else found)
        if settings.out:
            warn(f"all answers are in {settings.out}")
    elif settings.json:
        print(json.dumps(asdict(found)))
    else:
        is_of_run = settings.only_held_out and isinstance(settings.data.source, Auto)
        _print_loss(found, f"{model} on {'held-out data' if is_of_run else settings.data.source}")
    return 0


def _print_loss(found: Evaluation, subject: str) -> None:
    print(f"{escaped(subject)}, {found.tokens:,} tokens ({found.bytes:,} bytes) in sequences of {found.seq_len:,}")
    for name in ("loss", "perplexity", "bits_per_byte"):
        print(f"{name.replace('_', ' '):14} {getattr(found, name):.4f}")
    print(f"{'simple models':14} unigram {found.unigram_loss:.4f}, bigram {found.bigram_loss:.4f} (loss)")
    if found.held_out_loss is not None:
        print(f"{'held out':14} {found.held_out_loss:.4f} (loss); the model was trained on the rest")


def _print_scores(scores: Sequence[Score], *, as_json: bool) -> None:
    if as_json:
        print(json.dumps({"scores": [asdict(score) for score in scores]}))
        return
    rows = [(score.task, score.metric, score.shown(), score.scope()) for score in scores]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    for row in rows:
        print(escaped("  ".join(map(str.ljust, row, widths)).rstrip()))
