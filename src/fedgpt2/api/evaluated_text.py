"""The windows on which `evaluate` measures a model: all of a user's files, or what a run would hold out."""

from collections.abc import Iterable
from contextlib import closing
from dataclasses import dataclass
from itertools import accumulate

import numpy as np

from fedgpt2.api.models import LanguageModel
from fedgpt2.api.settings import warn
from fedgpt2.chat.template import PLAIN
from fedgpt2.config import Data, DataSource
from fedgpt2.data.corpus import Corpus
from fedgpt2.data.files import Files
from fedgpt2.data.pages import Pool
from fedgpt2.data.prepared import PreparedSource
from fedgpt2.data.sources import divide, open_source
from fedgpt2.data.tokens import TokenCache, Tokens, page_windows, with_begin
from fedgpt2.data.whole import Stream, read_whole
from fedgpt2.errors import CorpusError, UsageError

__all__ = ["EvaluatedText", "evaluated_text"]

_KEY = bytes(32)  # determines the held-out windows, so that every model gets the same ones
_HELD_OUT_WINDOWS = 16
_READING = ("left out", "unread", "changed")  # the subjects of an account that concern a whole text


@dataclass(frozen=True)
class EvaluatedText:
    """Windows, and the losses of simple models on the same text, in nats per token."""

    windows: Iterable[Tokens]  # each [at most seq_len + 1]; they can be read once
    seq_len: int
    tokens: int  # an estimate of those that the windows predict
    unigram_loss: float
    bigram_loss: float


def evaluated_text(
    model: LanguageModel, source: DataSource, windows: int | None, seq_len: int | None, *, only_held_out: bool
) -> EvaluatedText:
    """Open the text, and say on stderr which part is measured. Blocking. Raises UsageError or CorpusError."""
    shape = model.network.shape
    if seq_len and seq_len > shape.block_size:
        raise UsageError(f"--seq_len {seq_len}: the model reads {shape.block_size} tokens")
    files = None if only_held_out else _whole_files(source)
    if files:
        return _whole(model, files, windows, seq_len or shape.window)
    config = Data(**vars(source), seq_len=seq_len or 0, max_slots=1, max_pages=1)
    try:
        return _held_out(model, config, windows or _HELD_OUT_WINDOWS, shape.window)
    except CorpusError as error:  # its advice must name the flag that this command has
        raise type(error)(str(error).replace("--data.seq_len", "--seq_len")) from error


def _whole_files(source: DataSource) -> Files | None:
    """List the files that are measured whole; None for a corpus, of which only the held-out part is."""
    if source.source in ("sample", "refinedweb") or source.held_out not in ("", "none"):
        return None
    files = Files.of(source, lambda _: None)
    if files.listing.remote and len(files.listing.files) > 1:
        return None
    if files.too_large:
        warn(f"{source.source} is too large for the cache; {files.larger_cache} measures it whole")
        return None
    return files


def _whole(model: LanguageModel, files: Files, windows: int | None, seq_len: int) -> EvaluatedText:
    source = read_whole(files, model.template or PLAIN)
    _tell_reading(source)
    stream = Stream(TokenCache(source, tokenizer=model.tokenizer, begin=model.tokenizer.begin))
    whole = windows is None or stream.fits(seq_len, windows)
    part = "all" if whole else f"{windows:,} evenly spaced windows"
    advice = "" if windows else "; --windows N takes a sample"
    warn(f"measuring {part} of {files.config.source}{advice}; if the model was trained on it, add --only_held_out")
    tokens = stream.pages * stream.cache.length(Pool.ASSIGN, 0)
    expected = min(tokens, windows * seq_len) if windows else tokens
    return EvaluatedText(stream.windows(seq_len, windows), seq_len, expected, *stream.simple_losses())


def _tell_reading(source: PreparedSource) -> None:
    account = source.header.account
    for subject, line in account.lines().items():
        if subject in _READING:
            warn(f"{subject}: {line}")
    for reason, count in account.left_out.items():
        if count:
            warn(f"left out: {count:,} documents {reason}")


def _held_out(model: LanguageModel, config: Data, windows: int, longest: int) -> EvaluatedText:
    source = open_source(config, template=model.template or PLAIN, whole=False)
    has_begin = model.tokenizer.begin is not None  # only data scheme 4 knows that token
    corpus = divide(source, config, longest, seed=0, tokenizer=model.tokenizer, shuffled=has_begin)
    with closing(corpus):
        text = _report_windows(corpus, windows)
        warn(f"measuring {len(text):,} held-out windows of {config.source}")
        return EvaluatedText(text, corpus.manifest.seq_len, text[:, 1:].size, corpus.unigram(text), corpus.bigram(text))


def _report_windows(corpus: Corpus, most: int) -> Tokens:
    """Draw held-out windows; but take all if they are fewer, for which drawing would go on in vain."""
    manifest = corpus.manifest
    pages = range(manifest.pools[Pool.REPORT])

    def windows_of(page: int) -> Tokens:
        return page_windows(corpus.tokens(Pool.REPORT, page), manifest.seq_len, tail=manifest.keeps_tail)

    counts = accumulate(len(windows_of(page)) for page in pages)
    if len(pages) > most or any(count >= most for count in counts):
        return corpus.report(_KEY, most)
    every = np.concatenate([windows_of(page) for page in pages])
    return with_begin(every, manifest.begin) if len(every) else corpus.report(_KEY, 1)  # which says why there is none
