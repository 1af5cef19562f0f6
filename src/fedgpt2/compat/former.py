"""The table of the settings that only a released version had, each with its successors."""

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

__all__ = ["FORMER", "NO_RATE", "Former", "Values"]

NO_RATE = math.ulp(0.0)  # not 0, which lets the run choose; the schedule rounds it to 0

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
    return {} if peak == NO_RATE else {"optimizer.lr": peak, "optimizer.min_lr_factor": rate / peak}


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
