"""The terms of a run with sites, and what they make of a site's rows. Blocking.

The host chooses the terms, so nothing that it can observe may depend on how a row fits them. Each row is rendered and
tokenised even if it is left out, and no failure on a row is raised.
"""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import NamedTuple

import blake3
import msgspec
import numpy as np
from msgspec import structs

from fedgpt2.data.formats.layouts import knows_reasoning, thinking_aloud
from fedgpt2.data.formats.open_file import Document
from fedgpt2.data.manifest import Manifest
from fedgpt2.data.packing.examples import Example, examples_of, shortened
from fedgpt2.data.preparation.rendering import BAD, is_bad, remarks_on, rendered
from fedgpt2.data.reading_report import NO_ANSWER, NO_ROOM
from fedgpt2.data.sites.protected_rows import Row
from fedgpt2.errors import TokenizerError
from fedgpt2.model.chat.messages import Chat, Message, SystemMessage, Use, system_of
from fedgpt2.model.chat.placeholders import transcribe_blind
from fedgpt2.model.chat.template import plain_template
from fedgpt2.model.chat.transcript import Omission, Result, Transcript
from fedgpt2.model.tokenizer.interface import Tokenizer
from fedgpt2.protocol.sites import Terms
from fedgpt2.types import ModelShape

# What can be said of a row, each as the words after a number of rows
UNLISTED = "have an answer that is not on the run's list"
RESPELT = "have an answer that the run's list spells otherwise"
OTHER_SYSTEM = "have another system message than the run's, or none"
NO_LISTED = "are plain text, although the run has a list of answers"
_BEYOND = "have a token that the model lacks"
_BAD = f"are conversations {BAD}"
_SPARE_TOKENS = 8  # of a row beyond its bytes, such as the mark with which SentencePiece begins
_CODE_GROUPS = 4  # of four digits; a host could find other terms for a much shorter code


@dataclass(frozen=True)
class RunTerms:
    """All that a site agrees to."""

    model: ModelShape
    manifest: Manifest  # with the template, and the name of the tokeniser
    terms: Terms
    tokenizer: Tokenizer = field(compare=False)

    @cached_property
    def digest(self) -> str:
        """A hash of all but the model's title and the members, and without protection the length of sequences."""
        manifest = self.manifest if self.manifest.is_protected else replace(self.manifest, seq_len=1, longest=0)
        terms = structs.replace(self.terms, members=(), title="")
        return blake3.blake3(msgspec.json.encode([self.model, manifest.digest(), terms])).hexdigest()

    @property
    def code(self) -> str:
        """The beginning of `digest`, as people compare it, such as 1f0c-92ab-77d3-04e1."""
        return "-".join(self.digest[4 * group : 4 * group + 4] for group in range(_CODE_GROUPS))


class Bulk(NamedTuple):
    """The bytes of a row's text. No vocabulary changes them, and a row has at most about as many tokens."""

    whole: int = 0
    learnt: int = 0

    @property
    def most_tokens(self) -> int:
        """The length at which the row is cut, whatever the tokeniser makes of it. The decoys cover no more."""
        return self.whole + _SPARE_TOKENS


@dataclass(frozen=True)
class Prepared:
    """A row as a run reads it."""

    content: Document  # in the spelling and with the system message of the terms
    example: Example | None  # whole; None if the template has failed on the row's form
    bulk: Bulk = Bulk()  # noqa: RUF009  (an immutable default)
    left_out: str = ""  # why it must count as zero
    remarks: Sequence[str] = ()  # what else its owner should know

    def fitted(self, seq_len: int, vocab_size: int) -> "Prepared":
        """Return the row with as much of its example as a model can read in `seq_len` tokens.

        A row that turns out to be of no use still has an example of its length, which takes the same time.
        """
        example = self.example
        if example is None or len(example) < 2:
            return replace(self, example=None, left_out=self.left_out or f"are {NO_ANSWER}")
        seq_len = min(seq_len, self.bulk.most_tokens)
        remarks = self.remarks
        why = f"are {NO_ANSWER}"
        if len(example) > seq_len + 1:
            why = f"are conversations {NO_ROOM}" if example.learnt.any() else why
            example = shortened(example, seq_len + 1)
            remarks = [*remarks, f"are longer than {seq_len:,} tokens, so they are cut"]
        if example.learnt.any() and example.tokens.max() < vocab_size:
            return replace(self, example=example, remarks=remarks)
        learnt = example.learnt.copy()
        learnt[-1] = True
        stand_in = Example(np.where(example.tokens < vocab_size, example.tokens, 0), learnt)
        return replace(self, example=stand_in, left_out=self.left_out or (_BEYOND if example.learnt.any() else why))


