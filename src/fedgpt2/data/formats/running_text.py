"""Cut running text into documents of about 2.5 KB, as scheme 1 does. No I/O."""

import re

DOCUMENT_BYTES = 2500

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
