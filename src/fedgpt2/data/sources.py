"""Open the data set that `--data.source` names, and make a `Corpus` of it: for a new run, or by a given manifest."""

from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Protocol, runtime_checkable

from fedgpt2.config import Data, DataSource
from fedgpt2.config.data import NO_FILES, OFF
from fedgpt2.data.corpus import Corpus
from fedgpt2.data.disk_cache import Store
from fedgpt2.data.embedded_corpus import SampleSource
from fedgpt2.data.held_out_rows import SplitRule
from fedgpt2.data.manifest import (
    Manifest,
    difference,
)
from fedgpt2.data.new_manifest import build_manifest, occurring_tokens
from fedgpt2.data.packing.packed_pages import pack, packed_for
from fedgpt2.data.page_source import (
    DOCUMENTS,
    PageSource,
)
from fedgpt2.data.preparation.prepared_file import RENDERED, PreparedSource
from fedgpt2.data.preparation.spool import Progress
from fedgpt2.data.preparation.user_files import Files
from fedgpt2.data.reading_report import Account
from fedgpt2.data.reading_rules import NO_SPLIT, SPLIT_BY_QUESTION, reading_of
from fedgpt2.data.records.kept import RECORDS, discard
from fedgpt2.data.sequence_length import check_length, fitted_length, suits_slots
from fedgpt2.data.token_cache import TokenCache
from fedgpt2.errors import ConversationsError, CorpusError, UsageError
from fedgpt2.model.chat.template import ChatTemplate, plain_template
from fedgpt2.model.tokenizer.gpt2 import GPT2_TOKENIZER, GPT2Tokenizer
from fedgpt2.model.tokenizer.interface import Tokenizer
from fedgpt2.model.tokenizer.ref import TokenizerRef
from fedgpt2.setting_fields import Auto, plain

_BUILT_IN = plain_template()


@runtime_checkable
class _HasColumns(Protocol):
    """A `ParquetSource`, whose module takes long to import."""

    def unread(self) -> dict[str, int]: ...


def open_source(
    config: DataSource,
    manifest: Manifest | None = None,
    progress: Progress | None = None,
    template: ChatTemplate | None = _BUILT_IN,
    split: SplitRule = SplitRule.QUESTION,
) -> PageSource:
    """Open the source that `--data.source` names; `progress` is called while files are read into the cache.

    The files are read as `manifest` describes them, if they can be: `text:`, the size of the cache and the format of
    the files may differ between a run's machines. `template` renders conversations, unless the manifest has packed
    ones; if it is None, they raise ConversationsError. `split` holds some of them out, unless there is a manifest.
    Raises UsageError for an unknown source, CorpusError if its text or the cache cannot be read.
    """
    if config.source == "sample":
        return SampleSource.load()
    if config.source == "refinedweb":
        from fedgpt2.data.row_groups.source import open_refinedweb  # imported here, since importing pyarrow takes 0.5 s

        return open_refinedweb(config)
    if manifest:
        template = manifest.template if manifest.packed else template
        split = SplitRule.QUESTION if manifest.split == SPLIT_BY_QUESTION else SplitRule.TEXT
        if manifest.split == NO_SPLIT and not config.held_out:  # a peer need not repeat the flag
            config = replace(config, held_out=OFF)
        elif manifest.split != NO_SPLIT and config.held_out == OFF:  # the run keeps a share for the loss gate
            config = replace(config, held_out=NO_FILES)
    files = Files.of(config, progress or (lambda _: None), template)
    files = files.by(replace(files.rules, split=split))
    if manifest:  # it says which files are meant
        files = replace(files, listing=replace(files.listing, doubt=""))
    return files.open() if manifest is None or manifest.packed else _nearest(files, manifest)


