"""The windows on which `evaluate` measures a model: all of a user's files, or what a run would hold out."""

from collections.abc import Iterable, Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from itertools import accumulate

import numpy as np

from fedgpt2.api.language_model import LanguageModel
from fedgpt2.api.provenance import Origin, origin_of
from fedgpt2.api.settings import warn
from fedgpt2.batch import Batch
from fedgpt2.config import Data, DataSource
from fedgpt2.config.data import NO_FILES, OFF
from fedgpt2.data.corpus import Corpus
from fedgpt2.data.dataset import batch_of
from fedgpt2.data.evaluation_stream import PackedRows, Stream, read_whole
from fedgpt2.data.formats.open_file import Document
from fedgpt2.data.held_out_rows import Seen
from fedgpt2.data.manifest import Manifest
from fedgpt2.data.ngrams import crossed_losses
from fedgpt2.data.packing.examples import padded
from fedgpt2.data.packing.packed_pages import pack
from fedgpt2.data.page_source import CONVERSATIONS, DOCUMENTS, Pool
from fedgpt2.data.preparation.prepared_file import RENDERED, PreparedSource
from fedgpt2.data.preparation.user_files import Files, read_chats
from fedgpt2.data.sites.record_rows import usable_examples
from fedgpt2.data.sources import divide, open_source
from fedgpt2.data.token_cache import TokenCache
from fedgpt2.errors import CorpusError, UsageError
from fedgpt2.model.chat.messages import Chat
from fedgpt2.model.chat.template import PLAIN, ChatTemplate
from fedgpt2.model.device.memory import total_memory
from fedgpt2.model.max_seq_len import longest_within
from fedgpt2.run.chat_template import with_end_token
from fedgpt2.setting_fields import plain

_KEY = bytes(32)  # determines the held-out windows, so that every model gets the same ones
_HELD_OUT_WINDOWS = 16
_READING = ("left out", "unread", "changed", "too long")  # the subjects of an account that concern a whole text


@dataclass(frozen=True)
class EvaluatedText:
    """Windows, and the losses of simple models on the same text, in nats per token."""

    windows: Iterable[
        Batch
    ]  # each of one sequence, which exceeds `seq_len` only if it is a long one; they can be read once
    seq_len: int
    tokens: int  # an estimate of those that the windows predict
    unigram_loss: float
    bigram_loss: float


def evaluated_text(
    model: LanguageModel,
    source: DataSource,
    windows: int | None,
    seq_len: int | None,
    *,
    only_held_out: bool,
    system: str | None = None,
) -> EvaluatedText:
    """Open the text, and say on stderr which part is measured. Blocking. Raises UsageError or CorpusError.

    `system`: see `LanguageModel.system_message`.
    """
    shape = model.network.shape
    if seq_len and seq_len > shape.block_size:
        raise UsageError(f"--seq_len {seq_len}: the model's context length is {shape.block_size} tokens")
    origin = origin_of(model.name)
    files = None if only_held_out else _whole_files(origin.with_records(source))
    if not files and system is not None:
        raise UsageError("--system would change which conversations are held out; name a file that is measured whole")
    try:
        if files:
            return _whole(model, files, windows, seq_len, system, _held_out_advice(origin, source))
        if only_held_out and (held_out := origin.held_out_rows(source)):
            return _of_rows(model, *held_out, windows, seq_len)
        chosen = source
        longest = 0
        if only_held_out and (split := origin.held_out_split(source, model.tokenizer)):
            chosen, run = split
            seq_len, longest = (seq_len, 0) if seq_len else (run.seq_len, run.longest)
        elif only_held_out:
            chosen = split_as_trained(origin, source)
        check_held_out(model, origin, source, chosen)
        is_own = not source.held_out and origin.was_trained_on(plain(chosen))
        if is_own and only_held_out and _has_changed(model, origin, chosen):
            return _of_changed_files(model, origin, chosen, windows, seq_len)
        config = Data(**vars(plain(chosen)), seq_len=seq_len or 0, longest=longest, max_slots=1, max_pages=1)
        return _held_out(
            model, origin, config, windows, origin.manifest if is_own else None, origin.unfit_to_report(source)
        )
    except CorpusError as error:  # its advice must name only flags that this command has
        raise type(error)(_own_flags(str(error))) from error


