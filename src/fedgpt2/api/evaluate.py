"""Measure a model: its loss on a text beside those of simple models, its right answers, or its scores on tasks."""

import math
import os
import tempfile
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import groupby, islice
from pathlib import Path
from typing import Literal, overload

from fedgpt2.api.evaluation.answering import BASE, count_answers
from fedgpt2.api.evaluation.answers import COLUMNS, Answers
from fedgpt2.api.evaluation.harness_tasks import score_tasks
from fedgpt2.api.evaluation.loss_sequences import EvaluatedText, evaluated_text, has_both_sides
from fedgpt2.api.in_memory_data import store_records
from fedgpt2.api.language_model import LanguageModel, open_any
from fedgpt2.api.progress_bar import progress_bar
from fedgpt2.api.result_tables import table_path
from fedgpt2.api.settings import warn
from fedgpt2.batch import Batch
from fedgpt2.config import DataSource
from fedgpt2.errors import CorpusError, UsageError
from fedgpt2.model.device.selection import device_errors, resolve
from fedgpt2.model.inference_pass_size import forward_tokens, in_large_passes
from fedgpt2.model.loss import mean_loss, without_overflow
from fedgpt2.model.network import Network
from fedgpt2.model.precision_check import UNCHECKED, loss_precision, measure_precision
from fedgpt2.model.scores.score import Score
from fedgpt2.setting_fields import auto, part_of

_BATCH_TOKENS = 4096  # in one forward pass, unless one window is longer; more on CUDA


@dataclass(frozen=True)
class Evaluation:
    """How well a model predicts a data set. Losses are in nats per token."""

    loss: float
    """The model's loss."""
    perplexity: float
    """e to the power of `loss`."""
    bits_per_byte: float
    """The loss per byte of text, which does not depend on the tokenizer."""
    unigram_loss: float
    """The loss of a unigram model of the same data."""
    bigram_loss: float
    """The loss of a bigram model."""
    tokens: int
    """The number of predicted tokens."""
    bytes: int
    """The length of those tokens in bytes."""
    seq_len: int
    """The sequence length. Losses are comparable only if it is the same."""
    held_out_loss: float | None = None
    """If the model was trained on a part of the data: the loss on what its run held out."""


@overload
def evaluate(
    model: str | os.PathLike[str],
    data: str | os.PathLike[str] | DataSource | Iterable[object] | None = None,
    *,
    windows: int | None = None,
    seq_len: int | None = None,
    only_held_out: bool = False,
    round: int | None = None,
    device: str = "auto",
    system: str | None = None,
) -> Evaluation: ...
@overload
def evaluate(
    model: str | os.PathLike[str],
    data: str | os.PathLike[str] | DataSource | Iterable[object] | None = None,
    *,
    answers: Literal[True],
    only_held_out: bool = False,
    round: int | None = None,
    device: str = "auto",
    limit: int | None = None,
    system: str | None = None,
    tokens: int | None = None,
    baseline: str | os.PathLike[str] | None = "base",
    out: str | os.PathLike[str] | None = None,
) -> Answers: ...
@overload
def evaluate(
    model: str | os.PathLike[str],
    *,
    tasks: str | Sequence[str],
    limit: int | None = None,
    round: int | None = None,
    device: str = "auto",
    chat: bool | None = None,
    system: str | None = None,
) -> list[Score]: ...
def evaluate(
    model: str | os.PathLike[str],
    data: str | os.PathLike[str] | DataSource | Iterable[object] | None = None,
    *,
    windows: int | None = None,
    seq_len: int | None = None,
    only_held_out: bool = False,
    round: int | None = None,
    device: str = "auto",
    tasks: str | Sequence[str] | None = None,
    limit: int | None = None,
    answers: bool = False,
    chat: bool | None = None,
    system: str | None = None,
    tokens: int | None = None,
    baseline: str | os.PathLike[str] | None = "base",
    out: str | os.PathLike[str] | None = None,
) -> Evaluation | Answers | list[Score]:
    """Measure a model's loss on `data`, its right `answers`, or its scores on `tasks`, as `fedgpt2 evaluate` does.

    `model`: a run, a folder that transformers wrote, or OWNER/NAME on the Hugging Face hub; `round` selects a run's
    checkpoint. `data`: a value for `data.source`, which may be records in memory. By default, it is RefinedWeb; with
    `answers` or `only_held_out`, it is what the run held out. `system` replaces the system message of all
    conversations, and "" removes it; by default, those without one get the one that all training conversations had.

    For the loss, `windows` is the maximum number of sequences, and `seq_len` their length. By default, your own files
    are measured whole; for a corpus, or with `only_held_out`, 16 validation sequences are, or all of few.

    With `answers`, the model answers `limit` random questions, by default all, in at most `tokens` tokens each.
    So does the `baseline`: another model, "base" for the one that the run began from, or None. `out` names a file for
    all answers, `.csv` or `.jsonl`.

    `tasks` names tasks of lm-evaluation-harness, each as NAME or NAME=FILE, and `limit` is the number of examples per
    task. `chat`: whether they are asked in the chat template; by default, if the model was trained in it.
    """
    if answers and tasks is not None:
        raise UsageError("--answers and --tasks are two measurements; give one of them")
    if answers:
        idle: dict[str, object] = {"--windows": windows, "--seq_len": seq_len}
    else:
        idle = {"--tokens": tokens, "--out": out, "--baseline": baseline != BASE, "--chat": chat and tasks is None}
    _tell_idle(idle, "with --answers" if answers else "without --answers")
    if tasks is not None:
        return score_tasks(model, tasks, limit, round or None, device, chat=chat, system=system)
    if limit is not None and not answers:
        raise UsageError("--limit counts the examples of --tasks or --answers; for the loss, use --windows")
    if windows is not None and windows < 1:
        raise UsageError(f"--windows {windows}: at least 1")

    place = resolve(device)
    with tempfile.TemporaryDirectory() as folder, device_errors(place):
        source = _source(data, Path(folder))
        if not answers:
            found = open_any(model, round or None, place)
            return _losses(found, source, windows, seq_len, only_held_out=only_held_out, system=system)
        if out:
            table_path(out, COLUMNS)  # so that it is refused before the work
        counted = count_answers(
            os.fspath(model),
            source,
            place,
            round_=round or None,
            only_held_out=only_held_out,
            limit=limit,
            tokens=tokens,
            system=system,
            baseline=os.fspath(baseline or ""),
        )
    if folder in counted.place:
        counted = replace(counted, place=counted.place.replace(source.source, "the records"))
    if out:
        counted.write(out)
    return counted


