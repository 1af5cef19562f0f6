"""Recognise the folders that this program writes, so that none becomes a part of a text that lies around it.

They are known by their content: a miner does not know the validator's `--run.dir`, and earlier runs stay too.
"""

import os
from pathlib import Path

__all__ = ["own_folder"]

_RUN = "a run's directory"
# The locks are made before any other file of their folders.
_MARKS = {
    "ledger.sqlite": _RUN,
    "logs/lock": _RUN,
    "journal.sqlite": "a miner's directory",
    "text/locks": "the cache",
    "hotkeys": "a wallet",
}


def own_folder(folder: Path) -> str:
    """Return what this program keeps in a folder, such as "a run's directory"; "" for any other folder."""
    for mark, what in _MARKS.items():
        if os.path.exists(folder / mark) and (mark != "hotkeys" or _has_keys(folder / mark)):
            return what
    try:
        return _RUN if (folder / "lock").is_file() and not (folder / "lock").stat().st_size else ""
    except OSError:  # the listing reports a folder that cannot be read
        return ""


def _has_keys(folder: Path) -> bool:
    """Whether all files are named as hotkeys are, and none as texts on keyboards might be."""
    try:
        return all(not file.suffix or file.name.endswith("pub.txt") for file in folder.iterdir())
    except OSError:
        return False