def _nearest(files: Files, manifest: Manifest) -> PageSource:
    """Return the reading of the files that `manifest` describes; if there is none, the likeliest one."""
    opened: list[PageSource] = []
    errors: dict[object, CorpusError] = {}
    for reading in _readings(files, manifest):
        try:
            source = reading()
        except CorpusError as error:
            errors[reading] = error
            continue
        opened.append(source.listed_as(manifest.files) if isinstance(source, PreparedSource) else source)
        if difference(manifest, opened[-1]) is None:
            return opened[-1]
    if not opened:
        raise next(error for reading, error in errors.items() if reading == files.open)
    return min(opened, key=lambda source: source.name != manifest.source)


def _readings(files: Files, manifest: Manifest) -> Iterator[Callable[[], PageSource]]:
    kind, _, column = manifest.source.partition(":")
    if kind == "parquet" and files.config.column in ("", column) and not files.config.has_wording:
        if manifest.all_row_groups:
            yield lambda: files.row_groups(column, only_training=True).whole()
        yield partial(files.row_groups, column)
        yield partial(files.row_groups, column, only_training=True)
    other_cuts = files.by(
        replace(files.rules, cuts=not files.rules.cuts)
    )  # the validator's source has `text:`, or only this one
    for variant in (files, other_cuts):
        yield variant.open
        if kind == DOCUMENTS and variant.could_be_prepared_otherwise():
            yield variant.as_documents


def check_source(config: DataSource, progress: Progress | None = None) -> PageSource | None:
    """Open a miner's text before any manifest is known, so that faults show at its start. Raises as `open_source` does.

    Returns None for conversations, whose text depends on the run.
    """
    if config.source in ("sample", "refinedweb"):
        return open_source(config)
    files = Files.of(config, progress or (lambda _: None))
    try:
        return files.by(replace(files.rules, passes_damage=True)).open()  # a begun run may have such files
    except ConversationsError:
        return None


def keep_records(source: PageSource, folder: Path) -> None:
    """Keep the records of a source in a run's `folder`, for `--data.kept_rows`, in place of any others. Blocking.

    Only a user's files have any, up to `MOST_BYTES`. Raises CorpusError, DiskFullError or RunDirectoryError.
    """
    text = source.unpacked or source if isinstance(source, PreparedSource) else source
    keep: Callable[[Path], None] = getattr(text, "keep", None) or discard
    keep(folder / RECORDS)


def notices(source: PageSource) -> list[str]:
    """Return what a user should know of a text: its licence, or how its files were read."""
    if source.attribution:
        return [source.attribution]
    lines: dict[str, str] = {}
    if isinstance(source, PreparedSource):
        lines = source.header.account.lines()
    elif isinstance(source, _HasColumns):
        lines = {"unread": Account(unread=source.unread()).lines().get("unread", "")}
    return [f"{subject}: {line}" for subject, line in lines.items() if line]


def is_local(config: DataSource, source: PageSource) -> bool:
    """Whether `source` has a user's own data, and its pages need no download."""
    is_named = config.source in ("sample", "refinedweb") or "hf://" in config.source
    return isinstance(source, PreparedSource) or not is_named


def split_notice(config: DataSource, source: PageSource) -> str | None:
    """Return a line on what a typed `--data.held_out` does to this source, if that may surprise the user."""
    flag = f"--data.held_out {config.held_out}"
    if config.held_out == NO_FILES:
        return f"{flag} names no file, so a tenth of the data is held out; --data.held_out {OFF} trains on everything"
    if config.held_out and not isinstance(source, PreparedSource):
        return f"{flag} does not change the validation set of {config.source}, which is fixed"
    if config.held_out != OFF:
        return None
    if reading_of(source).split == NO_SPLIT:
        return f"{flag}: all data is trained on, so the validation loss is one on training data"
    return f"{flag}: other people's miners may take part, so the loss gate keeps a tenth that none of them gets"


def corpus_for(config: DataSource, manifest: Manifest, tokenizer: Tokenizer | None = None) -> Corpus:
    """Open the text as a validator's manifest describes it; `tokenizer`: the one that it names, None for GPT-2's.

    Raises Refused(WRONG_MANIFEST), with the first difference, if it is another text; else as `open_source` does.
    """
    source = open_source(config, manifest)
    if isinstance(source, PreparedSource) and source.name == RENDERED:
        tokenizer = tokenizer or GPT2Tokenizer(manifest.added_tokens)
        source = packed_for(manifest, source, tokenizer)
    return Corpus(source, manifest, tokenizer, _token_store(config, manifest.tokenizer))


