"""The audits of format 1. It recorded their losses but not their results, so these are computed again by its rule.

    o = ((before - after) / length - raw) / |g|      how much more the gradient lowers the loss on the miner's own text
    M = median of t o over the recent audits         t: tokens assigned
    result = clip(t o / max(M, 0.05 t), -0.5, 1.5)   like today's trace: about 1 if computed on that text, else 0

Authenticity follows from a miner's average result; it is 1 for all if M is too small to tell.
"""

import math
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from statistics import median

from fedgpt2.compat.places.outcomes import Credit
from fedgpt2.compat.places.standing import Average, clip, ramp
from fedgpt2.types import Hotkey
from fedgpt2.validator.run.migration.format1.rows import RowAudit

__all__ = ["AuditHistory", "shown"]

_MEMORY = 8
_RECENT = 2 / 3  # share of the audited miners whose last audits are recent
_TELLING, _FAINT = 0.3, 0.05  # in units of |g|


def shown(audit: RowAudit, verdict: str, credit: Credit | None, gradient_norm: float) -> float | None:
    """Return o; None if the audit shows nothing."""
    if verdict == "replay":
        return 0.0
    if credit is None or not gradient_norm > 0.0 or not audit.length > 0.0:
        return None
    value = ((audit.before - audit.after) / audit.length - credit.raw) / gradient_norm
    return value if math.isfinite(value) else None


@dataclass(frozen=True)
class _Audited:
    results: Average = field(default_factory=Average)
    shown: float = 0.0  # t o of the last audit
    round: int = 0  # of the last audit


class AuditHistory:
    """The audits of all miners so far. `tokens` is always: miner of the round -> tokens assigned."""

    def __init__(self) -> None:
        self._miners: dict[Hotkey, _Audited] = {}

    def add(
        self, number: int, found: Mapping[Hotkey, float], tokens: Mapping[Hotkey, int], scored: Collection[Hotkey]
    ) -> dict[Hotkey, float]:
        """Add the audits of round `number` (`found`: o of each); returns their results."""
        for hotkey, value in found.items():
            self._miners[hotkey] = replace(
                self._miners.get(hotkey, _Audited()), shown=tokens[hotkey] * value, round=number
            )
        middle, results = _recent_median(self._audited(scored)), {}
        for hotkey in found:
            miner = self._miners[hotkey]
            results[hotkey] = clip(miner.shown / max(middle, _FAINT * max(1, tokens[hotkey])), -0.5, 1.5)
            self._miners[hotkey] = replace(miner, results=miner.results.add(results[hotkey], _MEMORY))
        return results

    def authenticity(self, tokens: Mapping[Hotkey, int], scored: Collection[Hotkey]) -> dict[Hotkey, float]:
        """Return the authenticity, 0 to 1, of the miners that have a score in the round."""
        audited, trusted = self._audited(scored), dict.fromkeys(scored, 1.0)
        usual = _recent_median(audited) / max(1.0, median([tokens[hotkey] for hotkey in scored] or [1]))
        telling = clip(2.0 * usual / _TELLING - 1.0, 0.0, 1.0)
        if not telling:
            return trusted
        prior, middle = (_TELLING / usual) ** 2, max(0.5, median(each.results.value(0.0) for each in audited))
        for hotkey in trusted.keys() & self._miners.keys():
            results = self._miners[hotkey].results
            count = results.weight * _MEMORY
            average = (count * results.value(0.0) + prior * middle) / (count + prior)
            trusted[hotkey] = 1.0 - telling * (1.0 - ramp(average / middle, 0.3, 0.7))
        return trusted

    def _audited(self, hotkeys: Iterable[Hotkey]) -> list[_Audited]:
        return [self._miners[hotkey] for hotkey in hotkeys if hotkey in self._miners]


def _recent_median(audited: Collection[_Audited]) -> float:
    """Return M; 0 before the first audit."""
    rounds = sorted((each.round for each in audited), reverse=True)
    if not rounds:
        return 0.0
    since = rounds[math.ceil(_RECENT * len(rounds)) - 1]
    return median(each.shown for each in audited if each.round >= since)
