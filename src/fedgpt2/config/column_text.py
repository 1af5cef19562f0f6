r"""The syntax of `--data.question` and `--data.answer`: a user's words, with the values of columns in braces.

It is that of Python's format strings, but only parsed as such: `data.formats.own_words` looks the values up.
"""

import re
from string import Formatter
from typing import NamedTuple

from fedgpt2.errors import UsageError

STYLES = ("lines", "letters", "numbers", "letter")  # after a colon, as in {choices:letters}
_ESCAPE = re.compile(r"\\([nt\\])")
_ESCAPED = {"n": "\n", "t": "\t", "\\": "\\"}


class Placeholder(NamedTuple):
    """What stands between two braces."""

    path: str  # a column, perhaps with keys and indexes, such as answers.text[0]
    style: str = ""  # one of `STYLES`


def parts_of(text: str, flag: str) -> list[str | Placeholder]:
    r"""Return the words and the placeholders of a `flag`'s text. One without braces names a column. Raises UsageError.

    >>> parts_of(r"Choose:\n{choices:letters}", "--data.question")
    ['Choose:\n', Placeholder(path='choices', style='letters')]
    """
    if not {*text} & {*"{}"}:
        return [Placeholder(text)] if text else []
    advice = "write a column as {NAME}, and a brace of your own twice"
    try:
        pieces = list(Formatter().parse(text))
    except ValueError as error:
        raise UsageError(f"{flag} {text}: {error}; {advice}") from error
    parts: list[str | Placeholder] = []
    for words, name, after_colon, conversion in pieces:
        if words:
            parts.append(_ESCAPE.sub(lambda escape: _ESCAPED[escape[1]], words))
        if name is None:
            continue
        if not name.strip() or conversion:
            raise UsageError(f"{flag} {text}: a pair of braces has more or less than a column; {advice}")
        whole = f"{name}:{after_colon}" if after_colon else name  # the name of a column may have a colon too
        path, _, style = whole.rpartition(":")
        parts.append(Placeholder(path, style.strip()) if path and style.strip() in STYLES else Placeholder(whole))
    if all(isinstance(part, str) for part in parts):
        raise UsageError(f"{flag} {text}: names no column; {advice}")
    return parts
