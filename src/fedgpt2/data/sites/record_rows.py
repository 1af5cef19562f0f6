"""Render and tokenise a site's records under the terms of a run, each by itself. Blocking.

A *row* is one sequence of tokens: a conversation, or a piece of a plain text. The host chooses the terms, so a record
that does not fit them is left out, and no failure on a record is raised.
"""

from collections.abc import Iterable, Sequence
from contextlib import closing
from dataclasses import dataclass, replace

from msgspec import structs

from fedgpt2.data.formats.layouts import knows_reasoning, thinking_aloud
from fedgpt2.data.manifest import Manifest
from fedgpt2.data.packing.examples import Example, examples_of, in_pieces, shortened
from fedgpt2.data.preparation.rendering import BAD, is_bad, remarks_on, rendered
from fedgpt2.data.reading_report import NO_ANSWER, NO_ROOM
from fedgpt2.data.sites.sealed_set import Record
from fedgpt2.data.sites.terms import UNLISTED, conform
from fedgpt2.errors import TokenizerError
from fedgpt2.model.chat.messages import Chat
from fedgpt2.model.chat.placeholders import BlindTemplate
from fedgpt2.model.chat.template import plain_template
from fedgpt2.model.chat.transcript import Omission, Transcript
from fedgpt2.model.tokenizer.interface import Tokenizer
from fedgpt2.protocol.sites import Terms

UNIT_TOKENS = 8192  # the most that a run reads of one unit
_TOKEN_CHARACTERS = 16  # more than any usual text has for a token; the rest of a long text is not tokenised
_BEYOND = "have a token that the model lacks"
TOO_MANY = f"go beyond the {UNIT_TOKENS:,} tokens that a run reads of one unit"


@dataclass(frozen=True)
class Fitted:
    """A record as a run reads it."""

    place: str
    content: str | Chat  # in the spelling and with the system message of the terms
    rows: Sequence[Example] = ()
    left_out: str = ""  # why it has no rows
    remarks: Sequence[str] = ()  # what else its owner should know


class RowMaker:
    """Makes the rows of one run."""

    def __init__(self, run: Manifest, tokenizer: Tokenizer, terms: Terms, *, seq_len: int, vocab_size: int) -> None:
        """`seq_len`: the most tokens that the model reads of a row. Raises ChatTemplateError for a faulty template."""
        self._run = run
        self._tokenizer = tokenizer
        self._terms = terms
        self._seq_len = min(seq_len, UNIT_TOKENS)
        self._vocab_size = vocab_size
        self._template = run.template or plain_template()
        self._blind = BlindTemplate(self._template, terms.system)

    def close(self) -> None:
        """End the template's process."""
        self._blind.close()

    def of_unit(self, records: Iterable[Record]) -> list[Fitted]:
        """Return the records of one unit, whose rows end before they exceed `UNIT_TOKENS`."""
        room = UNIT_TOKENS
        found = []
        for record in records:
            whole = self._fitted(record) if room > 0 else Fitted(record.place, record.content, left_out=TOO_MANY)
            rows = [row for row in whole.rows if (room := room - (len(row) - 1)) >= 0]
            if len(rows) < len(whole.rows):
                remarks = [*whole.remarks, TOO_MANY]
                whole = replace(whole, rows=rows, remarks=remarks, left_out="" if rows else TOO_MANY)
            found.append(whole)
        return found

    def _fitted(self, record: Record) -> Fitted:
        content, differences = conform(record.content, self._terms)
        if record.has_reasoning_column and isinstance(content, Chat) and not knows_reasoning(self._template):
            content = _aloud(content)
        fitted = Fitted(record.place, content, remarks=differences)
        if UNLISTED in differences:
            return replace(fitted, left_out=UNLISTED)
        try:
            if isinstance(content, Chat):
                fitted = self._conversation(fitted, content)
            else:
                whole = self._example(content[: _TOKEN_CHARACTERS * UNIT_TOKENS])
                fitted = replace(fitted, rows=list(in_pieces(whole, self._seq_len + 1, self._run.begin)))
        except TokenizerError:
            return replace(fitted, left_out="make the tokeniser fail")
        is_known = all(row.tokens.max() < self._vocab_size for row in fitted.rows)
        return fitted if is_known else replace(fitted, rows=(), left_out=_BEYOND)

    def _conversation(self, fitted: Fitted, chat: Chat) -> Fitted:
        result = self._blind.transcribe(chat)
        if isinstance(result, Omission):
            return replace(fitted, left_out=f"would lose {result.what} in the chat template")
        if not isinstance(result, Transcript):
            return replace(fitted, left_out=f"are rejected by the chat template ({result.reason})")
        if is_bad(chat):
            return replace(fitted, left_out=f"are conversations {BAD}")
        if not result.text or not (row := self._example(rendered(chat, result))).learnt.any():
            return replace(fitted, left_out=f"are {NO_ANSWER}")
        remarks = [*fitted.remarks]
        remarks += (each.removeprefix("conversations ") for each in remarks_on(chat, result, self._template))
        if len(row) > self._seq_len + 1:
            row = shortened(row, self._seq_len + 1)
            remarks.append(f"are longer than {self._seq_len:,} tokens, so they are cut")
        if not row.learnt.any():
            return replace(fitted, left_out=f"are conversations {NO_ROOM}")
        return replace(fitted, rows=[row], remarks=remarks)

    def _example(self, text: str) -> Example:
        return next(examples_of([[text]], self._tokenizer, self._run.loss, self._run.begin))


def usable_examples(
    contents: Iterable[str | Chat], run: Manifest, tokenizer: Tokenizer, *, seq_len: int, vocab_size: int
) -> list[Example]:
    """Return the rows that a protected run makes of some `contents`. Raises ChatTemplateError."""
    with closing(RowMaker(run, tokenizer, Terms(), seq_len=seq_len, vocab_size=vocab_size)) as maker:
        return [row for content in contents for each in maker.of_unit([Record(content)]) for row in each.rows]


def _aloud(chat: Chat) -> Chat:
    *earlier, last = chat.messages
    if not last.reasoning:
        return chat
    further = {name: value for name, value in last.further.items() if name != "reasoning_content"}
    answer = thinking_aloud(structs.replace(last, further=further), last.reasoning)
    return structs.replace(chat, messages=[*earlier, answer])
