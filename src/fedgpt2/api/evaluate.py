"""Measure a model: its loss on held-out text, beside those of a unigram and a bigram model, or its scores on tasks."""

import math
import os
import sys
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass
from typing import overload

from rich.console import Console
from rich.progress import track

from fedgpt2.api.models import LanguageModel, open_any
from fedgpt2.api.runs import StoredRun
from fedgpt2.api.tasks import score_tasks
from fedgpt2.config import Data, DataSource
from fedgpt2.data.pages import read_manifest
from fedgpt2.data.sources import open_corpus
from fedgpt2.data.tokens import Tokens
from fedgpt2.errors import CorpusError, UsageError
from fedgpt2.model.hardware import device_errors, resolve
from fedgpt2.model.loss import mean_loss
from fedgpt2.model.network import Network
from fedgpt2.scores.score import Score
from fedgpt2.settings import part_of
from fedgpt2.validator.run.settings import stored_model
from fedgpt2.validator.run.tokenizer import stored_tokenizer

__all__ = ["Evaluation", "evaluate", "simple_models"]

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
    seq_len: int
    """The number of tokens per window. Losses compare only if it is the same."""


@overload
def evaluate(
    model: str | os.PathLike[str],
    data: str | DataSource = "refinedweb",
    *,
    windows: int = 16,
    seq_len: int | None = None,
    round: int | None = None,
    device: str = "cpu",
) -> Evaluation: ...
@overload
def evaluate(
    model: str | os.PathLike[str],
    *,
    tasks: str | Sequence[str],
    limit: int | None = None,
    round: int | None = None,
    device: str = "cpu",
) -> list[Score]: ...
def evaluate(
    model: str | os.PathLike[str],
    data: str | DataSource = "refinedweb",
    *,
    windows: int = 16,
    seq_len: int | None = None,
    round: int | None = None,
    device: str = "cpu",
    tasks: str | Sequence[str] | None = None,
    limit: int | None = None,
) -> Evaluation | list[Score]:
    """Measure a model on held-out windows of `data` or, if they are given, on `tasks`, as `fedgpt2 evaluate` does.

    `model`: a run, a folder that transformers wrote, or OWNER/NAME on the Hugging Face hub. `seq_len`: tokens per
    window; None: the model's context, or less for a small text. `round`: that of a run's checkpoint; None: the newest.
    `tasks`: those of lm-evaluation-harness, each NAME or NAME=FILE; their scores go into the model card. `limit`:
    examples per task; None: all.
    """
    if tasks is not None:
        return score_tasks(model, tasks, limit, round or None, device)
    if limit is not None:
        raise UsageError("--limit counts the examples of --tasks; for held-out text, use --windows")
    if windows < 1:
        raise UsageError(f"--windows {windows}: at least 1")
    place = resolve(device)
    return _on_text(open_any(model, round or None).to(place), data, windows, seq_len)


def _on_text(model: LanguageModel, data: str | DataSource, windows: int, seq_len: int | None) -> Evaluation:
    context, usual = model.network.shape.block_size, model.network.shape.window
    if seq_len and seq_len > context:
        raise UsageError(f"--seq_len {seq_len}: the model reads {context} tokens")
    source = DataSource(data) if isinstance(data, str) else part_of(data, DataSource)
    config = Data(**vars(source), seq_len=seq_len or 0, max_slots=1, max_pages=1)
    with _own_flags(), closing(open_corpus(config, usual, seed=0, tokenizer=model.tokenizer)) as corpus:
        text = corpus.report(_KEY, windows)
        with device_errors(model.network.device):
            loss = _loss(model.network, text)
        predicted = text[:, 1:]
        tokens, size = predicted.size, model.tokenizer.text_bytes(predicted)
        bits = model.tokenizer.bits_per_byte(loss, predicted)
        simple = corpus.unigram(text), corpus.bigram(text)
        return Evaluation(loss, math.exp(loss), bits, *simple, tokens, size, corpus.manifest.seq_len)


@contextmanager
def _own_flags() -> Iterator[None]:
    """Let advice about the text name the flag that this command has."""
    try:
        yield
    except CorpusError as error:
        raise type(error)(str(error).replace("--data.seq_len", "--seq_len")) from error


def _loss(model: Network, windows: Tokens) -> float:
    """Compute the mean loss, with a progress bar on a terminal."""
    parts = [windows[first : first + _MICRO_BATCH] for first in range(0, len(windows), _MICRO_BATCH)]
    shown = track(parts, "evaluating", console=Console(stderr=True), transient=True, disable=not sys.stderr.isatty())
    losses = [len(part) * mean_loss(model, part, micro_batch=_MICRO_BATCH, precision="fp32") for part in shown]
    return math.fsum(losses) / len(windows)


def simple_models(run: StoredRun) -> tuple[float, float]:
    """Return the losses of a unigram and a bigram model on a run's held-out windows, in nats per token.

    Raises CorpusError if the text cannot be read, or has changed since the run.
    """
    settings, key = run.facts["settings"], bytes.fromhex((run.path / "evaluation.key").read_text())
    chosen = {name: run.facts[name] for name in ("max_pages", "span") if run.facts.get(name)}  # as in the manifest
    config, begun = Data(**settings["data"] | chosen), read_manifest(run.path)
    tokenizer = stored_tokenizer(run.path, stored_model(settings, run.shape))
    corpus = open_corpus(config, run.shape.window, run.facts["seed"], tokenizer=tokenizer, begun=begun)
    if corpus.manifest.digest() != run.facts["manifest_digest"]:
        raise CorpusError("the text has changed since the run")
    windows = corpus.report(key, settings["run"]["eval_windows"])
    return corpus.unigram(windows), corpus.bigram(windows)
