"""Cut running text into documents of about 2.5 KB; and read files byte for byte as such text, as scheme 1 does."""

import codecs
import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import NamedTuple

from fedgpt2.data.page_source import Pool, SourceFile, check_page, page_number, pool_sizes
from fedgpt2.data.shards import Shards
from fedgpt2.data.store import Store
from fedgpt2.errors import CorpusError

__all__ = ["DOCUMENT_BYTES", "LEAST_DOCUMENTS", "PAGE_DOCUMENTS", "TextSource", "document_spans", "open_text"]

DOCUMENT_BYTES = 2500
PAGE_DOCUMENTS = 8
LEAST_DOCUMENTS = 160
_CHECKED_BYTES = 1 << 20

# Patterns that match a break between two documents, best first. One document ends where the match starts, the next one
# begins where the match ends.
# The first line break is written out, so that `re` can skip quickly to the next one.
_BLANK_LINE = re.compile(rb"(?:\r\n|\n)[ \t]*(?:\r?\n[ \t]*)+")
# Three lower-case (or non-ASCII) letters must precede . ! or ?, so that "Mr.", "U. S." and "No." end no sentence.
_SENTENCE = re.compile(
    rb"(?:(?<=[a-z\x80-\xff]{3}[.!?])|(?<=[a-z\x80-\xff]{3}[.!?][\"')\]]))\s+(?=[\"'(A-Z\x80-\xff])"
    rb"|(?<=\xe3\x80\x82|\xef\xbc\x81|\xef\xbc\x9f)"  # the full-width . ! ? of Chinese and Japanese
)
_SPACE = re.compile(rb"\s+")
_CHARACTER = re.compile(rb"(?=[\x00-\x7f\xc0-\xff])")  # before each byte that starts a UTF-8 character
_BREAKS = (_BLANK_LINE, _SENTENCE, _SPACE, _CHARACTER)


def document_spans(raw: bytes, target: int = DOCUMENT_BYTES) -> list[tuple[int, int]]:
    """Cut UTF-8 text into documents; returns their byte ranges [start, end), without surrounding white space.

    A document ends between 0.5 and 1.5 times `target` bytes after its start: at a blank line if there is one, else at
    the end of a sentence, else at white space, else between two characters. Of several such places, the one nearest to
    `target` bytes is used. Text of at most 1.5 x `target` bytes is one document; blank text gives none.
    """
    start, end = _skip_space(raw, 0), len(raw.rstrip())
    spans = []
    while end - start > target * 3 // 2:
        stop, after = _cut(raw, start, end, target)
        spans.append((start, start + len(raw[start:stop].rstrip())))
        start = _skip_space(raw, after)
    if start < end:
        spans.append((start, end))
    return spans


def _skip_space(raw: bytes, start: int) -> int:
    space = _SPACE.match(raw, start)
    return space.end() if space else start


def _cut(raw: bytes, start: int, end: int, target: int) -> tuple[int, int]:
    """Return the end of the document that begins at `start`, and of the break (such as a blank line) after it."""
    low, high, ideal = start + target // 2, start + target * 3 // 2, start + target
    for pattern in _BREAKS:
        found = [m.span() for m in pattern.finditer(raw, low, min(high, end)) if m.start() > start]
        if found:
            return min(found, key=lambda span: abs(span[0] - ideal))
    return high, high  # no break found, which happens only if the bytes are not UTF-8


class _Span(NamedTuple):
    """A document: the file that contains it, and its range of bytes [start, end) in this file."""

    file: SourceFile
    start: int
    end: int


@dataclass(frozen=True)
class TextSource:
    """Text files, divided into pages of 8 documents. If the last documents do not fill a page, they are not used.

    Only the byte ranges of the documents are kept in memory; a page is read when it is needed.
    """

    shards: Shards
    spans: tuple[_Span, ...]
    store: Store
    name: str = "text"
    page_documents: int = PAGE_DOCUMENTS
    page_tokens: int = 0
    attribution: str = ""

    @property
    def pools(self) -> Mapping[Pool, int]:
        """Number of pages for each purpose (`Pool`), such as training."""
        return pool_sizes(len(self.spans) // PAGE_DOCUMENTS)

    def files(self) -> list[SourceFile]:
        """The text files, in path order."""
        return list(self.shards.entries)

    def documents(self, pool: Pool, page: int) -> list[str]:
        """Read the documents of a page. Raises CorpusError if there is no such page, or its file has changed."""
        check_page(self, pool, page)
        first = page_number(pool, page) * PAGE_DOCUMENTS
        spans = self.spans[first : first + PAGE_DOCUMENTS]
        return [_decode(span.file, self.shards.read(*span)) for span in spans]


def open_text(shards: Shards, store: Store) -> TextSource:
    """Read every file as UTF-8 text, whatever its format and line ends, for a manifest that lists it so.

    Raises CorpusError if one cannot be read or is not UTF-8, or if there are fewer than 160 documents.
    """
    spans: list[_Span] = []
    for file in shards.entries:
        raw = shards.read(file, 0, file.size)
        _check(file, raw)
        skipped = len(codecs.BOM_UTF8) if raw.startswith(codecs.BOM_UTF8) else 0
        spans += [_Span(file, start + skipped, end + skipped) for start, end in document_spans(raw[skipped:])]
    if len(spans) < LEAST_DOCUMENTS:
        raise CorpusError(
            f"{shards.name}: too small: {len(spans)} documents of about 2.5 KB, at least {LEAST_DOCUMENTS} are needed"
        )
    return TextSource(shards, tuple(spans), store)


def _check(file: SourceFile, raw: bytes) -> None:
    """Raise CorpusError if `raw` is not UTF-8; decodes a part at a time, because text takes more memory than bytes."""
    decoder = codecs.getincrementaldecoder("utf-8")()
    for start in range(0, len(raw), _CHECKED_BYTES):
        try:
            decoder.decode(raw[start : start + _CHECKED_BYTES], final=start + _CHECKED_BYTES >= len(raw))
        except UnicodeDecodeError as error:
            place = start + error.start - (len(error.object) - len(raw[start : start + _CHECKED_BYTES]))
            raise CorpusError(f"{file.path}: not UTF-8 text (byte {place})") from error


def _decode(file: SourceFile, raw: bytes) -> str:
    try:
        return raw.decode("utf-8")
    except UnicodeDecodeError as error:
        raise CorpusError(f"{file.path}: not UTF-8 text (byte {error.start})") from error
