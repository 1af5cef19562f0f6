"""`fedgpt2 data show`: print the sequences of an order, and mark the tokens that are learnt."""

import re
from collections import Counter
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

from rich.console import Console
from rich.table import Table
from rich.text import Text

from fedgpt2.batch import Batch
from fedgpt2.cli.command_settings import ShowSettings
from fedgpt2.cli.data import describe, open_new, print_notices
from fedgpt2.data.corpus import Corpus
from fedgpt2.data.example import conversations_in
from fedgpt2.data.page_source import Pool
from fedgpt2.data.preparation.prepared_file import PreparedSource
from fedgpt2.data.row_groups.source import ParquetSource
from fedgpt2.errors import UsageError
from fedgpt2.model.tokenizer.interface import Tokenizer
from fedgpt2.protocol.deal import Deck, Range, Ranges
from fedgpt2.run.run_info import count_sites
from fedgpt2.terminal import escaped
from fedgpt2.validator.plan.schedule import FIRST_WINDOWS

_EXCERPT = 160  # characters that are shown of plain text, and of each end of a long question or answer
_MOST_ROWS = 16  # of the table of pages


def run(settings: ShowSettings, *numbers: str) -> int:
    """Print which sequences a slot (miner) gets in a round, from which pages, and the text of the first ones."""
    if len(numbers) != 2 or not all(word.isascii() and word.isdecimal() for word in numbers):
        raise UsageError("give two whole numbers, the round and the slot")
    number, slot = map(int, numbers)
    if settings.run_dir:
        corpus, ranges = _recorded(settings.run_dir, number, slot)
    else:
        config, corpus = open_new(settings)
        ranges = _expected(corpus, number, slot, config.data.windows or FIRST_WINDOWS)

    with closing(corpus):
        describe(corpus)
        print_notices(corpus)
        batch = corpus.sequences(ranges)
        console = Console(highlight=False)
        console.print(f"round {number}, slot {slot}: {len(batch)} sequences of {batch.usual_len} tokens")
        console.print(_pages(corpus, ranges))
        for line in _lines(batch[: settings.text], corpus.tokenizer):
            console.print(line, soft_wrap=True)
        console.print(f"the loss is on {batch.n_targets:,} of these {int(batch.lengths.sum()):,} tokens")
    return 0


def _recorded(run_dir: str, number: int, slot: int) -> tuple[Corpus, Ranges]:
    """Open the data of a run, and look up an order in its records."""
    from fedgpt2.api.run_data import corpus_of  # these import torch
    from fedgpt2.api.runs import open_run

    run = open_run(run_dir)
    if count_sites(run.facts["settings"]):
        raise UsageError(
            f"{run.path} has sites, which keep their sequences; to see how a file of yours is read, "
            "name it with --data.source, and leave out --run.dir"
        )
    record = next((each for each in run.records() if each.round == number), None)
    if record is None:
        raise UsageError(f"{run.path} has no round {number}")
    if not record.deal:
        raise UsageError(f"round {number} of {run.path} gave out no shuffled sequences, so its record names none")
    if slot not in record.deal.orders:
        slots = ", ".join(map(str, record.deal.orders))
        raise UsageError(f"round {number} gave no sequences of the epoch to slot {slot}; give one of these: {slots}")
    return corpus_of(run), record.deal.orders[slot]


def _expected(corpus: Corpus, number: int, slot: int, windows: int) -> Ranges:
    """Return the order of a slot if all slots get so many `windows` in every round, and none fails.

    After a slot's first buffer, this assumes that all are equally large, so that the others need not be downloaded.
    """
    slots = corpus.manifest.max_slots
    if slot >= slots:
        raise UsageError(f"slot {slot}: --data.max_slots is {slots}; raise it for more miners")
    open_buffers = min(slots, corpus.manifest.buffers)
    place, first = divmod(slot, open_buffers)
    sharing = len(range(first, slots, open_buffers))
    size = max(1, corpus.size(first))
    windows = min(windows, size)
    finished, start = divmod((max(0, number - 1) * sharing + place) * windows, size)
    buffer = first + finished * open_buffers
    deck = Deck(next_buffer=buffer + 1, free=(Range(buffer, start, max(start, corpus.size(buffer))),))
    return corpus.deal(deck, {slot: windows}).orders[slot]


def _pages(corpus: Corpus, ranges: Ranges) -> Table:
    counts = Counter(page for each in ranges for page, _ in corpus.epochs.locate(each))
    hidden = len(counts) - _MOST_ROWS
    table = Table(caption=f"and {hidden:,} more shards" if hidden > 0 else None)
    for column in ("shard", "file", "row group", "sequences"):
        table.add_column(column, justify="left" if column == "file" else "right", overflow="fold")
    for page, count in list(counts.items())[:_MOST_ROWS]:
        table.add_row(str(page), *_place(corpus, page), str(count))
    return table


def _place(corpus: Corpus, page: int) -> tuple[Text, str]:
    """Return file name and row group of a page, as far as it has them."""
    source = corpus.source
    if isinstance(source, PreparedSource):
        return Text(escaped(source.file_of(page))), ""
    if not isinstance(source, ParquetSource):
        return Text(), ""
    place = source.place(Pool.ASSIGN, page)
    return Text(escaped(Path(source.shards.entries[place.file].path).name)), str(place.group)


def _lines(batch: Batch, tokenizer: Tokenizer) -> Iterator[Text]:
    """Yield the beginning of each sequence of plain text, or each conversation and what is learnt of it."""
    for row in range(len(batch)):
        for spans in conversations_in(batch, row, tokenizer):
            if not batch.is_masked:
                yield Text(f"window {row}: {_words(spans[0].text).strip()[:_EXCERPT]}…")
                continue
            line = Text(f"window {row}: ")
            answers = []
            for text, is_learnt in spans:
                words = _shortened(_words(text))
                line.append(words, style="green underline" if is_learnt else "")
                if is_learnt:
                    answers.append(f"«{words.strip()}»")
            yield line
            yield Text(f"  learnt: {' '.join(answers)}", style="green")


def _words(text: str) -> str:
    """Return a text for one line of a terminal: white space and control characters become single spaces."""
    return escaped(re.sub(r"[\s\x00-\x1f\x7f-\x9f]+", " ", text))


def _shortened(text: str) -> str:
    return text if len(text) <= 3 * _EXCERPT else f"{text[:_EXCERPT]} … {text[-_EXCERPT:]}"
