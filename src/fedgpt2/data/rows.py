"""A protected site's data as rows, of which none has any effect on another (data scheme 6). Blocking.

A *row* is a conversation, or a piece of plain text with at most `PIECE_BYTES`. It is the unit of the guarantee, so what
it is does not depend on anything that a host chooses. Equal rows count once.
"""

import json
import re
from bisect import bisect
from collections.abc import Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from itertools import pairwise

import blake3
import msgspec

from fedgpt2.config import DataSource
from fedgpt2.config.data import OFF
from fedgpt2.data.conversations import rendered, without_surrogates
from fedgpt2.data.files import Files
from fedgpt2.data.formats import format_of
from fedgpt2.data.formats.base import Document, LongDocument
from fedgpt2.data.listing import Split
from fedgpt2.data.manifest import Manifest
from fedgpt2.data.packed import Example, examples_of, shortened
from fedgpt2.data.sides import draw_of, keys_of, text_key
from fedgpt2.data.spool import check_files, opened_file, parts_of, splits_in, with_sheets
from fedgpt2.errors import ChatTemplateError, TokenizerError
from fedgpt2.model.chat.render import Worker
from fedgpt2.model.chat.template import Chat, ChatTemplate, Use, plain_template
from fedgpt2.model.chat.transcript import Transcript, transcribe
from fedgpt2.model.tokenizer.base import Tokenizer
from fedgpt2.model.tokenizer.custom import CustomTokenizer

PIECE_BYTES = 1000  # so that a piece fits into a context of 1,024 tokens with any byte-level tokeniser
PROTECTED_SHARE = (
    0.05  # of the rows are held out; they decide nothing, and every row that trains helps against the noise
)
_BREAKS = (rb"\n", rb" ", rb"[^\x80-\xbf]")  # before which text is cut, the best first
_AROUND = 16  # bytes on each side of a break, whose hash decides whether it is used
# All that a host's programs can cause on a row, also by an output on which our own code trips
_FAILURES = (
    *(ChatTemplateError, TokenizerError, MemoryError, RuntimeError, re.error),
    *(ArithmeticError, AttributeError, LookupError, TypeError, ValueError),
)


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
    rules = replace(files.rules, template=plain_template(), rows_apart=True)
    check_files(files.listing, files.config, rules)
    listing, _ = with_sheets(files.listing, files.config, rules)
    splits = splits_in(listing, files.config)
    is_split_here = config.held_out != OFF and set(splits) == {Split.TRAIN}
    rows: dict[bytes, Row] = {}
    for listed, split in zip(listing.files, splits, strict=True):
        with opened_file(listing, listed, files.config, rules, lambda _size: None) as file:
            for batch in format_of(file).read(file):
                documents = ["".join(batch.parts)] if isinstance(batch, LongDocument) else batch
                for content in (each for document in documents for each in _contents(document)):
                    key = _hash(content)
                    is_held_out = _is_held_out(content) if is_split_here else split is not Split.TRAIN
                    if is_held_out or key not in rows:
                        rows[key] = Row(key, content, is_held_out)
    return [rows[key] for key in sorted(rows)]


def _contents(document: Document) -> Iterator[Document]:
    if isinstance(document, Chat):
        # Layouts differ in how they mark the other roles, and a row must be the same in all of them.
        messages = [
            each if each.role == "assistant" else msgspec.structs.replace(each, use=Use.CONTEXT)
            for each in document.messages
        ]
        yield msgspec.structs.replace(document, messages=messages)
        return
    for part in parts_of(without_surrogates(document)):
        yield from filter(str.strip, map(bytes.decode, _pieces(part.strip().encode(), _BREAKS)))


def _pieces(text: bytes, breaks: Sequence[bytes]) -> Iterator[bytes]:
    """Cut UTF-8 at its breaks, in the order of the hashes of their surroundings, wherever a piece is still too long.

    So an edit changes only the pieces near it. Cuts at fixed distances would make new rows of all the text after it.
    """
    if len(text) <= PIECE_BYTES:
        yield text
        return

    def rank(place: int) -> bytes:
        return blake3.blake3(text[max(0, place - _AROUND) : place + _AROUND]).digest(8)

    cuts = [0, len(text)]
    for place in sorted((found.start() for found in re.finditer(breaks[0], text) if found.start()), key=rank):
        index = bisect(cuts, place)
        if cuts[index] - cuts[index - 1] > PIECE_BYTES:
            cuts.insert(index, place)
    for start, stop in pairwise(cuts):
        yield from _pieces(text[start:stop], breaks[1:])


def _is_held_out(content: Document) -> bool:
    key = keys_of(content).question if isinstance(content, Chat) else text_key(content.encode())
    return draw_of(key) < PROTECTED_SHARE


def _hash(content: Document) -> bytes:
    value: object = content
    if isinstance(content, Chat):
        value = {"messages": content.messages, "tools": content.tools, "variables": content.variables, "place": ""}
    return blake3.blake3(json.dumps(msgspec.to_builtins(value), sort_keys=True).encode()).digest(16)


def tokenised(contents: Sequence[Document], run: Manifest, tokenizer: Tokenizer) -> list[Example | None]:
    """Return the whole example of each row; None for one on which the run's template or tokeniser fails.

    Both come from the host, who could make them fail on a chosen word. So they get each row in a process of its own,
    and no failure on a row is raised. Raises ChatTemplateError or TokenizerError if they cannot be loaded.
    """
    template = run.template or plain_template()
    if isinstance(tokenizer, CustomTokenizer):
        tokenizer = CustomTokenizer(tokenizer.file, tokenizer.end_of_text, apart=True)
    examples: list[Example | None] = []
    with closing(Worker.apart(template)) as worker:
        for content in contents:
            try:
                examples.append(_example(content, template, worker, run, tokenizer))
            except _FAILURES:  # the site's owner is told how many rows have failed
                examples.append(None)
    return examples


def _example(
    content: Document, template: ChatTemplate, worker: Worker, run: Manifest, tokenizer: Tokenizer
) -> Example | None:
    if isinstance(content, str):
        (example,) = examples_of([[content]], tokenizer, run.loss, run.begin)
        return Example(example.tokens[:-1], example.learnt[:-1])  # the text may go on, so it gets no end token
    (result,) = transcribe(template, [content], worker)
    if not isinstance(result, Transcript):
        return None
    (example,) = examples_of([[rendered(content, result)]], tokenizer, run.loss, run.begin)
    return example


def fitted(example: Example | None, seq_len: int, vocab_size: int) -> Example | None:
    """Return as much of an example as a model can read in `seq_len` tokens; None if that has nothing to learn."""
    if example is not None and len(example) > seq_len + 1:
        example = shortened(example, seq_len + 1)
    is_usable = example is not None and example.learnt.any() and example.tokens.max() < vocab_size
    return example if is_usable else None
