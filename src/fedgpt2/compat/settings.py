"""Map the settings of released versions to today's: flags, variables, TOML keys and arguments alike."""

import json
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from os.path import expanduser
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fedgpt2.config.flags import Flag, flags_of
from fedgpt2.settings import Auto, auto

if TYPE_CHECKING:
    from _typeshed import DataclassInstance

__all__ = ["FORMER", "former_flags", "translate"]

Values = Mapping[str, Any]  # `Flag.key` -> value


def _nothing(_value: object, _now: Values) -> Values:
    return {}


@dataclass(frozen=True)
class Former:
    """A setting that only a released version had."""

    default: Any
    beside: str  # the programs that have this key today had the former setting
    successors: Callable[[Any, Values], Values] = _nothing  # its value, all of today's values -> the values to change
    least: float | None = 0
    most: float | None = None


def _final_rate(rate: float, now: Values) -> Values:
    """The rate was absolute, and is now a share of the peak; so the peak must be known."""
    peak = now["optimizer.lr"] or (3e-3 if "byzantine" in now else 1e-3)  # the former defaults: simulation, validator
    return {} if peak == _NO_RATE else {"optimizer.lr": peak, "optimizer.min_lr_factor": rate / peak}


def _first_moment(decay: float, now: Values) -> Values:
    return {} if now["optimizer.name"] == "sgd" else {"optimizer.momentum": decay}


def _audit_tokens(tokens: int, now: Values) -> Values:
    """Half of `ranking.tokens` are divided among the audits."""
    if not tokens or not now["ranking.audits"]:
        return {"ranking.audits": 0}
    return {"ranking.tokens": max(now["ranking.tokens"], 2 * now["ranking.audits"] * tokens)}


_RANKING = {"trial": 512, "recent": 2, "smooth": 0, "score": "proven", "basis": "aggregate+moment", "blend": 0.0}
_RANKING |= {"own": 0.01, "mu": 25.0, "sigma": 25 / 3, "beta": 25 / 6, "caution": 3.0, "waive": 0.5}
_MINER = {"data.seq_len": 0, "data.windows": 8, "data.span": 0, "data.max_slots": 16, "data.max_pages": 8}
_MINER |= {"run.seed": 1337, "run.eval_every": 10, "run.eval_windows": 16, "run.score_windows": 4}

FORMER: Mapping[str, Former] = {
    "run.plain": Former(False, "log.format", lambda plain, _: {"log.format": "lines"} if plain else {}),
    "optimizer.beta1": Former(0.9, "optimizer.lr", _first_moment, most=0.9999),
    "optimizer.min_lr": Former(1e-4, "optimizer.lr", _final_rate),
    "ranking.sample": Former(4, "ranking.tokens", lambda miners, _: {"ranking.audits": miners}),
    "ranking.audit": Former(512, "ranking.tokens", _audit_tokens),
    **{f"ranking.{name}": Former(default, "ranking.tokens") for name, default in _RANKING.items()},
    "limits.model_parameters": Former(2_000_000_000, "limits.gradient_norm"),
    "limits.gradient_norm": Former(1e3, "limits.model_parameters"),
    **{key: Former(default, "axon.port") for key, default in _MINER.items()},
}
"""The settings of 0a6a106 that a612d1d no longer had, in the order in which they are mapped."""

_NO_RATE = math.ulp(0.0)  # not 0, which lets the run choose; the schedule rounds it to 0
_ZEROS: Mapping[str, tuple[Values, str]] = {
    "optimizer.lr": ({"optimizer.lr": _NO_RATE}, "the weights stay as they are"),
    "ranking.tokens": ({"ranking.rule": "off"}, "nobody is scored (--ranking.rule off)"),
}
"""A typed 0 meant none in 0a6a106, and automatic in a612d1d: the values that give the first meaning, and its effect."""
_LATER = {
    "optimizer.lr": ("optimizer.momentum", "optimizer.min_lr_factor", "optimizer.local_steps"),
    "ranking.tokens": ("ranking.rule", "ranking.audits"),
}
"""Beside these settings, which 0a6a106 did not have, the 0 keeps its second meaning."""


def former_flags(flags: Sequence[Flag]) -> tuple[Flag, ...]:
    """Return the former settings of the program that has `flags` today. They have no help text."""
    keys = {flag.key for flag in flags}
    had = {key: former for key, former in FORMER.items() if former.beside in keys and key not in keys}
    return tuple(_flag(key, former) for key, former in had.items())


def _flag(key: str, former: Former) -> Flag:
    least = None if isinstance(former.default, str) else former.least
    return Flag(key, type(former.default), False, former.default, "", least=least, most=former.most)


def translate(
    defaults: "DataclassInstance", sources: Iterable[Values], say: Callable[[str], None], prefix: str = ""
) -> dict[str, Any]:
    """Merge `sources`, of which a later one wins, into values of today's settings; `say` gets a line per former one.

    `prefix`: that of the keys if `defaults` is a single group, such as "optimizer.".
    """
    today = {flag.key: flag.default for flag in flags_of(defaults, prefix)}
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
        if values.keys() & _LATER[key] or _began_automatic(run_dir, key):
            changes[key] = auto(values[key])
        else:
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
