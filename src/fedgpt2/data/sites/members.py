"""The file in which the owners of sites have collected each other's names and keys. Blocking."""

import re

from fedgpt2.errors import UsageError, printable
from fedgpt2.protocol.identity.signing import is_hotkey
from fedgpt2.protocol.miner_name import clean_name
from fedgpt2.protocol.sites import MOST_MEMBERS
from fedgpt2.setting_fields import path_of

_LIKE_A_KEY = re.compile(r"[0-9A-Za-z]{30,}")
_SHORTENED_KEY = re.compile(r"\b5[C-H]\w{4,}(?:(?:…|\.\.\.)\w*)?")  # as screens show it


def member_line(name: str, hotkey: str) -> str:
    """Return the line that an owner sends to all the others."""
    return f"{clean_name(name)} {hotkey}"


def read_members(file: str) -> dict[str, str]:
    """Return the name of each member, in the order of their hotkeys. Lines without a key say nothing.

    Raises UsageError for a file that cannot be read, a damaged key, and a name with two keys.
    """
    where = f"--terms.members {file}"
    try:
        text = path_of("--terms.members", file).read_bytes().decode("utf-8-sig")
    except OSError as error:
        raise UsageError(f"{where}: {error.strerror}; name the file with a line of each member") from error
    except UnicodeError as error:
        raise UsageError(f"{where}: is not UTF-8; save it as plain text in that encoding") from error
    # A stray carriage return in a line could hide a further member from a terminal, so a file has one kind of break.
    lines = text.split("\n" if "\n" in text else "\r")
    members: dict[str, str] = {}
    for number, line in enumerate(lines, 1):
        keys = _LIKE_A_KEY.findall(line) or _SHORTENED_KEY.findall(line)[:1]
        if not keys or line.lstrip().startswith("#"):
            continue
        if len(keys) > 1:
            raise UsageError(f"{where}: line {number} has several keys; give each member a line of its own")
        if not is_hotkey(keys[0]):
            raise UsageError(f"{where}: {printable(keys[0])} in line {number} is no whole key; ask its owner again")
        name = clean_name(line.replace(keys[0], " "))
        if name and any(name.casefold() == each.casefold() and key != keys[0] for key, each in members.items()):
            raise UsageError(f"{where}: {name} has a second key in line {number}; ask its owner which one holds")
        members.setdefault(keys[0], name)
    if not 2 <= len(members) <= MOST_MEMBERS:
        raise UsageError(
            f"{where}: has {len(members)} keys, but a run has 2 to {MOST_MEMBERS} members; each owner prints their "
            "line with `fedgpt2 key --data.own FILE --name NAME`"
        )
    return dict(sorted(members.items()))


def absence(name: str, hotkey: str) -> UsageError:
    """Return the error of a site that is not among the members."""
    return UsageError(
        "--terms.members lacks this site's key, which follows from the path of its data; put this line there, "
        f"and send it to all other owners: {member_line(name or 'NAME', hotkey)}"
    )
