"""Map the settings of released versions to today's: flags, variables, TOML keys and arguments alike."""

import json
from collections.abc import Callable, Iterable, Mapping
from os.path import expanduser
from pathlib import Path
from typing import Any

from fedgpt2.compat.former import FORMER, NO_RATE, Values
from fedgpt2.settings import Auto

__all__ = ["translate"]

_ZEROS: Mapping[str, tuple[Values, str]] = {
    "optimizer.lr": ({"optimizer.lr": NO_RATE}, "the weights stay as they are"),
    "ranking.tokens": ({"ranking.rule": "off"}, "nobody is scored (--ranking.rule off)"),
}
"""A typed 0 meant none in 0a6a106, and automatic in a612d1d: the values that give the first meaning, and its effect."""
_LATER = {
    "optimizer.lr": ("optimizer.momentum", "optimizer.min_lr_factor", "optimizer.local_steps"),
    "ranking.tokens": ("ranking.rule", "ranking.audits"),
}
"""Beside these settings, which 0a6a106 did not have, the 0 keeps its second meaning."""


def translate(today: Values, sources: Iterable[Values], say: Callable[[str], None]) -> dict[str, Any]:
    """Merge `sources`, of which a later one wins, into values of today's settings; `say` gets a line per former one.

    `today`: the settings that the program has now, with their defaults.
    """
    ranks: dict[str, int] = {}
    given: dict[str, Any] = {}
    for rank, source in enumerate(sources):
        given |= source
        ranks |= dict.fromkeys(source, rank)
    values = {key: value for key, value in given.items() if key in today}
    values |= _zeros(values, {**today, **values}.get("run.dir", ""), say)
    for key in (key for key in FORMER if key in given and key not in today):
        now = {**today, **values}
        mapped = FORMER[key].successors(given[key], now)
        kept = {name: value for name, value in mapped.items() if ranks.get(name, -1) <= ranks[key]}
        values |= kept
        flags = " ".join(f"--{name} {value}" for name, value in kept.items())
        say(f"--{key} is outdated; it now means {flags}" if kept else f"--{key} is outdated and has no effect")
    return values


def _zeros(values: Values, run_dir: str, say: Callable[[str], None]) -> dict[str, Any]:
    """Return the values that give each typed 0 the meaning that it had."""
    changes: dict[str, Any] = {}
    for key, (meaning, effect) in _ZEROS.items():
        if values.get(key) != 0 or isinstance(values[key], Auto):
            continue
        if not (values.keys() & _LATER[key] or _began_automatic(run_dir, key)):
            changes |= meaning
            say(f"--{key} 0: {effect}; write --{key} auto to let the run choose")
    return changes


def _began_automatic(run_dir: str, key: str) -> bool:
    """Whether `run_dir` holds a run for which the 0 of `key` meant automatic; a resumed run keeps its settings."""
    group, _, name = key.partition(".")
    try:
        stored = json.loads(Path(expanduser(run_dir), "config.json").read_bytes())["settings"][group]
        later = any(each.partition(".")[2] in stored for each in _LATER[key])
        return bool(run_dir) and later and stored[name] == 0 and stored.get("rule") != "off"
    except (OSError, ValueError, KeyError, TypeError):  # no run; the validator reports one that is damaged
        return False
