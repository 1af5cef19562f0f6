"""A site's own data, read as `train` would read it, but by the template, tokeniser and length of a run. Blocking.

The run's manifest, in data scheme 5, lists no files. A site never trains on the text that its `SplitRule` draws, and
has no validation set if that is too little. The functions raise CorpusError, or UsageError for a wrong setting.
"""

import json
from collections.abc import Iterable, Iterator
from contextlib import closing
from dataclasses import asdict, replace
from functools import partial
from itertools import accumulate
from threading import Event

import blake3
import numpy as np

from fedgpt2.batch import Batch
from fedgpt2.config import Data, DataSource, Privacy
from fedgpt2.config.data import NO_FILES, OFF
from fedgpt2.data.dataset import DataSet
from fedgpt2.data.epochs import sequence_order
from fedgpt2.data.evaluation_stream import PackedRows, Stream, read_whole
from fedgpt2.data.formats.open_file import Document
from fedgpt2.data.held_out_rows import SplitRule
from fedgpt2.data.manifest import Manifest
from fedgpt2.data.packing.best_fit import SequenceLengths
from fedgpt2.data.packing.packed_pages import packed_for
from fedgpt2.data.page_source import CONVERSATIONS, PageSource, Pool
from fedgpt2.data.preparation.held_out_conversations import HELD_OUT_PART
from fedgpt2.data.preparation.prepared_file import RENDERED, PreparedSource
from fedgpt2.data.preparation.rendering import without_surrogates
from fedgpt2.data.preparation.spool import Progress
from fedgpt2.data.preparation.user_files import Files
from fedgpt2.data.reading_report import CUT_AT_TURN, CUT_IN_TURN, NO_ROOM
from fedgpt2.data.reading_rules import NO_SPLIT, SPLIT_BY_DRAW, SPLIT_BY_QUESTION, Reading
from fedgpt2.data.sites.learnt_rows import documents_in, lesson_of, note
from fedgpt2.data.sites.sealed_set import SealedSet
from fedgpt2.data.sources import divide, notices, open_source
from fedgpt2.data.token_cache import TokenCache
from fedgpt2.errors import TooSmallError
from fedgpt2.model.chat.messages import Chat, system_of
from fedgpt2.model.chat.template import ChatTemplate, VariableCount, plain_template
from fedgpt2.model.tokenizer.interface import Tokenizer, Tokens
from fedgpt2.protocol.deal import Range
from fedgpt2.protocol.sites import MOST_HELD_OUT, Size
from fedgpt2.setting_fields import auto

_MIN_ROWS = 2 * HELD_OUT_PART  # of which the usual share is the two that a validation set needs


class SmallData(DataSet):
    """A site's files that are too small for a validation set. All their sequences for training are in memory."""

    def __init__(self, source: PreparedSource, run: Manifest, tokenizer: Tokenizer, longest: int) -> None:
        """With `longest`, the data decides the sequence length up to that; otherwise it is the run's."""
        if source.name == RENDERED:
            source = packed_for(run, source, tokenizer, longest)
            self.all = Batch.join(list(PackedRows(TokenCache(source, tokenizer=tokenizer), source.seq_len).windows()))
        else:
            windows = list(Stream(TokenCache(source, tokenizer=tokenizer, begin=run.begin)).windows(run.seq_len))
            self.all = _padded(windows, len(windows[0]) - 1 if longest else run.seq_len, tokenizer.end_of_text)
        super().__init__(replace(run, seq_len=self.all.usual_len, longest=source.longest), source)
        self.tokenizer = tokenizer

    def size(self, buffer: int, stop: Event | None = None) -> int:
        """See `DataSet`."""
        return len(self.all)

    def sequences(self, ranges: Iterable[Range], stop: Event | None = None) -> Batch:
        """See `DataSet`."""
        order = partial(sequence_order, self.manifest.seed, size=len(self.all))
        return Batch.join([self.all[order(each.buffer)[each.start : each.stop]] for each in ranges])

    def sample(self) -> Batch:
        """See `DataSet`."""
        return self.all