def prepare(rows: Sequence[Row], run: Manifest, tokenizer: Tokenizer, terms: Terms = Terms()) -> list[Prepared]:  # noqa: B008
    """Conform, render and tokenise each row by itself. Raises ChatTemplateError if the template is invalid."""
    template = run.template or plain_template()
    conformed = [conform(row.content, terms) for row in rows]
    contents = [
        _aloud(content) if row.has_reasoning_column and not knows_reasoning(template) else content
        for row, (content, _) in zip(rows, conformed, strict=True)
    ]
    chats = [each for each in contents if isinstance(each, Chat)]
    transcripts = iter(list(transcribe_blind(template, chats, terms.system)) if chats else [])
    prepared = []
    for content, (_, differences) in zip(contents, conformed, strict=True):
        if isinstance(content, Chat):
            row = _conversation(content, next(transcripts), run, tokenizer)
        else:
            row = _plain(content, run, tokenizer)
        left_out = UNLISTED if UNLISTED in differences else row.left_out
        prepared.append(replace(row, left_out=left_out, remarks=[*differences, *row.remarks]))
    return prepared


def usable_examples(
    contents: Sequence[Document], run: Manifest, tokenizer: Tokenizer, *, seq_len: int, vocab_size: int
) -> list[Example]:
    """Return the examples that a protected run makes of those `contents` that it can use. Raises as `prepare` does."""
    rows = (each.fitted(seq_len, vocab_size) for each in prepare([*map(Row, contents)], run, tokenizer))
    return [row.example for row in rows if row.example and not row.left_out]


def _aloud(content: Document) -> Document:
    if isinstance(content, str) or not content.messages[-1].reasoning:
        return content
    *earlier, last = content.messages
    further = {name: value for name, value in last.further.items() if name != "reasoning_content"}
    answer = thinking_aloud(structs.replace(last, further=further), last.reasoning)
    return structs.replace(content, messages=[*earlier, answer])


def _plain(text: str, run: Manifest, tokenizer: Tokenizer) -> Prepared:
    size = len(text.encode())
    whole = _example(text, run, tokenizer)
    example = whole and Example(whole.tokens[:-1], whole.learnt[:-1])  # the text may go on, so it gets no end token
    return Prepared(text, example, Bulk(size, size))


def _conversation(chat: Chat, result: Result, run: Manifest, tokenizer: Tokenizer) -> Prepared:
    if isinstance(result, Omission):
        return Prepared(chat, None, left_out=f"would lose {result.what} in the chat template")
    if not isinstance(result, Transcript):
        return Prepared(chat, None, left_out=f"are rejected by the chat template ({result.reason})")
    text = rendered(chat, result)
    size = len(text.encode())
    learnt = size if run.loss == "all" else sum(len(text[start:stop].encode()) for start, stop in text.learnt)
    remarks = remarks_on(chat, result, run.template or plain_template())
    return Prepared(
        chat,
        _example(text, run, tokenizer),
        Bulk(size, learnt),
        _BAD if is_bad(chat) else "",
        [remark.removeprefix("conversations ") for remark in remarks],
    )


def _example(text: str, run: Manifest, tokenizer: Tokenizer) -> Example | None:
    try:
        return next(examples_of([[text]], tokenizer, run.loss, run.begin), None)
    except TokenizerError:  # no kind that a site takes fails on a text, but its process may lack memory
        return None


def conform(content: Document, terms: Terms) -> tuple[Document, list[str]]:
    """Give a conversation the system message of the `terms`, and their spelling of its answers.

    Returns it with what has differed, out of `UNLISTED`, `RESPELT`, `OTHER_SYSTEM` and `NO_LISTED`.
    """
    if isinstance(content, str):
        return content, [NO_LISTED] if terms.answers else []
    listed = terms.spellings

    def is_answer(message: Message) -> bool:
        return message.role == "assistant" and message.use is Use.LEARNT and bool(listed and message.content)

    def spelt(message: Message) -> Message:
        # Listed or not, an answer gets the same spaces and bytes, or the time of a row could tell it.
        own = " ".join(message.content.split())
        spelling = listed.get(Terms.folded(own), own)
        return structs.replace(message, content=spelling if _widths(spelling) == _widths(own) else own)

    messages = [spelt(each) if is_answer(each) else each for each in content.messages]
    differs = {
        UNLISTED: any(is_answer(each) and Terms.folded(each.content) not in listed for each in messages),
        RESPELT: messages != list(content.messages),
        OTHER_SYSTEM: bool(terms.system) and system_of(content) != terms.system,
    }
    chat = structs.replace(content, messages=messages)
    if terms.system:
        chat = SystemMessage(terms.system, replaces=True).added_to(chat)
    return chat, [what for what, applies in differs.items() if applies]


def _widths(text: str) -> list[int]:
    """Return the bytes of each character. Some letters, such as the long s, are wider than others that they equal."""
    return [len(character.encode(errors="replace")) for character in text]


def counted(findings: Iterable[tuple[Document, str]]) -> dict[str, str]:
    """Return a sentence for each kind of finding on some rows, such as "3 of your rows (such as line 7) have …"."""
    places: defaultdict[str, list[str]] = defaultdict(list)
    for content, what in findings:
        places[what].append(content.place if isinstance(content, Chat) else repr(content[:30]))
    return {
        what: f"{len(found):,} of your rows (such as {min(found, key=lambda each: (len(each), each))}) {what}"
        for what, found in places.items()
    }
