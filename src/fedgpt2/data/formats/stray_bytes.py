"""Decode text in which UTF-8 and bytes of another encoding are mixed, as after files were joined or edited."""

import codecs
import re
from functools import cache
from string import ascii_letters

__all__ = ["MixedDecoder", "example_in", "is_single_byte", "likely_encodings"]

_STRAY = re.compile("[\udc80-\udcff]+")  # bytes that are not UTF-8, as "surrogateescape" gives them
_VALID = re.compile("[^\x00-\x7f\udc80-\udcff]")
_ALWAYS_FEW = 2  # stray bytes
_CHARACTERS_PER_STRAY = 10  # beyond ASCII and valid; in another encoding, few are so by chance
_BYTES_PER_STRAY = 100_000
_BY_CHANCE = 5  # text of a single-byte encoding has over so many stray bytes for each valid character
_SAMPLE_BYTES = 1 << 16
_WESTERN = "cp1252"
_JAPANESE = ("cp932", "euc_jp")
_WINDOWS = (*(f"cp125{i}" for i in range(9)), "cp874", "cp949", "gb18030", "big5")
_COMMON = (*_WINDOWS, *_JAPANESE, "koi8_r", "cp866", "iso8859_2", "mac_roman")  # rare ones often win by chance
_EXAMPLE = re.compile(rb"[A-Za-z]{0,8}[\x80-\xff][^\n]{0,24}")


class MixedDecoder:
    """An incremental decoder of UTF-8 that reads stray bytes by `other`, or without it replaces them by U+FFFD."""

    def __init__(self, other: str = "") -> None:
        """`other`: a single-byte encoding."""
        self.strays = 0  # bytes so far
        self.first = 0  # offset of the first
        self.valid = 0  # characters so far that were read as UTF-8 and are not ASCII
        self._other = other
        self._size = 0
        self._open = b""  # the beginning of a character

    @property
    def too_many(self) -> bool:
        """Whether so many bytes were replaced that the text is probably in another encoding."""
        few = _ALWAYS_FEW + self.valid // _CHARACTERS_PER_STRAY + self._size // _BYTES_PER_STRAY
        return not self._other and self.strays > few

    @property
    def treatment(self) -> str:
        """What became of the stray bytes, as the words after their number."""
        if self._other:
            return f"bytes among UTF-8 are read as {self._other}"
        return f"bytes that are not UTF-8 are replaced by U+FFFD; --data.encoding {_WESTERN} reads them as that"

    def decode(self, input: bytes, final: bool = False) -> str:
        """Decode the next block. Raises UnicodeDecodeError for a byte that `other` lacks."""
        raw = self._open + input
        text, used = codecs.utf_8_decode(raw, "surrogateescape", final)
        valid, strays = _count(text, used)
        if strays and not self.strays:
            self.first = self._size + len(_STRAY.split(text, maxsplit=1)[0].encode())
        self._open, self._size = raw[used:], self._size + used
        if strays and self._other and valid * _BY_CHANCE <= strays:
            self.strays += valid + strays
            return raw[:used].decode(self._other)
        self.valid, self.strays = self.valid + valid, self.strays + strays
        return _STRAY.sub(self._read, text) if strays else text

    def _read(self, strays: re.Match[str]) -> str:
        raw = strays[0].encode(errors="surrogateescape")
        return raw.decode(self._other) if self._other else raw.decode(errors="replace")


def _count(text: str, size: int) -> tuple[int, int]:
    """Return the valid characters beyond ASCII, and the stray bytes, of a text from `size` bytes."""
    if text.isascii():
        return 0, 0
    strays = size - len(text.encode(errors="ignore"))
    return len(text) - len(text.encode("ascii", "ignore")) - strays, strays


@cache
def is_single_byte(encoding: str) -> bool:
    """Whether an encoding is ASCII with one character for each further byte, as cp1252 is."""
    decoder = codecs.getincrementaldecoder(encoding)("replace")
    try:
        each = [decoder.decode(bytes([byte])) for byte in range(256)]
    except UnicodeError:  # a codec such as idna, which has no replacements
        return False
    return all(len(text) == 1 for text in each) and "".join(each[:128]) == bytes(range(128)).decode()


def likely_encodings(block: bytes) -> list[str]:
    """Return the encodings in which these bytes look like text, the likeliest first."""
    from charset_normalizer import from_bytes  # imported here, since only a refusal needs it

    if b"\0" in block:
        sample = block[: min(len(block), _SAMPLE_BYTES) // 4 * 4]
        wide = from_bytes(sample, cp_isolation=["utf_16_le", "utf_16_be", "utf_32_le", "utf_32_be"])
        return [codecs.lookup(match.encoding).name for match in wide]
    text = "\n".join(filter(_STRAY.search, block.decode(errors="surrogateescape").split("\n")))
    valid, strays = _count(text, len(text.encode(errors="surrogateescape")))
    if valid > strays:  # they are UTF-8 indeed, and say nothing of the other encoding
        text = _VALID.sub("", text)
    sample = text.encode(errors="surrogateescape")[:_SAMPLE_BYTES]
    sample = sample.rpartition(b"\n")[0] or sample  # without a character that is cut
    found = [codecs.lookup(match.encoding).name for match in from_bytes(sample, cp_isolation=[*_COMMON])][:3]
    found = [*dict.fromkeys([*(name for name in _JAPANESE if _has_kana(sample, name)), *found])]
    return [_WESTERN, *found] if _looks_western(sample) else [*found, _WESTERN]


def example_in(block: bytes, encoding: str) -> str:
    """Return a few characters, as `encoding` reads them, from the first stray byte, for the user to judge."""
    before = _STRAY.split(block.decode(errors="surrogateescape"), maxsplit=1)[0]
    found = _EXAMPLE.search(block, len(before.rstrip(ascii_letters).encode()))
    return "".join(filter(str.isprintable, found[0].decode(encoding, "ignore"))) if found else ""


def _has_kana(sample: bytes, encoding: str) -> bool:
    """Whether a fifth of the characters beyond ASCII are hiragana. Statistics take such text for Korean."""
    beyond = [character for character in sample.decode(encoding, "replace") if not character.isascii()]
    return 5 * sum("\u3041" <= character <= "\u3096" for character in beyond) > len(beyond)


def _looks_western(sample: bytes) -> bool:
    """Whether the bytes beyond ASCII stand alone, and are mostly those of Western languages in cp1252.

    Statistics tell the Latin encodings apart badly, and this one is by far the commonest.
    """
    beyond = [character for character in sample.decode(_WESTERN, "replace") if not character.isascii()]
    in_runs = sum(map(len, re.findall(rb"[\x80-\xff]{3,}", sample)))
    unusual = sum(character in "\ufffd³¹¾¼ðþýÐÞÝšŠžŽ¥¯" for character in beyond)  # letters of Polish, Czech, Turkish
    return 4 * in_runs <= len(beyond) and 20 * unusual <= len(beyond)
