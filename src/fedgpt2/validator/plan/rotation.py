"""Choose the miners of a round if there are more miners than slots. A pure function of the earlier rounds.

Most slots are seats, for the miners with the most verified work. The others are trial slots, for those that have
waited longest. Newcomers come first, and stay for one answer. Every later trial lasts 12 rounds, in which orders grow
to what the miner can do; only such a record takes the seat of a verified miner. A trial ends early with a fault, with
four missed answers in a row, or with an audit that finds no work. So however many hotkeys somebody registers, they
only get the trial slots.

The text of a round follows from the slot, not from the miner, so it stays disjoint whoever has the slot.
"""

import random
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from statistics import fmean

from fedgpt2.errors import Reason
from fedgpt2.protocol.round_record import MinerRecord
from fedgpt2.run.ledger.slots import give_slots
from fedgpt2.types import Hotkey

_TRIAL = 12  # rounds
_SLOT_PATIENCE = 4  # orders; a newcomer may need them to receive the weights, or to get its turn
_AWAY = 20  # after more rounds without an order, a new stay begins
_RECENT = 5  # orders by which a miner's work is measured
_HANDICAP, _HALF = 0.1, 100  # most that long service takes off a miner's work; answers after which it takes half of it


@dataclass(frozen=True)
class Stay:
    """A miner's latest series of orders, by which it competes for a slot; the default is that of a newcomer."""

    slot: int = 0
    first: int = 0  # round in which the stay began
    last: int = 0  # round of its last order
    returned: bool = False  # whether it had an earlier stay
    admitted: int = 0  # answers in the whole run
    misses: int = 0  # orders since the last admitted answer of the stay
    tokens: tuple[int, ...] = ()  # of its last orders that had their turn; 0 if not admitted

    def after(self, number: int, miner: MinerRecord) -> "Stay":
        """Return a copy that counts the order in the record `miner` of round `number`; a long gap begins a new stay."""
        now = self
        if not self.last or number - self.last > _AWAY:
            now = replace(self, first=number, returned=self.last > 0, misses=0)
        tokens = () if miner.reason == Reason.BUSY else (miner.tokens * miner.admitted,)
        return replace(
            now,
            slot=miner.slot,
            last=number,
            admitted=now.admitted + miner.admitted,
            misses=0 if miner.admitted else now.misses + (_SLOT_PATIENCE if miner.at_fault else 1),
            tokens=(*now.tokens, *tokens)[-_RECENT:],
        )

    def present(self, number: int) -> bool:
        """Whether the miner had an order in the round before `number`, and has fewer than four misses in a row.

        A proven fault counts as four misses.
        """
        return self.last == number - 1 > 0 and self.misses < _SLOT_PATIENCE

    def on_trial(self, number: int) -> bool:
        """Whether the miner keeps a trial slot in round `number`: until its first answer, and later for 12 rounds."""
        return self.present(number) and (not self.admitted or (self.returned and number - self.first < _TRIAL))


def choose_seats(stays: Mapping[Hotkey, Stay], paid: Mapping[Hotkey, float], number: int, count: int) -> list[Hotkey]:
    """Return the miners that get the regular slots (seats) of a round.

    Miners with verified work come first: by their number of admitted answers up to 12, then by their recent verified
    tokens per order. Long service takes up to 10% off these tokens, so that about equal miners share the seats over
    time. Seats that no verified miner claims stay with their miners, or go to the miners that have waited longest.
    `stays`: the latest orders of each candidate.
    `paid`: the share of its tokens that each is paid for.
    `number`: the round.
    `count`: the number of seats.
    """

    def claim(hotkey: Hotkey) -> tuple[int, float, int]:
        stay = stays[hotkey]
        work = paid.get(hotkey, 0.0) * fmean(stay.tokens or [0]) * (1 - _HANDICAP * _served(stay))
        return min(stay.admitted, _TRIAL) if work else 0, work, number - stay.first if stay.present(number) else 0

    return sorted(_queue(stays), key=claim, reverse=True)[:count]


def choose_trials(
    stays: Mapping[Hotkey, Stay], distrusted: Collection[Hotkey], number: int, count: int, *, drawn: bool = False
) -> list[Hotkey]:
    """Return the miners that get the trial slots of a round: those whose trial goes on, then the longest waiting.

    `stays`: the latest orders of each miner without a regular slot.
    `distrusted`: the miners whose audits have failed, which ends their trials.
    `number`: the round.
    `count`: the number of trial slots.
    `drawn`: begin trials at random, because the round has failed with those that have waited longest.
    """
    queue = _queue(stays)
    going_on = [hotkey for hotkey in queue if stays[hotkey].on_trial(number) and hotkey not in distrusted]
    if drawn:
        random.SystemRandom().shuffle(queue)
    return [*dict.fromkeys([*sorted(going_on, key=lambda hotkey: stays[hotkey].first), *queue])][:count]


def slots_for(chosen: Sequence[Hotkey], stays: Mapping[Hotkey, Stay], number: int, max_slots: int) -> dict[Hotkey, int]:
    """Give the `chosen` miners their slots. Each keeps its last one, unless another miner has had it since."""
    by_age = sorted((stay.last, stay.slot, hotkey) for hotkey, stay in stays.items() if stay.last)
    latest = {slot: (last, slot, hotkey) for last, slot, hotkey in by_age}
    held = [(slot, hotkey, last) for last, slot, hotkey in sorted(latest.values())]
    return give_slots(held, sorted(chosen), max_slots, lapsed_before=number)


def _queue(stays: Mapping[Hotkey, Stay]) -> list[Hotkey]:
    return sorted(stays, key=lambda hotkey: (stays[hotkey].last, hotkey))


def _served(stay: Stay) -> float:
    return stay.admitted / (stay.admitted + _HALF)
