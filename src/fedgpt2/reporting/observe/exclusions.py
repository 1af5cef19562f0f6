"""Decide whether the reason for which a miner gets no orders is worth a notice."""

import re
from collections import Counter, deque

_FIGURE = re.compile(r"\d[\d.,]*(e[+-]\d+)?")
_BACK_AFTER = 20  # admitted rounds; with fewer, the miner was only tried again
_MAX_REASONS = 8  # remembered for each peer, who may choose their text


class Exclusions:
    """Remembers the reasons that were reported, without their figures, until the miner is back at work."""

    def __init__(self) -> None:
        self._reported: dict[str, deque[str]] = {}
        self._admitted: Counter[str] = Counter()  # rounds since the last exclusion

    def is_news(self, peer: str, why: str) -> bool:
        """Note an exclusion, and return whether `why` differs in more than figures from the earlier ones of `peer`."""
        self._admitted[peer] = 0
        reported = self._reported.setdefault(peer, deque(maxlen=_MAX_REASONS))
        words = _FIGURE.sub("", why)
        if words in reported:
            return False
        reported.append(words)
        return True

    def admitted(self, peer: str) -> None:
        """Note a round with `peer` in which the miner's work was admitted."""
        self._admitted[peer] += 1
        if self._admitted[peer] >= _BACK_AFTER:
            self._reported.pop(peer, None)
