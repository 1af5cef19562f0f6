"""A protected site's data as rows, of which none has any effect on another (data scheme 6). Blocking.

A *row* is a conversation, or a piece of plain text with at most `PIECE_BYTES`. It is the unit of the guarantee, so what
it is does not depend on anything that a host chooses. Equal rows count once.
"""

import json
from collections.abc import Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass, replace

import blake3
import msgspec

from fedgpt2.config import DataSource
from fedgpt2.config.data import OFF
from fedgpt2.data.conversations import rendered, without_surrogates
from fedgpt2.data.examples import Example, examples_of, shortened
from fedgpt2.data.files import Files
from fedgpt2.data.formats import format_of
from fedgpt2.data.formats.base import Document, LongDocument
from fedgpt2.data.manifest import Manifest
from fedgpt2.data.splits import Split
from fedgpt2.data.spool import check_files, opened_file, parts_of, splits_in
from fedgpt2.model.chat.render import Worker
from fedgpt2.model.chat.template import Chat, plain_template
from fedgpt2.model.chat.transcript import Transcript, transcribe
from fedgpt2.model.tokenizer.base import Tokenizer

__all__ = ["HELD_OUT_PART", "PIECE_BYTES", "Row", "fitted", "read_rows", "tokenised"]

PIECE_BYTES = 1000  # so that a piece fits into a context of 1,024 tokens with any byte-level tokeniser
HELD_OUT_PART = 20  # they decide nothing, and every row that trains helps against the noise
_AT_ONCE = 512  # rows that are rendered and tokenised together


@dataclass(frozen=True)
class Row:
    """A row with what follows from its content."""

    key: bytes  # a hash, the same in every format and place; it could confirm a guess of the text, so never send it
    content: Document
    is_held_out: bool


def read_rows(config: DataSource) -> list[Row]:
    """Return the different rows of a site's files, in the order of their keys. Raises CorpusError or UsageError.

    Validation files are held out. Without any, a row is if the hash of its question says so, at every site alike.
    """
    files = Files.of(config, lambda _share: None)
    rules = replace(files.rules, template=plain_template())
    check_files(files.listing, files.config, rules)
    splits = splits_in(files.listing, files.config)
    is_split_here = config.held_out != OFF and set(splits) == {Split.TRAIN}
    rows: dict[bytes, Row] = {}
    for listed, split in zip(files.listing.files, splits, strict=True):
        with opened_file(files.listing, listed, files.config, rules, lambda _size: None) as file:
            for batch in format_of(file).read(file):
                documents = ["".join(batch.parts)] if isinstance(batch, LongDocument) else batch
                for content in (each for document in documents for each in _contents(document)):
                    key = _hash(msgspec.structs.replace(content, place="") if isinstance(content, Chat) else content)
                    is_held_out = _is_held_out(content) if is_split_here else split is not Split.TRAIN
                    if is_held_out or key not in rows:
                        rows[key] = Row(key, content, is_held_out)
    return [rows[key] for key in sorted(rows)]


def _contents(document: Document) -> Iterator[Document]:
    if isinstance(document, Chat):
        yield document
        return
    for part in parts_of(without_surrogates(document)):
        yield from filter(str.strip, _pieces(part.strip().encode()))


def _pieces(text: bytes) -> Iterator[str]:
    """Cut UTF-8 before the last line end or space in the second half of each piece, or else between two characters."""
    start = 0
    while len(text) - start > PIECE_BYTES:
        stop = start + PIECE_BYTES
        gaps = (text.rfind(gap, start + PIECE_BYTES // 2, stop) for gap in (b"\n", b" "))
        stop = next((place for place in gaps if place >= 0), stop)
        while text[stop] >> 6 == 0b10:
            stop -= 1
        yield text[start:stop].decode()
        start = stop
    yield text[start:].decode()


def _is_held_out(content: Document) -> bool:
    asked = [each.content for each in content.messages if each.role == "user"] if isinstance(content, Chat) else []
    question = " ".join(asked[0].casefold().split()) if asked else content
    if isinstance(question, Chat):
        question = msgspec.structs.replace(question, place="")
    return int.from_bytes(_hash(question), "little") % HELD_OUT_PART == 0


def _hash(content: Document) -> bytes:
    return blake3.blake3(json.dumps(msgspec.to_builtins(content), sort_keys=True).encode()).digest(16)


def tokenised(contents: Sequence[Document], run: Manifest, tokenizer: Tokenizer) -> list[Example | None]:
    """Return the whole example of each row; None for one on which the run's template or tokeniser fails.

    Both come from the host, who could make them fail on a chosen word. So no failure is raised, or costs another row.
    """
    with closing(Worker()) as worker:
        batches = (contents[first : first + _AT_ONCE] for first in range(0, len(contents), _AT_ONCE))
        return [example for batch in batches for example in _one_by_one(batch, run, tokenizer, worker)]


def _one_by_one(
    contents: Sequence[Document], run: Manifest, tokenizer: Tokenizer, worker: Worker
) -> list[Example | None]:
    """Do as `_together`; if that fails, for each half."""
    try:
        return _together(contents, run, tokenizer, worker)
    except Exception:  # the site's owner is told how many rows have failed
        worker.close()
    if len(contents) == 1:
        return [None]
    halves = contents[: len(contents) // 2], contents[len(contents) // 2 :]
    return [example for half in halves for example in _one_by_one(half, run, tokenizer, worker)]


def _together(
    contents: Sequence[Document], run: Manifest, tokenizer: Tokenizer, worker: Worker
) -> list[Example | None]:
    texts = {number: content for number, content in enumerate(contents) if isinstance(content, str)}
    chats = {number: content for number, content in enumerate(contents) if isinstance(content, Chat)}
    results = transcribe(run.template or plain_template(), list(chats.values()), worker)
    for (number, chat), result in zip(chats.items(), results, strict=True):
        if isinstance(result, Transcript):
            texts[number] = rendered(chat, result)
    examples = dict(zip(texts, examples_of([list(texts.values())], tokenizer, run.loss, run.begin), strict=True))
    for number in texts.keys() - chats.keys():  # the text may go on in the next piece, so it gets no end token
        examples[number] = Example(examples[number].tokens[:-1], examples[number].learnt[:-1])
    return [examples.get(number) for number in range(len(contents))]


def fitted(example: Example | None, seq_len: int, vocab_size: int) -> Example | None:
    """Return as much of an example as a model can read in `seq_len` tokens; None if that has nothing to learn."""
    if example is not None and len(example) > seq_len + 1:
        example = shortened(example, seq_len + 1)
    is_usable = example is not None and example.learnt.any() and example.tokens.max() < vocab_size
    return example if is_usable else None
