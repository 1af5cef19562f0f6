"""Compare the weights that a leader gives to contributions with those that the follower's own audits give.

The leader's audits are secret, so no single round shows anything: an honest leader gives no weight after one audit
that found no trace. A difference counts only if it lasts, and only for miners about which the follower is sure.
"""

from collections import Counter
from collections.abc import Iterator, Mapping

from fedgpt2.types import Hotkey, Trust
from fedgpt2.validator.followers.signed_round import Finding

ROUNDS = 10  # in a row with a step and a contribution of the miner
_TOO_LITTLE = 0.25  # of the share of the aggregate that the follower would give
_TOO_MUCH = 0.25  # added to that share


class Fairness:
    """Counts for each miner the rounds in a row in which the leader gave it far too little or too much weight."""

    def __init__(self) -> None:
        self._rounds: Counter[tuple[Hotkey, str]] = Counter()

    def add(
        self, stated: Mapping[Hotkey, float], own: Mapping[Hotkey, float], trust: Mapping[Hotkey, Trust]
    ) -> Iterator[Finding]:
        """Add a round. `stated`, `own`: weight times norm of each contribution; `trust`: before the round."""
        proven = {hotkey for hotkey in stated if trust.get(hotkey, Trust()).proven}
        if 2 * len(proven) <= len(stated) or not sum(stated.values()) > 0 < sum(own.values()):
            return  # the follower's audits say too little
        for hotkey in stated:
            theirs, ours = stated[hotkey] / sum(stated.values()), own[hotkey] / sum(own.values())
            odd = {"little": hotkey in proven and theirs < _TOO_LITTLE * ours, "much": theirs > ours + _TOO_MUCH}
            for how, holds in odd.items():
                self._rounds[hotkey, how] = self._rounds[hotkey, how] + 1 if holds else 0
                if self._rounds[hotkey, how] == ROUNDS:
                    shares = f"{theirs:.0%} of the aggregate, where this validator's audits give {ours:.0%}"
                    detail = f"in {ROUNDS} rounds in a row, {hotkey} had too {how} weight, last {shares}"
                    yield Finding("unfair_weights", detail, proof=False)
        self._rounds = +self._rounds