def _tell_idle(flags: Mapping[str, object], when: str) -> None:
    """Name the `flags` that are set, and have no effect. They are no error, since programs may share a TOML file."""
    if given := [flag for flag, value in flags.items() if value]:
        warn(f"no effect {when}: {', '.join(given)}")


def _source(data: str | os.PathLike[str] | DataSource | Iterable[object] | None, folder: Path) -> DataSource:
    """Return the settings that name `data`. Records in memory are stored in `folder`."""
    if data is None:
        return DataSource(auto(DataSource().source))
    if isinstance(data, DataSource):
        return part_of(data, DataSource)
    return DataSource(os.fspath(data if isinstance(data, str | os.PathLike) else store_records(data, folder)))


def _losses(
    model: LanguageModel,
    source: DataSource,
    windows: int | None,
    seq_len: int | None,
    *,
    only_held_out: bool,
    system: str | None,
) -> Evaluation:
    measured = _measure(
        model, evaluated_text(model, source, windows, seq_len, only_held_out=only_held_out, system=system)
    )
    if only_held_out or system is not None or not has_both_sides(model, source):
        return measured
    held_out = _measure(model, evaluated_text(model, source, windows, seq_len, only_held_out=True))
    return replace(measured, held_out_loss=held_out.loss)


def _measure(model: LanguageModel, text: EvaluatedText) -> Evaluation:
    """Compute the mean loss, with a progress bar on a terminal. Raises CorpusError."""
    per_batch = max(1, forward_tokens(model.network, text.seq_len, _BATCH_TOKENS) // text.seq_len)
    steps = math.ceil(text.tokens / (per_batch * text.seq_len))
    fastest = loss_precision(model.network.shape, model.network.device)
    nats, tokens, size = 0.0, 0, 0
    with progress_bar("evaluating") as progress:
        for step, batch in enumerate(_batches(text.windows, per_batch), 1):
            predicted = batch.targets
            finding = measure_precision(model.network, batch, fastest, UNCHECKED)
            if finding.notice() and not tokens:
                warn(finding.notice())
            measure = partial(_mean_loss, model.network, batch, finding.precision, text.seq_len)
            nats += predicted.size * in_large_passes(measure, model.network, text.seq_len, _BATCH_TOKENS)
            tokens += predicted.size
            size += model.tokenizer.text_bytes(predicted)
            progress(step / max(step, steps))
    if not size:
        raise CorpusError("the model's tokeniser finds nothing to predict in the data set; use another one")
    loss, bits = nats / tokens, nats / math.log(2) / size
    return Evaluation(loss, math.exp(loss), bits, text.unigram_loss, text.bigram_loss, tokens, size, text.seq_len)


def _mean_loss(network: Network, batch: Batch, precision: str, seq_len: int, tokens: int) -> float:
    """Compute the loss in passes of so many `tokens`, where each sequence counts for `seq_len`."""
    return without_overflow(partial(mean_loss, network, batch, micro_batch=max(1, tokens // seq_len)), precision)


def _batches(windows: Iterable[Batch], most: int) -> Iterator[Batch]:
    """Stack neighbouring windows of one length, [at most `most`, length]."""
    for _, equal in groupby(windows, lambda window: window.seq_len):
        while batch := list(islice(equal, most)):
            yield Batch.join(batch)
