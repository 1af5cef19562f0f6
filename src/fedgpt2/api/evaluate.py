"""Measure the loss of a model, of a unigram and of a bigram model on the same held-out text."""

import math
import os
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

import numpy as np
from rich.console import Console
from rich.progress import track

from fedgpt2.api.runs import StoredRun, find_run, open_model, open_run
from fedgpt2.config import Data, DataSource
from fedgpt2.data.sources import open_corpus
from fedgpt2.data.tokenizer import EOT, load
from fedgpt2.data.tokens import Tokens
from fedgpt2.errors import CorpusError, UsageError
from fedgpt2.model.gpt2 import GPT2, mean_loss
from fedgpt2.model.hardware import device_errors, resolve
from fedgpt2.model.pretrained import find_model, read_shape, read_weights
from fedgpt2.settings import part_of

__all__ = ["Evaluation", "evaluate", "open_any", "simple_models"]

_KEY = bytes(32)  # determines the held-out windows, so that every model gets the same ones
_MICRO_BATCH = 4


@dataclass(frozen=True)
class Evaluation:
    """How well a model predicts held-out text. Losses are in nats per token."""

    loss: float
    """The model's loss."""
    perplexity: float
    """e to the power of `loss`."""
    bits_per_byte: float
    """The loss per byte of text, which does not depend on the tokenizer."""
    unigram_loss: float
    """The loss of a unigram model of the same text."""
    bigram_loss: float
    """The loss of a bigram model."""
    tokens: int
    """The number of predicted tokens."""
    bytes: int
    """Their length."""


def evaluate(
    model: str | os.PathLike[str],
    data: str | DataSource = "refinedweb",
    *,
    windows: int = 16,
    seq_len: int | None = None,
    round: int | None = None,
    device: str = "cpu",
) -> Evaluation:
    """Measure a model on held-out windows of `data`, as `fedgpt2 evaluate` does.

    `model`: a run, a folder that transformers wrote, or OWNER/NAME on the Hugging Face hub. `seq_len`: tokens per
    window; None: the model's context. `round`: that of a run's checkpoint; None: the newest.
    """
    if windows < 1:
        raise UsageError(f"--windows {windows}: at least 1")
    place, found = resolve(device), open_any(find_run(model), round or None)
    seq_len = seq_len or found.shape.block_size
    if seq_len > found.shape.block_size:
        raise UsageError(f"--seq_len {seq_len}: the model reads {found.shape.block_size} tokens")
    source = DataSource(data) if isinstance(data, str) else part_of(data, DataSource)
    with closing(open_corpus(Data(**vars(source), max_slots=1, max_pages=1), seq_len, seed=0)) as corpus:
        text = corpus.report(_KEY, windows)
        with device_errors(place):
            loss = _loss(found.bind(found.weights.to(place)), text)
        tokens, size = text[:, 1:].size, text_bytes(text)
        bits = loss * tokens / math.log(2) / size
        return Evaluation(loss, math.exp(loss), bits, corpus.unigram(text), corpus.bigram(text), tokens, size)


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
