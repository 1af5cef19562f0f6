"""Decide which miner has which slot. A slot is the number that decides a miner's part of the text."""

from collections.abc import Collection, Sequence
from itertools import chain

from fedgpt2.types import Hotkey

Lease = tuple[int, Hotkey, int]  # a slot, its miner, and the last round in which it was used


def give_slots(
    held: Sequence[Lease], hotkeys: Collection[Hotkey], max_slots: int, lapsed_before: int
) -> dict[Hotkey, int]:
    """Return the slots of the miners `hotkeys`, in their order; a miner gets none if no slot is free.

    `held`: least recently used first. New miners first get slots that were never used, then those
    that were last used before round `lapsed_before`.
    """
    own = {hotkey: slot for slot, hotkey, _ in held if slot < max_slots}
    used, kept = {*own.values()}, {own[hotkey] for hotkey in hotkeys if hotkey in own}
    new = (slot for slot in range(max_slots) if slot not in used)
    lapsed = (slot for slot, _, last in held if slot < max_slots and slot not in kept and last < lapsed_before)
    free = chain(new, lapsed)
    given = {hotkey: own[hotkey] if hotkey in own else next(free, None) for hotkey in hotkeys}
    return {hotkey: slot for hotkey, slot in given.items() if slot is not None}
