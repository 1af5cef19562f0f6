"""A site's own data, read as `train` would read it, but by the template, tokeniser and length of a run. Blocking.

The run's manifest, in data scheme 5, lists no files. A site holds out the conversations that `data.sides` draws, and
has no validation set if these are fewer than two. The functions raise CorpusError, or UsageError for a wrong setting.
"""

import json
from collections.abc import Iterable
from contextlib import closing
from dataclasses import asdict, dataclass
from functools import cached_property
from itertools import accumulate
from threading import Event
from typing import Protocol

import numpy as np

from fedgpt2.batch import Batch
from fedgpt2.config import Data, DataSource, Privacy
from fedgpt2.config.data import NO_FILES, OFF
from fedgpt2.data.account import CUT_AT_TURN, CUT_IN_TURN, NO_ROOM
from fedgpt2.data.corpus import Corpus
from fedgpt2.data.epochs import sequence_order
from fedgpt2.data.files import Files
from fedgpt2.data.held_out import HELD_OUT_PART
from fedgpt2.data.manifest import Manifest
from fedgpt2.data.packed import pack
from fedgpt2.data.page_source import PageSource, Pool
from fedgpt2.data.prepared import RENDERED, PreparedSource
from fedgpt2.data.reading import NO_SPLIT, SPLIT_BY_QUESTION
from fedgpt2.data.sides import SplitRule
from fedgpt2.data.sources import Progress, divide, notices, open_source
from fedgpt2.data.tokens import TokenCache, Tokens
from fedgpt2.data.validation import validation_batch, validation_size
from fedgpt2.data.whole import PackedRows, Stream, read_whole
from fedgpt2.errors import TooSmallError
from fedgpt2.model.chat.template import ChatTemplate, plain_template
from fedgpt2.model.tokenizer.base import Tokenizer
from fedgpt2.protocol.deal import Range
from fedgpt2.settings import auto

__all__ = ["OwnData", "exposure", "needed_length", "open_own", "read_own", "report_on", "split_rule"]

_MIN_ROWS = 2 * HELD_OUT_PART  # of which the usual share is the two that a validation set needs


class OwnData(Protocol):
    """A site's data in sequences of one length."""

    @property
    def source(self) -> PageSource:
        """The documents, with the account of how they were read."""

    @property
    def seq_len(self) -> int:
        """The tokens that a model reads of each sequence."""

    @property
    def n_sequences(self) -> int:
        """The number of training sequences."""

    @property
    def content(self) -> bytes:
        """Bytes that differ between data sets. They could confirm a guess of the text, so never send them."""

    def read(self, wanted: Range, stop: Event | None = None) -> Batch:
        """Return the sequences at some positions of a shuffled epoch; `wanted.buffer` is the epoch's number."""

    def sample(self) -> Batch:
        """Return training sequences that stand for all."""

    def count_held_out(self, most: int) -> int:
        """Return the number of validation sequences, up to `most` unless they are few; 0 if none is held out."""

    def held_out(self, count: int) -> Batch:
        """Return `count` validation sequences, which must be from 1 to `count_held_out`."""

    def close(self) -> None:
        """Stop all reading in the background."""


def exposure(privacy: Privacy) -> str:
    """Say what a site with this setting gives away."""
    if not privacy.is_on:
        return (
            "your files are not sent, but with --privacy.epsilon off the host can reconstruct text from a gradient; "
            "the model can repeat your text to anybody who has it, and any one site can spoil the model"
        )
    return (
        f"each of your rows spends at most ε = {privacy.limit:g} over all its runs, whatever the host does; what many "
        "rows have in common is not hidden, and any one site can spoil the model"
    )


def split_rule(run: Manifest) -> SplitRule:
    """Return the rule by which the sites of a run hold conversations out."""
    return SplitRule.SITE if run.split == SPLIT_BY_QUESTION or run.is_protected else SplitRule.TEXT


def read_own(
    config: DataSource,
    template: ChatTemplate | None = None,
    progress: Progress | None = None,
    split: SplitRule = SplitRule.SITE,
) -> PageSource:
    """Read a site's files into the cache. Without the run's `template`, this shows their faults before any run."""
    template = template or plain_template()
    try:
        source = open_source(config, progress=progress, template=template, split=split)
    except TooSmallError:
        if _names_held_out(config):
            raise
        return _whole(config, template)
    return _whole(config, template) if split is SplitRule.TEXT and _has_few_rows(source) else source


def needed_length(config: DataSource, run: Manifest, tokenizer: Tokenizer, context: int) -> int:
    """Return the sequence length that `train` would choose for a site's data alone.

    `run`: its `seq_len` is the usual length. `context`: the most tokens that the model reads.
    """
    with closing(_opened(config, run, tokenizer, longest=context)) as data:
        return data.seq_len


def open_own(config: DataSource, run: Manifest, tokenizer: Tokenizer) -> OwnData:
    """Return a site's data in the sequences of the `run`."""
    return _opened(config, run, tokenizer, longest=0)


def report_on(data: OwnData) -> list[str]:
    """Return the lines that tell a site how its files were read, how many rows are cut, and whether it validates."""
    cut = 0
    if isinstance(data.source, PreparedSource) and (packing := data.source.header.account.packing):
        left_out = data.source.header.account.left_out.get(NO_ROOM, 0)
        cut = packing.cut.get(CUT_AT_TURN, 0) + packing.cut.get(CUT_IN_TURN, 0) + left_out
    shown = f"{cut:,}" if cut else "none"
    lines = [
        *notices(data.source),
        f"the run's sequences have {data.seq_len:,} tokens, which cuts {shown} of your rows",
    ]
    if not data.count_held_out(1):
        lines.append("this site holds too few rows out, so it only trains, and has no validation loss of its own")
    return lines


