"""Share a miner's time among validators in proportion to their stakes. No clock: each call gets the time, in seconds.

A turn lasts from when the miner accepts an order until the answer is sent. Each validator has an account: the seconds
of its turns, divided by its stake. The lowest account is next, so large orders only make a validator wait longer. One
that was away starts from the lowest account of the others: it cannot save up (weighted fair queueing; Demers, Keshav,
Shenker, "Analysis and Simulation of a Fair Queueing Algorithm", 1989).

A validator sends its next order only after its optimizer step. If the miner always took an order that waits, none could
get two turns in a row, nor more than half of the turns. So it waits for a validator that has the lowest account and has
just had a turn, and charges it for this time (Iyer, Druschel, "Anticipatory Scheduling", 2001).
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass

Run = tuple[str, str]
"""A validator's hotkey and the id of one of its runs."""

_PLACE_SECONDS = 3.0  # a run keeps its place for so long after it last asked; validators ask at least every 2 s
_RETURN_SECONDS = 30.0  # a validator is expected back for so long after a turn, or for as long as the turn lasted


@dataclass
class _Account:
    used: float  # seconds per stake
    expected: float = -math.inf  # until when its next order is expected


class Turns:
    """Decides whose order a miner takes next. The runs of one validator take turns in the order in which they asked."""

    def __init__(self) -> None:
        self.stakes: Mapping[str, float] = {}  # all above 0; a validator that is not listed has the least
        self.holder: str | None = None  # the validator whose turn it is
        self._accounts: dict[str, _Account] = {}
        self._places: dict[Run, float] = {}  # the waiting runs, first come first, and until when each keeps its place
        self._floor = 0.0  # the lowest account of those that want the miner
        self._began = self._now = 0.0  # of the turn; of the last call

    def waits(self, run: Run, now: float) -> bool:
        """Whether `run` has a place in the queue."""
        return self._places.get(run, -math.inf) > now

    def ask(self, run: Run, now: float) -> bool:
        """Give `run` a place in the queue, or keep its place; return whether its turn may begin."""
        self._charge(now)
        account = self._accounts.setdefault(run[0], _Account(self._floor))
        account.used = max(account.used, self._floor)
        self._places[run] = now + _PLACE_SECONDS
        first = self._first()
        return self.holder is None and run == next((each for each in self._places if each[0] == first), None)

    def begin(self, run: Run, now: float) -> None:
        """Begin the turn of a run that `ask` has allowed it."""
        self.ask(run, now)
        del self._places[run]
        self.holder, self._began = run[0], now

    def end(self, now: float) -> None:
        """End the turn, if there is one."""
        if self.holder is not None:
            self._accounts[self.holder].expected = now + max(_RETURN_SECONDS, now - self._began)
            self._charge(now)
            self.holder = None

    def hand_over(self, run: Run, now: float) -> None:
        """Let `run` go on with the latest turn, whose length still counts from its beginning."""
        began = self._began
        self.end(now)
        self.begin(run, now)
        self._began = began

    def dismiss(self, validator: str) -> None:
        """Expect no further order of a validator."""
        if validator in self._accounts:
            self._accounts[validator].expected = -math.inf

    def exceeds(self, seconds: float, now: float) -> bool:
        """Whether the turn has lasted longer than `seconds`, and another validator waits."""
        others = any(run[0] != self.holder and self.waits(run, now) for run in self._places)
        return self.holder is not None and others and now - self._began > seconds

    def _wanting(self) -> list[str]:
        """Return the validators that wait, are expected, or have the turn, in this order."""
        expected = [validator for validator, account in self._accounts.items() if account.expected > self._now]
        return [*(run[0] for run in self._places), *expected, *filter(None, [self.holder])]

    def _first(self) -> str:
        return min(self._wanting(), key=lambda validator: self._accounts[validator].used)

    def _charge(self, now: float) -> None:
        """Charge the time since the last call to the validator that had the turn, or for which the others waited."""
        if self.holder is not None or self._places:
            payer = self.holder or self._first()
            end = now if self.holder else min(now, max(self._places.values()))
            stake = self.stakes.get(payer) or min(self.stakes.values(), default=1.0)
            self._accounts[payer].used += (end - self._now) / stake
        self._now, self._places = now, {run: until for run, until in self._places.items() if until > now}
        if wanting := self._wanting():
            self._floor = self._accounts[self._first()].used
        self._accounts = {
            key: each for key, each in self._accounts.items() if key in wanting or each.used > self._floor
        }
