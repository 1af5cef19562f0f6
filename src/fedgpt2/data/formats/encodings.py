"""Turn the bytes of a file into text with LF line ends and without byte order marks, or say why they are not text."""

import codecs
import re
from collections.abc import Iterable, Iterator

from fedgpt2.errors import UnreadableTextError, UsageError

_MARKS = {  # UTF-32 comes first: its little-endian mark begins like that of UTF-16
    codecs.BOM_UTF32_LE: "utf-32-le",
    codecs.BOM_UTF32_BE: "utf-32-be",
    codecs.BOM_UTF16_LE: "utf-16-le",
    codecs.BOM_UTF16_BE: "utf-16-be",
    codecs.BOM_UTF8: "utf-8",
}
_CONTROL = re.compile("[\x00-\x08\x0e-\x19\x1c-\x1f]")  # without those that logs and old texts have, such as ESC
_MOST_CONTROL = 0.01  # share of the characters; of random bytes, 0.1 are control characters
_STRAY_CONTROL = 2  # so many do not count even in a short file
_END_OF_FILE = "\x1a"  # DOS programs end a text with it
_OPEN_END = re.compile(r"(\r{0,2}\n|\r{1,2}|\x1a)\Z")  # Windows makes "\r\r\n" of a "\r\n" written in text mode
_LONGEST_END = 3  # characters


def encoding_of(head: bytes, given: str) -> str:
    """Return the encoding that the byte order mark in `head` names, or else the `given` one, or else UTF-8."""
    return next((encoding for mark, encoding in _MARKS.items() if head.startswith(mark)), given or "utf-8")


def decode(name: str, blocks: Iterable[bytes], encoding: str) -> Iterator[str]:
    """Yield the text of a file in parts.

    Raises UnreadableTextError at the first block that is not text.
    """
    held = ""  # the end of the last part, whose meaning depends on what follows
    for part in _decoded(name, blocks, encoding):
        text = held + part
        end = _OPEN_END.search(text, max(0, len(text) - _LONGEST_END))
        kept = end.start() if end else len(text)
        held = text[kept:]
        yield with_line_feeds(text[:kept])
    yield with_line_feeds(held.removesuffix(_END_OF_FILE))


def with_line_feeds(text: str) -> str:
    """Return `text` with LF for every line end, and without the byte order marks that joined files leave after one."""
    if "\r" in text:
        text = text.replace("\r\r\n", "\n").replace("\r\n", "\n").replace("\r", "\n")
    return text.replace("\n\ufeff", "\n")


def without_marks(text: str) -> str:
    """Remove the characters that `decode` removes only at the ends of a file, so no record depends on its place."""
    return text.replace("\ufeff", "").replace(_END_OF_FILE, "")


def check_stateless(name: str, encoding: str, given: str) -> None:
    """Raise UnreadableTextError if the bytes of one record could decide how those of the others are decoded."""
    if encoding.startswith(("iso2022", "hz", "utf-7")):
        raise UnreadableTextError(f"{name}: a protected site reads no {encoding.upper()} text; save it as UTF-8")
    if given and not given.startswith(encoding.removesuffix("-le").removesuffix("-be")):
        raise UnreadableTextError(
            f"{name}: begins like {encoding.upper()} text; save all files as UTF-8, and leave out --data.encoding"
        )


def _decoded(name: str, blocks: Iterable[bytes], encoding: str) -> Iterator[str]:
    decoder = codecs.getincrementaldecoder(encoding)()
    read = 0
    block = b""
    try:
        for block in blocks:
            text = decoder.decode(block)
            if (not read or "\x00" in text) and _is_binary(text):
                raise _not_text(name)
            yield text if read else text.lstrip("\ufeff")
            read += len(block)
        block = b""
        yield decoder.decode(block, final=True)
    except UnicodeError as error:
        if encoding == "utf-8" and _is_binary(block.decode("latin-1")):
            raise _not_text(name) from error
        back = len(error.object) - error.start if isinstance(error, UnicodeDecodeError) else len(block)
        raise UnreadableTextError(
            f"{name}: not {encoding.upper()} text (byte {read + len(block) - back}); save it as UTF-8, or name its "
            "encoding, as in --data.encoding cp1252 for Excel in a Western language"
        ) from error


def _is_binary(text: str) -> bool:
    return len(_CONTROL.findall(text)) > max(_STRAY_CONTROL, _MOST_CONTROL * len(text))


def _not_text(name: str) -> UnreadableTextError:
    advice = "if it is text after all, save it as UTF-8, or name its encoding with --data.encoding"
    if name.lower().endswith(".bin"):
        advice = "if it has tokens, they are not GPT-2's, so name the text that it was made from"
    return UnreadableTextError(f"{name}: not text, but binary data; {advice}")


def known_encoding(encoding: str) -> str:
    """Return Python's name of the value of `--data.encoding`, "" for none. Raises UsageError if it is unknown."""
    if not encoding:
        return ""
    try:
        "".encode(encoding)  # unlike `codecs.lookup`, it refuses codecs such as base64
    except (LookupError, ValueError) as error:
        raise UsageError(f"--data.encoding {encoding}: no such encoding; examples: cp1252, shift_jis, gbk") from error
    name = codecs.lookup(encoding).name
    return f"{name}-le" if name in ("utf-16", "utf-32") else name  # as Windows writes them