def exposure(privacy: Privacy, data: DataSource, hostile: int | None = None) -> str:
    """Say what a site with these settings gives away. `hostile`: see `Terms`."""
    if not privacy.is_on:
        return (
            "your files are not sent, but with --privacy.epsilon off the host can reconstruct text from a gradient; "
            "the model can repeat your text to anybody who has it, and any one site can spoil the model"
        )
    unit = "person" if data.person_column else data.record or "record"
    are = "is" if hostile == 1 else "are"
    condition = "whatever the host does" if hostile is None else f"if at most {hostile} of the members {are} hostile"
    return (
        f"your data set has a budget of ε = {privacy.limit:g} for each {unit} over all its runs, and this run keeps to "
        f"it {condition}; what many records have in common is not hidden, and any one site can spoil the model"
    )


def sealed_reading(sealed: SealedSet, template: ChatTemplate | None = None) -> Reading:
    """Return the system message and the variables of a protected site's conversations, for its owner's own use."""
    template = template or plain_template()
    contents = (record.content for unit in sealed.side(held_out=False) for record in unit.records)
    chats = [each for each in contents if isinstance(each, Chat)]
    variables = VariableCount()
    for chat in chats:
        variables.add(chat.variables, template.source)
    systems = {without_surrogates(system_of(chat)) for chat in chats}
    system = systems.pop() if len(systems) == 1 else ""
    return Reading(template=template if chats else None, variables=variables.usual(), system=system)


def documents_of(config: DataSource) -> Iterator[Document]:
    """Yield the conversations and the texts of a site's files, as a run without protection reads them."""
    return documents_in(Files.of(config, lambda _share: None))


def split_rule(run: Manifest) -> SplitRule:
    """Return the rule by which the sites of a run hold rows out. A run keeps the one with which it has begun."""
    if run.split == SPLIT_BY_DRAW:
        return SplitRule.DRAW
    return SplitRule.SITE if run.split == SPLIT_BY_QUESTION or run.is_protected else SplitRule.TEXT