def has_both_sides(model: LanguageModel, source: DataSource) -> bool:
    """Whether `source` is measured whole, and has both the rows that the model's run trained on and held-out ones."""
    origin = origin_of(model.name)
    sides = origin.sides
    source = origin.with_records(source)
    if not (
        sides and origin.was_trained_on(source) and origin.data and not origin.data.held_out and _whole_files(source)
    ):
        return False
    is_left = bool(sides.held_out) and origin.has_unseen_rows
    return is_left and not _has_changed(model, origin, origin.split_as_trained(source))


def _of_changed_files(
    model: LanguageModel, origin: Origin, config: DataSource, windows: int | None, seq_len: int | None
) -> EvaluatedText:
    """Return the conversations that the run has held out, and that its files still have."""
    run = origin.manifest
    if not (run and run.packed and origin.sides):
        raise CorpusError(
            f"{config.source} has changed since {origin.name} was trained on it, so the held-out text is unknown; "
            "name a file of other text with --data.source, and leave out --only_held_out"
        )
    files = Files.of(config, lambda _: None)
    chats = origin.sides.reported(read_chats(files.by(replace(files.rules, template=run.template))))
    return _of_rows(model, run, chats, config.source, windows, seq_len)


def _of_rows(
    model: LanguageModel,
    run: Manifest,
    contents: Sequence[Document],
    name: str,
    windows: int | None,
    seq_len: int | None,
) -> EvaluatedText:
    """Return held-out rows of the files `name`, each as a sequence of its own; at most `windows` of them."""
    system = model.system_message(None)
    contents = [system.added_to(each) if isinstance(each, Chat) else each for each in contents[:windows]]
    length = seq_len or min(run.widest, _longest(model))
    rows = usable_examples(contents, run, model.tokenizer, seq_len=length, vocab_size=model.network.shape.vocab_size)
    if not rows:
        raise CorpusError(f"no held-out row of {name} has an answer within {length:,} tokens; raise --data.seq_len")
    warn(f"measuring {len(rows):,} held-out rows of {name}")
    batch = padded(rows, max(map(len, rows)) - 1).with_usual(seq_len or run.seq_len)
    simple = crossed_losses(batch[::2], batch[1::2], model.tokenizer.size)
    return EvaluatedText(batch.split(len(batch)), batch.usual_len, batch.n_tokens, *simple)


def split_as_trained(origin: Origin, source: DataSource) -> DataSource:
    """Return the settings that hold out what the model's run did. Say so if `source` is other data than the run's."""
    if origin.data and not source.held_out and not origin.was_trained_on(source):
        warn(
            f"{origin.name} was trained on {origin.data.source}, so {source.source} is split anew; "
            "--data.held_out names validation files"
        )
    return origin.split_as_trained(source)


def _held_out_advice(origin: Origin, source: DataSource) -> str:
    if origin.was_trained_on(source) and origin.trained_on_all:
        return "the model was trained on all of it"
    if origin.was_trained_on(source) and not origin.knows_split:
        return "the model was trained on it"
    return "if the model was trained on it, add --only_held_out"


def check_held_out(model: LanguageModel, origin: Origin, typed: DataSource, config: DataSource) -> None:
    """Raise UsageError if `config` names the data of the model's run, and that run had another split of it.

    `typed`: the user's own settings, which may name the validation files.
    """
    is_runs_split = typed.held_out in ("", NO_FILES, OFF) and origin.was_trained_on(plain(config))
    if is_runs_split and not origin.has_todays_split(config, model.tokenizer):
        of_run = "" if origin.has_run else "give its run directory as --model, or "
        raise UsageError(
            f"{origin.name} may have been trained on what is now held out of {config.source}; {of_run}"
            "name a file of other data with --data.source, and leave out --only_held_out"
        )


def _has_changed(model: LanguageModel, origin: Origin, config: DataSource) -> bool:
    if origin.manifest is None or config.source in ("sample", "refinedweb"):
        return False
    return not origin.holds_out_the_same(open_source(config, origin.manifest), model.tokenizer)


def _whole_files(source: DataSource) -> Files | None:
    """List the files that are measured whole; None for a corpus, of which only the held-out part is."""
    if source.source in ("sample", "refinedweb") or source.held_out not in ("", NO_FILES, OFF):
        return None
    files = Files.of(source, lambda _: None)
    if files.listing.remote and len(files.listing.files) > 1:
        return None
    if files.too_large:
        warn(f"{source.source} is too large for the cache; {files.larger_cache} measures it whole")
        return None
    return files


