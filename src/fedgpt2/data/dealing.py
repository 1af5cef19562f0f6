"""Give out the sequences of each epoch to miners that differ in speed, fail, join and leave. No I/O.

A miner stays with a shuffle buffer until that is used up, so it trains on what it has downloaded. It then takes over
what an absent miner has left, or begins a new buffer. Miners share a buffer only when the epoch has no other, which is
the usual case for a data set that fits into one. No sequence of an epoch is given out while one of an earlier is free.

Sequences that are held for a late miner go to nobody else, until they are the last ones of their epoch.
"""

from collections.abc import Callable, Collection, Mapping

from fedgpt2.errors import CorpusError
from fedgpt2.protocol.deal import Deal, Deck, Range, Ranges, count_sequences, joined, split

_NOTICE = 16  # a miner is told its next buffer when it has fewer than so many orders left, to download it in time


def deal(
    deck: Deck, wanted: Mapping[int, int], ahead: Mapping[int, int], *, buffers: int, size: Callable[[int], int]
) -> Deal:
    """Give each slot the `wanted` number of sequences, and set aside `ahead` more for its next order.

    `buffers`: those of an epoch. `size` returns the sequences of a buffer, and is called only for those that are begun.
    Raises CorpusError if a whole epoch has no sequence, and what `size` raises.

    >>> first = deal(Deck(), {0: 3, 1: 5}, {}, buffers=1, size=lambda buffer: 10)
    >>> deal(first.deck_after(trained={1}), {1: 6}, {}, buffers=1, size=lambda buffer: 10).orders[1]
    (Range(buffer=0, start=0, stop=3), Range(buffer=0, start=8, stop=10), Range(buffer=1, start=0, stop=1))
    """
    slots = sorted(slot for slot, count in wanted.items() if count)
    begun: dict[int, Ranges] = {}
    free = list(deck.free)
    for slot, ranges in deck.reserved.items():
        begun[slot], unneeded = split(ranges, wanted.get(slot, 0))
        free += unneeded

    dealer = _Dealer(deck, joined(sorted(free)), slots, buffers, size)
    again = {}
    for slot in slots:  # before anybody reaches the end of the epoch
        first = begun.get(slot, ())  # they stay ranges of their own, because the miner may have their tokens already
        begun[slot] = first + dealer.take_held(slot, wanted[slot] - count_sequences(first))
        again[slot] = dealer.take_held(slot, ahead.get(slot, 0))
    orders = {slot: dealer.fill(slot, begun[slot], wanted[slot]) for slot in slots}
    named = {slot: dealer.fill(slot, again[slot], ahead[slot]) for slot in slots if ahead.get(slot)}
    if buffers > 1:
        for slot in slots:
            dealer.give_notice(slot, _NOTICE * wanted[slot])
    return Deal(orders, dealer.rest(named))


class _Dealer:
    """A deck while the orders of one round are taken from it."""

    def __init__(
        self, deck: Deck, free: Ranges, slots: Collection[int], buffers: int, size: Callable[[int], int]
    ) -> None:
        self._buffers = buffers
        self._size = size
        self._next = deck.next_buffer
        self._unread = set(deck.unread)
        self._late = dict(deck.held)
        self._free: dict[int, Ranges] = {}
        for each in free:
            self._free[each.buffer] = (*self._free.get(each.buffer, ()), each)
        self._fetched = {slot: self._open().intersection(held) for slot, held in deck.fetched.items()}
        self._in_use = {buffer for slot in slots for buffer in self._fetched.get(slot, ())}

    def take_held(self, slot: int, count: int) -> Ranges:
        """Remove up to `count` of the sequences that are held for a slot."""
        first, rest = split(self._late.pop(slot, ()), count)
        if rest:
            self._late[slot] = rest
        return first

    def fill(self, slot: int, begun: Ranges, total: int) -> Ranges:
        """Return `begun`, followed by free sequences up to a `total`, which are removed."""
        taken = list(begun)
        count = total - count_sequences(begun)
        empty = 0
        while count:
            self._free_last_of_epoch()
            buffer = self._choose(slot, self._open())
            if buffer in self._unread:
                self._unread.remove(buffer)
                self._free[buffer] = (Range(buffer, 0, self._size(buffer)),)
            first, rest = split(self._free.pop(buffer), count)
            if rest:
                self._free[buffer] = rest
            taken += first
            count -= count_sequences(first)
            empty = 0 if first else empty + 1
            if empty >= 2 * self._buffers:  # so many in a row include a whole epoch
                raise CorpusError("the training data is shorter than one sequence; use more, or lower --data.seq_len")
        return tuple(taken)

    def give_notice(self, slot: int, least: int) -> None:
        """Choose the next buffer of a slot, if its only one has fewer than `least` sequences left."""
        held = self._open() & self._fetched.get(slot, set())
        if len(held) > 1 or held & self._unread:
            return
        if sum(count_sequences(self._free[buffer]) for buffer in held) < least:
            self._choose(slot, self._open() - held)

    def rest(self, ahead: dict[int, Ranges]) -> Deck:
        """Return what is left."""
        free = tuple(each for buffer in sorted(self._free) for each in self._free[buffer])
        fetched = {slot: tuple(sorted(held)) for slot, held in sorted(self._fetched.items()) if held}
        unread = tuple(sorted(self._unread))
        return Deck(self._next, unread, free, ahead, fetched if self._buffers > 1 else {}, self._late)

    def _free_last_of_epoch(self) -> None:
        """Free what is held for late miners if its epoch has nothing else: they may never come back."""
        epoch = min([*self._open(), self._next]) // self._buffers
        for slot, ranges in list(self._late.items()):
            if any(each.buffer // self._buffers < epoch for each in ranges):
                for each in self._late.pop(slot):
                    self._free[each.buffer] = joined(sorted([*self._free.get(each.buffer, ()), each]))

    def _open(self) -> set[int]:
        return self._unread | self._free.keys()

    def _choose(self, slot: int, candidates: set[int]) -> int:
        """Return the best of `candidates` and the next untouched buffer, and note that the slot has it."""
        held = self._fetched.setdefault(slot, set())

        def preference(buffer: int) -> tuple[int, bool, bool, int]:
            epoch = buffer // self._buffers
            return epoch, buffer not in held, buffer in self._in_use, buffer

        buffer = min([*candidates, self._next], key=preference)
        if buffer == self._next:
            self._unread.add(buffer)
            self._next += 1
        held.add(buffer)
        self._in_use.add(buffer)
        return buffer
