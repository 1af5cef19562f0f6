"""The name that a miner gives itself. It is a stranger's text, so only characters that are harmless everywhere stay."""

import unicodedata

NAME_COLUMNS = 20  # most columns of a terminal that a name takes

_READ = 256  # characters of the raw name that are looked at
_PUNCTUATION = "-._'"
_MARKS = 2  # most accents on one letter; more would reach into the lines above
_BLANK = frozenset(  # letters and accents that have no shape
    map(chr, (0x34F, 0x115F, 0x1160, 0x17B4, 0x17B5, *range(0x180B, 0x1810), *range(0xFE00, 0xFE10)))
)


def clean_name(raw: str) -> str:
    """Return `raw` as harmless text of at most `NAME_COLUMNS` columns; empty if nothing of it can stay.

    The result begins with a letter or digit, and holds only letters and digits of any living script, their accents,
    single spaces and `-._'`. So it is no HTML, spreadsheet formula or terminal escape, and has no invisible character.
    Cleaning it again changes nothing.
    """
    name = raw[:_READ]
    while (cleaned := _cut(_kept(unicodedata.normalize("NFKC", name)))) != name:
        name = cleaned  # characters that have become neighbours may combine
    return name


def columns(text: str) -> int:
    """Return how many columns of a terminal a text without control characters takes."""
    shown = [char for char in text if unicodedata.category(char) != "Mn"]
    return sum(2 if unicodedata.east_asian_width(char) in "WF" else 1 for char in shown)


def _kept(text: str) -> str:
    """Drop invisible characters and surplus accents, and replace all others that are not allowed by a space."""
    kept = ""
    free_marks = 0
    for char in text:
        kind = unicodedata.category(char)
        if kind == "Cf" or char in _BLANK:
            continue
        if kind in ("Mn", "Mc"):
            kept += char if free_marks > 0 and _is_common(char) else ""
            free_marks -= 1
            continue
        letter = (kind.startswith("L") or kind == "Nd") and _is_common(char)
        free_marks = _MARKS if letter else 0
        kept += char if letter or char in _PUNCTUATION else " "
    return " ".join(kept.split()).lstrip(f"{_PUNCTUATION} ")


def _is_common(char: str) -> bool:
    """Whether it is of the basic plane or a Chinese character; some others, as of cuneiform, fill half a line."""
    return ord(char) < 0x10000 or 0x20000 <= ord(char) < 0x40000


def _cut(name: str) -> str:
    while columns(name) > NAME_COLUMNS:
        name = name[:-1]
    return name.rstrip()
