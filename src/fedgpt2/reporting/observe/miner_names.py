"""Say who a miner is, so that no miner passes as another by taking its name.

Whoever has a name first keeps it; the next one with a name that looks the same is `Ada #2`. Some look-alikes of other
scripts escape that, so a name is also shown with a part of its hotkey. No miner can write `#`, `(` or `…` into its
name (`clean_name`).
"""

import re
import unicodedata
from collections.abc import Iterable, Mapping

from fedgpt2.errors import printable
from fedgpt2.protocol.miner_name import clean_name
from fedgpt2.protocol.round_record import MinerRecord
from fedgpt2.reporting.observe.observer import Waiting
from fedgpt2.types import Hotkey

_HOTKEY = re.compile(r"(?P<flag>--[\w.]+[ =])?\b(?P<key>5[1-9A-HJ-NP-Za-km-z]{47})\b(?!@)")
_CYRILLIC = dict(zip("авекмнорстухіјѕԁ", "abekmhopctyxljsd", strict=True))
_GREEK = dict(zip("αβεζηικμνορτυχ", "abezhlkmnoptyx", strict=True))
_LOOKS_LIKE = str.maketrans(_CYRILLIC | _GREEK | {"0": "o", "1": "l", "i": "l", "\u0131": "l"})


def short_key(hotkey: str) -> str:
    """Return the first and last characters of a hotkey."""
    return hotkey if len(hotkey) <= 12 else f"{hotkey[:6]}…{hotkey[-4:]}"


class Names:
    """The names of a run's miners. One thread may call `set` while others read."""

    def __init__(self, names: Mapping[Hotkey, str] | None = None) -> None:
        """`names`: in the order in which they were taken, as `Ledger.names` returns them."""
        self.shown: dict[str, str] = {}  # by hotkey, for the miners that have a name; no two are alike
        self._hotkeys: dict[str, str] = {}  # by axon
        self._given: dict[str, str] = {}
        self._alike: dict[str, list[str]] = {}  # the hotkeys whose names have one look, earliest first
        for hotkey, name in (names or {}).items():
            self.set(hotkey, name)

    def set(self, hotkey: str, name: str) -> dict[str, str]:
        """Give a miner a name, or none if it is empty. Returns what is now shown for the miners that this concerns."""
        name = clean_name(name)
        before = self._given.get(hotkey, "")
        if name == before:
            return {}
        self._given[hotkey] = name
        left, joined = (self._alike.setdefault(_look(each), []) for each in (before, name))
        if before:
            left.remove(hotkey)
        if name:
            joined.append(hotkey)
        changed = {hotkey: ""} | self._numbered(left) | self._numbered(joined)
        self.shown = {key: shown for key, shown in (self.shown | changed).items() if shown}
        return changed

    def locate(self, miners: Iterable[MinerRecord]) -> None:
        """Note the addresses of a round's miners, by which the validator's lines refer to them."""
        for miner in miners:
            self._hotkeys[miner.axon] = miner.hotkey

    def recall(self, hotkeys: Mapping[str, Hotkey]) -> None:
        """Note the miners' hotkeys by address from before a restart, for the lines before the first round."""
        self._hotkeys.update(hotkeys)

    def labelled(self, wait: Waiting) -> str:
        """Return the line with labels for the miners that it waits for."""
        labels = {word: self.label(hotkey, word) for hotkey, word in wait.awaited.items()}
        return re.sub(r"\S*\w", lambda word: labels.get(word[0], word[0]), wait)

    def _numbered(self, alike: list[str]) -> dict[str, str]:
        return {key: self._given[key] + (f" #{place}" if place > 1 else "") for place, key in enumerate(alike, 1)}

    def label(self, hotkey: str, axon: str = "") -> str:
        """Return `Ada (5Grwva…utQY)`; without a name, the miner's address `axon`, or else its short hotkey."""
        if name := self.shown.get(hotkey):
            return f"{name} ({printable(short_key(hotkey))})"
        return printable(axon if axon and not _HOTKEY.fullmatch(axon) else short_key(hotkey or axon))

    def name(self, hotkey: str, axon: str = "") -> str:
        """Return `Ada`; without a name, what `label` returns."""
        return self.shown.get(hotkey) or self.label(hotkey, axon)

    def within(self, line: str) -> str:
        """Put labels in place of the miner with which a line begins, and of the hotkeys that have a name.

        A hotkey after a flag or before `@` stays, because it is there to be copied.
        """

        def replaced(found: re.Match[str]) -> str:
            meant = not found.start() or found["key"] in self.shown
            return self.label(found["key"]) if meant and not found["flag"] else found[0]

        axon, colon, rest = line.partition(": ")
        if self._hotkeys.get(axon) in self.shown:
            line = self._hotkeys[axon] + colon + rest
        return _HOTKEY.sub(replaced, line)


def _look(name: str) -> str:
    """Return a text that is equal for names that differ only in case, accents, signs or letters of the same shape."""
    plain = unicodedata.normalize("NFKD", name.casefold()).translate(_LOOKS_LIKE)
    return "".join(filter(str.isalnum, plain)).replace("rn", "m")
