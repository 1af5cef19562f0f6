"""How orders and records name training sequences in data scheme 4, and which of them are still to be given out.

`data.epochs` defines the shuffle buffers, and `data.dealing` divides them among the miners.
"""

from collections.abc import Collection, Iterable, Sequence
from typing import Annotated, NamedTuple

from msgspec import Meta, Struct

_Natural = Annotated[int, Meta(ge=0, le=2**53 - 1)]


class Range(NamedTuple):
    """The sequences at the positions [start, stop) of a shuffle buffer. Buffers are numbered through all epochs."""

    buffer: _Natural
    start: _Natural
    stop: _Natural


Ranges = tuple[Range, ...]


def count_sequences(ranges: Iterable[Range]) -> int:
    """Return the number of sequences in `ranges`."""
    return sum(max(0, each.stop - each.start) for each in ranges)


def split(ranges: Iterable[Range], count: int) -> tuple[Ranges, Ranges]:
    """Return the first `count` sequences, or all of fewer, and the others."""
    first = []
    rest = []
    for buffer, start, stop in ranges:
        middle = min(stop, start + count)
        count -= middle - start
        if start < middle:
            first.append(Range(buffer, start, middle))
        if middle < stop:
            rest.append(Range(buffer, middle, stop))
    return tuple(first), tuple(rest)


def joined(ranges: Sequence[Range]) -> Ranges:
    """Return the same sequences in the same order, in as few ranges as possible."""
    result = list(ranges[:1])
    for each in ranges[1:]:
        if (each.buffer, each.start) == (result[-1].buffer, result[-1].stop):
            result[-1] = result[-1]._replace(stop=each.stop)
        else:
            result.append(each)
    return tuple(result)


class Deck(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The sequences that no order holds and no step has used. Miners are named by their slots."""

    next_buffer: _Natural = 0  # this one and all later ones are untouched
    unread: tuple[_Natural, ...] = ()  # earlier ones that are untouched too, and that miners fetch in advance
    free: Ranges = ()  # what is left of the others, sorted
    reserved: dict[int, Ranges] = {}  # what each miner was told that its next order begins with
    fetched: dict[int, tuple[_Natural, ...]] = {}  # the buffers that each miner has, or was told to fetch
    held: dict[int, Ranges] = {}  # kept for miners that were late, whose local steps may have used them


class Deal(Struct, frozen=True, forbid_unknown_fields=True):
    """The sequences of a round's orders, by slot and in order of use, and what is left beside them."""

    orders: dict[int, Ranges]
    rest: Deck

    def deck_after(self, trained: Collection[int], late: Collection[int] = ()) -> Deck:
        """Return the deck of the next round: the orders of all slots but the `trained` ones go back into it.

        The `late` slots keep their orders and what these have named ahead, in the order in which they began them.
        """
        rest = self.rest
        reserved = dict(rest.reserved)
        held = dict(rest.held)
        free = list(rest.free)
        for slot, ranges in self.orders.items():
            if slot in late:
                held[slot] = joined(ranges + reserved.pop(slot, ()) + held.get(slot, ()))
            elif slot not in trained:
                free += ranges
        return Deck(rest.next_buffer, rest.unread, joined(sorted(free)), reserved, rest.fetched, held)
