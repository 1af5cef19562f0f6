"""Text for a terminal: commands that work when they are pasted, and users' text that cannot control the screen.

Build every advised command by `shell_command`, with the run named in it, and advised flags by `shell_flags`. Print
users' text and a model's answers through `escaped`. What peers send goes through `errors.printable`.
"""

import os
import re
import shlex
import shutil
import unicodedata
from collections.abc import Mapping

# Control characters, line separators, what reverses the direction of the following text, and lone surrogates.
_CONTROLS = re.compile("[\x00-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069\ud800-\udfff]")
_JOINERS = "\u200c\u200d"  # part of the spelling in Persian, Indic scripts and emoji


def shell_command(program: str, *parts: str | os.PathLike[str] | Mapping[str, object]) -> str:
    """Return a command that a user can paste into a POSIX shell, whatever its paths and names contain.

    `program` is taken as it is. Each of the `parts` is an argument, or flags as `shell_flags` takes them.

    >>> shell_command("fedgpt2 invite", {"--run.dir": "my run", "--list": True})
    "fedgpt2 invite --run.dir 'my run' --list"
    """
    words = [program]
    for part in parts:
        if isinstance(part, Mapping):
            words.append(shell_flags(part))
        elif os.fspath(part).startswith("-"):  # a path that would be taken for a flag
            words.append(shell_word(f"./{os.fspath(part)}"))
        else:
            words.append(shell_word(part))
    return " ".join(filter(None, words))


def shell_flags(flags: Mapping[str, object]) -> str:
    """Return flags that a user can add to a command.

    True gives a switch, False and None leave the flag out, and a list or tuple gives it several values.

    >>> shell_flags({"--data.column": "-q,a", "--chat": True, "--system": None})
    '--data.column=-q,a --chat'
    """
    words = []
    for name, value in flags.items():
        if value is True:
            words.append(name)
        elif value is not None and value is not False:
            items = value if isinstance(value, list | tuple) else [value]
            texts = [str(item) for item in items]
            if any(text.startswith("-") for text in texts):  # as a word of its own, it would be taken for a flag
                words += [f"{name}={shell_word(text)}" for text in texts]
            elif texts:
                words += [name, *map(shell_word, texts)]
    return " ".join(words)


def shell_word(value: str | os.PathLike[str]) -> str:
    r"""Quote `value` as one word of a shell. What cannot be copied from a screen is written in the form $'\x1b'."""
    text = os.fspath(value)
    if all(map(_survives_copying, text)):
        return shlex.quote(text)
    written = ""
    for character in text:
        if character in "\\'":
            written += f"\\{character}"
        elif _survives_copying(character):
            written += character
        else:
            # Python represents a byte of a file's name that is not UTF-8 by one of these surrogates.
            errors = "surrogateescape" if "\udc80" <= character <= "\udcff" else "surrogatepass"
            written += "".join(f"\\x{byte:02x}" for byte in character.encode(errors=errors))
    return f"$'{written}'"


def escaped(text: str, keep: str = "") -> str:
    r"""Return `text` with its control characters written as in Python, so that a terminal only shows them.

    `keep` lists those that stay, such as "\n\t" for a model's answer. The results of `shell_command` are unchanged.

    >>> print(escaped("\x1b[2Jid"))
    \x1b[2Jid
    """
    return _CONTROLS.sub(lambda found: found[0] if found[0] in keep else ascii(found[0])[1:-1], text)


def one_line(text: str) -> str:
    """Join the lines of a message, and escape its control characters. Spaces within a line stay as they are."""
    lines = (line.strip(" \t\r") for line in text.split("\n"))
    return escaped(" ".join(filter(None, lines)))


def _survives_copying(character: str) -> bool:
    return character.isprintable() or character in _JOINERS or unicodedata.category(character) == "Zs"


def help_width() -> int:
    """Return the number of columns at which help is wrapped: those of the terminal, but at most 120."""
    return min(120, shutil.get_terminal_size((100, 24)).columns)