def _token_store(config: DataSource, tokenizer: str | TokenizerRef) -> Store | None:
    """Return the disk cache for the pages of a source that needs none with GPT-2's tokeniser, which is the fastest."""
    return Store.open(config.cache, config.cache_gb) if isinstance(tokenizer, TokenizerRef) else None


def open_corpus(
    config: Data,
    seq_len: int,
    seed: int,
    windows: int = 0,
    *,
    tokenizer: Tokenizer = GPT2_TOKENIZER,
    eval_windows: int = 16,
    begun: Manifest | None = None,
    progress: Progress | None = None,
    template: ChatTemplate = _BUILT_IN,
) -> Corpus:
    """Open a data set (`open_source`) and `divide` it, for slots unless `begun` is shuffled. Raises as these do."""
    source = open_source(config, begun, progress, template)
    return divide(
        source,
        config,
        seq_len,
        seed,
        windows,
        tokenizer=tokenizer,
        eval_windows=eval_windows,
        begun=begun,
        shuffled=bool(begun and begun.shuffled),
    )


def divide(
    source: PageSource,
    config: Data,
    seq_len: int,
    seed: int,
    windows: int = 0,
    *,
    tokenizer: Tokenizer = GPT2_TOKENIZER,
    eval_windows: int = 16,
    begun: Manifest | None = None,
    shuffled: bool = True,
    longest: int = 0,
    progress: Progress | None = None,
) -> Corpus:
    """Choose the sequence length, pack conversations, and build the manifest. Raises CorpusError or UsageError.

    `seq_len`: the model's usual length. Unless `--data.seq_len` is typed, a small text gets shorter sequences
    (`fitted_length`), and conversations what they need, up to `--data.longest`, or else `longest` (0: `seq_len`).
    `windows`: those of the largest order, at the usual length; 0: `config.windows`.
    `begun`: the manifest of the run, if it is resumed.
    `shuffled`: False for a manifest of slots, as minimal miners get it, where the data allows one. `progress` is called
    while packing.
    """
    if isinstance(tokenizer, GPT2Tokenizer):
        tokenizer = GPT2Tokenizer(begun.added_tokens if begun else occurring_tokens(source, tokenizer.added))
    usual = int(config.seq_len) or seq_len
    length = 0 if isinstance(config.seq_len, Auto) else config.seq_len
    if begun and begun.packed == (source.name == RENDERED):
        length = length or begun.seq_len
    begin = begun.begin if begun else tokenizer.begin

    loss = "all"
    if isinstance(source, PreparedSource) and source.name == RENDERED:
        loss = begun.loss if begun and isinstance(config.loss, Auto) else plain(config.loss)
        if begun and begun.packed and loss != begun.loss:
            raise UsageError(f"--data.loss {loss}: the run began with {begun.loss}; choose another --run.dir")
        kept = begun.longest if begun and length == begun.seq_len else 0
        source = pack(
            source,
            tokenizer,
            seq_len=length or usual,
            longest=config.longest or (kept if length else longest or seq_len),
            is_open=not length,
            seed=seed,
            loss=loss,
            begin=begin,
            progress=progress,
        )
        length = source.seq_len

    store = _token_store(config, tokenizer.name)
    pages = TokenCache(source, tokenizer=tokenizer, spare_store=store)
    length = length or fitted_length(pages, usual, eval_windows)
    check_length(pages, length, shuffled=shuffled)
    if not config.windows:  # a planned order has the same tokens at any length
        windows = windows * usual // length
    manifest = build_manifest(
        source,
        config,
        length,
        seed,
        windows,
        tokenizer,
        pages.usual_tokens,
        begun,
        shuffled=shuffled,
        suits_slots=suits_slots(pages, length),
        begin=begin,
        loss=loss,
    )
    return Corpus(source, manifest, tokenizer, store)