def read_own(
    config: DataSource,
    template: ChatTemplate | None = None,
    progress: Progress | None = None,
    split: SplitRule = SplitRule.DRAW,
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


def note_rows(config: DataSource, run_id: str) -> None:
    """Note on this machine that a run without protection learns a site's rows."""
    source = read_own(config)
    note(run_id, [lesson_of(run_id, config, source.sides() if isinstance(source, PreparedSource) else None)])


def needed_lengths(config: DataSource, run: Manifest, tokenizer: Tokenizer, context: int) -> SequenceLengths:
    """Return the sequence lengths that `train` would choose for a site's data alone.

    `run`: its `seq_len` is the usual length. `context`: the most tokens that the model reads.
    """
    with closing(_opened(config, run, tokenizer, longest=context)) as data:
        return SequenceLengths(data.manifest.seq_len, data.manifest.longest)


def open_own(config: DataSource, run: Manifest, tokenizer: Tokenizer) -> DataSet:
    """Return a site's data in the sequences of the `run`."""
    return _opened(config, run, tokenizer, longest=0)


def count_held_out(data: DataSet, most: int) -> int:
    """Return the number of a site's validation sequences, up to `most` unless they are few; 0 if none is held out."""
    return 0 if data.manifest.split == NO_SPLIT else data.validation_size(most)


def content_of(data: DataSet) -> bytes:
    """Return bytes that differ between data sets. They could confirm a guess of the text, so never send them."""
    if isinstance(data, SmallData):
        return data.all.tobytes()
    manifest = data.manifest
    column = [manifest.source] if manifest.source.startswith("parquet:") else []  # whose files have others too
    return json.dumps([*column, *((file.size, file.sha256) for file in manifest.files_with_rules)]).encode()


def size_of(data: DataSet, key: bytes) -> Size:
    """Return what a site declares of its data. Without the secret `key`, nobody can confirm a guess of the text."""
    sequences = sum(map(data.size, range(data.manifest.buffers)))
    sample = data.sample()
    return Size(
        fingerprint=blake3.blake3(content_of(data), key=key).hexdigest(),
        sequences=sequences,
        targets=sample.n_targets * sequences // len(sample),
        answers=sample.n_answers * sequences // len(sample),
        held_out=count_held_out(data, MOST_HELD_OUT),
        conversations=data.source.name == CONVERSATIONS,
    )


def read_epoch(data: DataSet, wanted: Range, stop: Event | None = None) -> Batch:
    """Return the sequences at some positions of a whole epoch; `wanted.buffer` is the epoch's number."""
    count = data.manifest.buffers
    buffers = range(wanted.buffer * count, (wanted.buffer + 1) * count)
    sizes = [data.size(buffer, stop) for buffer in buffers]
    ranges = []
    for buffer, size, first in zip(buffers, sizes, accumulate(sizes, initial=0), strict=False):
        ranges.append(Range(buffer, max(0, wanted.start - first), min(size, wanted.stop - first)))
    return data.sequences([each for each in ranges if each.start < each.stop], stop)


def report_on(data: DataSet) -> list[str]:
    """Return the lines that tell a site how its files were read, how many rows are cut, and whether it validates."""
    cut = 0
    if isinstance(data.source, PreparedSource) and (packing := data.source.header.account.packing):
        left_out = data.source.header.account.left_out.get(NO_ROOM, 0)
        cut = packing.cut.get(CUT_AT_TURN, 0) + packing.cut.get(CUT_IN_TURN, 0) + left_out
    shown = f"{cut:,}" if cut else "none"
    manifest = data.manifest
    long = f", and your long ones up to {manifest.longest:,}" if manifest.longest else ""
    lines = [
        *notices(data.source),
        f"the run's sequences have {manifest.seq_len:,} tokens{long}, which cuts {shown} of your rows",
    ]
    if not count_held_out(data, 1):
        lines.append("this site holds too few rows out, so it only trains, and has no validation loss of its own")
    return lines


def _opened(config: DataSource, run: Manifest, tokenizer: Tokenizer, *, longest: int) -> DataSet:
    """With `longest`, the data decides the sequence length up to that; otherwise it is the run's."""
    template = run.template or plain_template()
    rule = split_rule(run)
    source = read_own(config, template, split=rule)
    if not source.pools[Pool.ASSIGN]:
        raise TooSmallError(
            f"{config.source}: too small: all its text is among the tenth that every site holds out; add more, or "
            f"train on it with --data.held_out {OFF}"
        )
    if isinstance(source, PreparedSource) and not source.pools[Pool.REPORT]:
        return SmallData(source, run, tokenizer, longest)
    seq_len, fixed = (auto(run.seq_len), 0) if longest else (run.seq_len, run.longest)
    settings = Data(**asdict(config), seq_len=seq_len, longest=fixed, loss=run.loss)
    try:
        return divide(source, settings, run.seq_len, run.seed, tokenizer=tokenizer, longest=longest)
    except TooSmallError:  # for sequences of this length
        if _names_held_out(config):
            raise
    if rule is SplitRule.DRAW and isinstance(source, PreparedSource):
        return SmallData(source.without_held_out(), run, tokenizer, longest)
    return SmallData(_whole(config, template), run, tokenizer, longest)


def _whole(config: DataSource, template: ChatTemplate) -> PreparedSource:
    files = Files.of(config, lambda _share: None, template)
    return read_whole(files.by(replace(files.rules, drops_marked=not config.held_out)), template)


def _names_held_out(config: DataSource) -> bool:
    return config.held_out not in ("", NO_FILES, OFF)


def _has_few_rows(source: PageSource) -> bool:
    if not (isinstance(source, PreparedSource) and source.name == RENDERED):
        return False
    account = source.header.account
    return not account.held_out_files and account.trained + account.held_out < _MIN_ROWS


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
