"""`fedgpt2 evaluate`: measure the loss of a model, of a unigram and of a bigram model on the same held-out text."""

import json
import math
import sys
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

import numpy as np
from rich.console import Console
from rich.progress import track

from fedgpt2.cli.commands import EvaluateSettings
from fedgpt2.cli.runs import StoredRun, find_run, open_model, open_run
from fedgpt2.config import Data
from fedgpt2.data.sources import open_corpus
from fedgpt2.data.tokenizer import EOT, load
from fedgpt2.data.tokens import Tokens
from fedgpt2.errors import CorpusError, UsageError
from fedgpt2.model.gpt2 import GPT2, mean_loss
from fedgpt2.model.hardware import device_errors, resolve
from fedgpt2.model.pretrained import find_model, read_shape, read_weights

__all__ = ["evaluate", "open_any", "run", "simple_models"]

_KEY = bytes(32)  # determines the held-out windows, so that every model gets the same ones
_MICRO_BATCH = 4


def run(settings: EvaluateSettings) -> int:
    """Print loss, perplexity and bits per byte; return the exit code."""
    resolve(settings.device)  # so that a missing device is the only line
    settings = replace(settings, model=find_run(settings.model))
    print(f"reading {settings.model} and {settings.windows} windows of text; this may take minutes", file=sys.stderr)
    found = evaluate(settings)
    if settings.json:
        print(json.dumps(found))
        return 0
    print(f"{settings.model} on {settings.data.source}, {found['tokens']:,} tokens ({found['bytes']:,} bytes)")
    for name in ("loss", "perplexity", "bits_per_byte"):
        print(f"{name.replace('_', ' '):14} {found[name]:.4f}")
    print(f"{'simple models':14} unigram {found['unigram_loss']:.4f}, bigram {found['bigram_loss']:.4f} (loss)")
    return 0


def evaluate(settings: EvaluateSettings) -> Mapping[str, float]:
    """Measure the losses of the model, a unigram and a bigram model on the same held-out text, in nats per token.

    Raises UsageError if there is no such model or its context is shorter than `--seq_len`, CorpusError if the text
    cannot be read or is too small, DeviceError if the device is missing or full.
    """
    device = resolve(settings.device)
    model = open_any(settings.model, settings.round or None)
    seq_len = settings.seq_len or model.shape.block_size
    if seq_len > model.shape.block_size:
        raise UsageError(f"--seq_len {seq_len}: the model reads {model.shape.block_size} tokens")
    corpus = open_corpus(Data(**vars(settings.data), max_slots=1, max_pages=1), seq_len, seed=0)
    windows = corpus.report(_KEY, settings.windows)
    with device_errors(device):
        loss = _loss(model.bind(model.weights.to(device)), windows)
    tokens, size = windows[:, 1:].size, text_bytes(windows)
    return {
        "loss": loss,
        "perplexity": math.exp(loss),
        "bits_per_byte": loss * tokens / math.log(2) / size,
        "unigram_loss": corpus.unigram(windows),
        "bigram_loss": corpus.bigram(windows),
        "tokens": tokens,
        "bytes": size,
    }


def _loss(model: GPT2, windows: Tokens) -> float:
    """Compute the mean loss, with a progress bar on a terminal."""
    parts = [windows[first : first + _MICRO_BATCH] for first in range(0, len(windows), _MICRO_BATCH)]
    shown = track(parts, "evaluating", console=Console(stderr=True), transient=True)
    losses = [len(part) * mean_loss(model, part, micro_batch=_MICRO_BATCH, precision="fp32") for part in shown]
    return math.fsum(losses) / len(windows)


def simple_models(run: StoredRun) -> tuple[float, float]:
    """Return the losses of a unigram and a bigram model on a run's held-out windows, in nats per token.

    Raises CorpusError if the text cannot be read, or has changed since the run.
    """
    settings, key = run.facts["settings"], bytes.fromhex((run.path / "evaluation.key").read_text())
    chosen = {name: run.facts[name] for name in ("max_pages", "span") if run.facts.get(name)}  # as in the manifest
    corpus = open_corpus(Data(**settings["data"] | chosen), run.shape.block_size, run.facts["seed"])
    if corpus.manifest.digest() != run.facts["manifest_digest"]:
        raise CorpusError("the text has changed since the run")
    windows = corpus.report(key, settings["run"]["eval_windows"])
    return corpus.unigram(windows), corpus.bigram(windows)


def open_any(name: str, round_: int | None = None) -> GPT2:
    """Load a model from a run directory, a folder that transformers wrote, or the hub. Raises UsageError if missing."""
    if (Path(name).expanduser() / "ledger.sqlite").is_file():
        return open_model(open_run(name), round_)[1]
    folder = find_model(name)
    shape = read_shape(folder)
    return GPT2(shape, read_weights(folder, shape))


def text_bytes(windows: Tokens) -> int:
    """Count the bytes of the tokens to predict (all but the first of each window); end-of-text tokens have 0 bytes."""
    predicted = windows[:, 1:]
    return len(load().decode_bytes(predicted[predicted != EOT].astype(np.int64).tolist()))