def _opened(config: DataSource, run: Manifest, tokenizer: Tokenizer, *, longest: int) -> OwnData:
    """With `longest`, the data decides the sequence length up to that; otherwise it is the run's."""
    template = run.template or plain_template()
    source = read_own(config, template, split=split_rule(run))
    if isinstance(source, PreparedSource) and not source.pools[Pool.REPORT]:
        return _Undivided.of(source, run, tokenizer, longest)
    settings = Data(**asdict(config), seq_len=auto(run.seq_len) if longest else run.seq_len, loss=run.loss)
    try:
        corpus = divide(source, settings, run.seq_len, run.seed, tokenizer=tokenizer, longest=longest)
    except TooSmallError:  # for sequences of this length
        if _names_held_out(config):
            raise
        return _Undivided.of(_whole(config, template), run, tokenizer, longest)
    return _Divided(corpus)


def _whole(config: DataSource, template: ChatTemplate) -> PreparedSource:
    return read_whole(Files.of(config, lambda _share: None, template), template)


def _names_held_out(config: DataSource) -> bool:
    return config.held_out not in ("", NO_FILES, OFF)


def _has_few_rows(source: PageSource) -> bool:
    if not (isinstance(source, PreparedSource) and source.name == RENDERED):
        return False
    account = source.header.account
    return not account.held_out_files and account.trained + account.held_out < _MIN_ROWS


@dataclass(frozen=True)
class _Divided:
    """The `OwnData` of a data set that has a training and a validation part."""

    corpus: Corpus

    @property
    def source(self) -> PageSource:
        return self.corpus.source

    @property
    def seq_len(self) -> int:
        return self.corpus.manifest.seq_len

    @cached_property
    def n_sequences(self) -> int:
        return sum(map(self.corpus.epochs.size, range(self.corpus.manifest.buffers)))

    @property
    def content(self) -> bytes:
        manifest = self.corpus.manifest
        column = [manifest.source] if manifest.source.startswith("parquet:") else []  # whose files have others too
        return json.dumps([*column, *((file.size, file.sha256) for file in manifest.files)]).encode()

    def read(self, wanted: Range, stop: Event | None = None) -> Batch:
        count = self.corpus.manifest.buffers
        buffers = range(wanted.buffer * count, (wanted.buffer + 1) * count)
        sizes = [self.corpus.epochs.size(buffer, stop) for buffer in buffers]
        ranges = []
        for buffer, size, first in zip(buffers, sizes, accumulate(sizes, initial=0), strict=False):
            ranges.append(Range(buffer, max(0, wanted.start - first), min(size, wanted.stop - first)))
        return self.corpus.sequences([each for each in ranges if each.start < each.stop], stop)

    def sample(self) -> Batch:
        return self.corpus.first_pages() if self.corpus.manifest.packed else self.read(Range(0, 0, 1))

    def count_held_out(self, most: int) -> int:
        return 0 if self.corpus.manifest.split == NO_SPLIT else validation_size(self.corpus, most)

    def held_out(self, count: int) -> Batch:
        return validation_batch(self.corpus, count)

    def close(self) -> None:
        self.corpus.close()


@dataclass(frozen=True)
class _Undivided:
    """The `OwnData` of a data set that is too small to hold rows out. All of it is in memory."""

    source: PageSource
    batch: Batch
    seed: int

    @classmethod
    def of(cls, source: PreparedSource, run: Manifest, tokenizer: Tokenizer, longest: int) -> "_Undivided":
        if source.name == RENDERED:
            packed = pack(
                source, tokenizer, seq_len=run.seq_len, longest=longest, seed=run.seed, loss=run.loss, begin=run.begin
            )
            rows = PackedRows(TokenCache(packed, tokenizer=tokenizer), packed.seq_len)
            return cls(packed, Batch.join(list(rows.windows())), run.seed)
        windows = list(Stream(TokenCache(source, tokenizer=tokenizer, begin=run.begin)).windows(run.seq_len))
        seq_len = len(windows[0]) - 1 if longest else run.seq_len
        return cls(source, _padded(windows, seq_len, tokenizer.end_of_text), run.seed)

    @property
    def seq_len(self) -> int:
        return self.batch.seq_len

    @property
    def n_sequences(self) -> int:
        return len(self.batch)

    @property
    def content(self) -> bytes:
        return self.batch.tobytes()

    def read(self, wanted: Range, stop: Event | None = None) -> Batch:
        del stop
        return self.batch[sequence_order(self.seed, wanted.buffer, len(self.batch))[wanted.start : wanted.stop]]

    def sample(self) -> Batch:
        return self.batch

    def count_held_out(self, most: int) -> int:
        del most
        return 0

    def held_out(self, count: int) -> Batch:
        del count
        return self.batch[:0]

    def close(self) -> None:
        pass


def _padded(windows: Iterable[Tokens], seq_len: int, padding: int) -> Batch:
    """Return sequences of plain text as a batch, in which the token `padding` fills the short ones."""
    rows = []
    for window in windows:
        tokens = np.full((1, seq_len + 1), padding, window.dtype)
        tokens[0, : len(window)] = window
        places = np.arange(seq_len + 1)[None]
        learnt = (places > 0) & (places < len(window))
        rows.append(Batch(tokens, learnt, np.isin(places, [0, len(window)])))
    return Batch.join(rows)