def _whole(
    model: LanguageModel, files: Files, windows: int | None, seq_len: int | None, system: str | None, advice: str
) -> EvaluatedText:
    source = read_whole(files.by(replace(files.rules, system=model.system_message(system))), template_of(model))
    tokenizer = model.tokenizer
    length = seq_len or model.network.shape.window
    if source.name == RENDERED:
        if notice := model.system_notice(system):
            warn(notice)
        longest = 0 if seq_len else _longest(model)
        source = pack(source, tokenizer, seq_len=length, longest=longest, is_open=not seq_len, begin=tokenizer.begin)
        rows = PackedRows(TokenCache(source, tokenizer=tokenizer), source.seq_len)
        count = min(len(rows), windows or len(rows))
        part = "all answers" if count == len(rows) else f"the answers in {count:,} evenly spaced sequences"
        text = EvaluatedText(rows.windows(windows), rows.seq_len, count * rows.seq_len, *rows.simple_losses())
    else:
        stream = Stream(TokenCache(source, tokenizer=tokenizer, begin=tokenizer.begin))
        part = "all" if windows is None or stream.fits(length, windows) else f"{windows:,} evenly spaced sequences"
        tokens = stream.pages * stream.cache.length(Pool.ASSIGN, 0)
        expected = min(tokens, windows * length) if windows else tokens
        batches = (Batch(window[None]) for window in stream.windows(length, windows))
        text = EvaluatedText(batches, length, expected, *stream.simple_losses())
    _tell_reading(source)
    fewer = "" if windows else "; --windows N takes a sample"
    warn(f"measuring {part} of {files.config.source}{fewer}; {advice}")
    return text


def template_of(model: LanguageModel) -> ChatTemplate:
    """Return the template in which the model was trained on conversations, or would be."""
    return with_end_token(model.template or PLAIN, model.tokenizer)


def _longest(model: LanguageModel) -> int:
    return longest_within(model.network.shape, total_memory(model.network.device))


def _own_flags(message: str) -> str:
    return (
        message.replace("--data.seq_len", "--seq_len")
        .replace("--data.longest", "--seq_len")
        .partition("; --data.loss")[0]
    )


def _tell_reading(source: PreparedSource) -> None:
    account = source.header.account
    for subject, line in account.lines().items():
        if subject in _READING:
            warn(f"{subject}: {_own_flags(line)}")
    for reason, count in account.left_out.items():
        if count:
            warn(f"left out: {count:,} documents {reason}")


def _held_out(
    model: LanguageModel, origin: Origin, config: Data, windows: int | None, manifest: Manifest | None, unfit: Seen
) -> EvaluatedText:
    """`manifest`: that of the model's run, if `config` names its data. `unfit`: rows that are not measured."""
    template = origin.template or template_of(model)
    source = open_source(config, manifest, template=template, split=origin.split)
    has_begin = model.tokenizer.begin is not None  # only data scheme 4 knows that token
    usual = model.network.shape.window
    corpus = divide(
        source, config, usual, seed=0, tokenizer=model.tokenizer, shuffled=has_begin, longest=_longest(model)
    )
    corpus.earlier = unfit
    with closing(corpus):
        count = windows or corpus.validation_size(_HELD_OUT_WINDOWS)
        is_prepared = corpus.manifest.source in (DOCUMENTS, CONVERSATIONS)
        is_filtered = corpus.unseen_texts() is not None
        text = corpus.validation(count) if is_prepared or is_filtered else _report_windows(corpus, count)
        if not len(text):
            raise CorpusError(
                f"{origin.name} may have been trained on all that is held out of {config.source}; name a file of "
                "other data with --data.source, and leave out --only_held_out"
            )
        has_own_files = config.held_out not in ("", NO_FILES, OFF)
        split = f" (--data.held_out {config.held_out})" if has_own_files else ""
        warn(f"measuring {len(text):,} validation sequences of {config.source}{split}")
        return EvaluatedText(text.split(len(text)), text.usual_len, text.n_tokens, *corpus.simple_losses(text))


def _report_windows(corpus: Corpus, most: int) -> Batch:
    """Draw held-out windows; but take all if they are fewer, for which drawing would go on in vain."""
    pages = range(corpus.manifest.pools[Pool.REPORT])
    counts = accumulate(len(corpus.page_rows(Pool.REPORT, page)) for page in pages)
    if len(pages) > most or any(count >= most for count in counts):
        return corpus.report_batch(_KEY, most)
    every = np.concatenate([corpus.page_rows(Pool.REPORT, page) for page in pages])
    if not len(every):
        return corpus.report_batch(_KEY, 1)  # which says why there is none
    return batch_of(corpus.manifest, every)
