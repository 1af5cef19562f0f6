"""The order of the training data: which sequences each miner, or each step of a direct round, gets.

A run shuffles each epoch (data scheme 4). Miners that know only the protocol's baseline walk the shards of their
slot. The methods of both samplers are blocking, and raise CorpusError if the data cannot be read.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from threading import Event
from typing import NamedTuple, TypeVar

from msgspec.structs import replace

from fedgpt2.batch import Batch
from fedgpt2.data.corpus import Corpus
from fedgpt2.data.dataset import DataSet
from fedgpt2.data.manifest import Manifest
from fedgpt2.data.slot_assignment import Assignment as SlotAssignment
from fedgpt2.data.slot_assignment import verify
from fedgpt2.errors import EmptyShareError, Reason, Refused
from fedgpt2.model.tokenizer.interface import Tokens
from fedgpt2.protocol.deal import Deal, Deck, Ranges
from fedgpt2.protocol.messages import Assignment, Order
from fedgpt2.types import Digest

K = TypeVar("K")


# of an order, with the padding beside long sequences; a few bytes can name any number of sequences
_MAX_TOKENS = 1 << 28


class OrderData(NamedTuple):
    """What an order says about the training data."""

    now: Assignment
    following: Assignment | None  # the beginning of the next order
    prefetch: tuple[int, ...] = ()  # shuffle buffers


def read_order(order: Order, data: DataSet, stop: Event) -> Batch:
    """Read the sequences of an order, which may be wrong. Raises Refused if it names others than it may."""
    manifest = data.manifest
    stated = order.assignment

    def page(number: int) -> Tokens:
        if stop.is_set():
            raise Refused(Reason.CANCELLED, "the order was cancelled")
        return data.slot_page(number, stop)

    if not manifest.shuffled:
        share = SlotAssignment(Digest(stated.manifest), stated.slot, stated.pages, stated.windows)
        verify(manifest, share, order.round, page)
        batch = data.batch(share, stop)
    elif not stated.sequences or order.n_windows * manifest.widest > _MAX_TOKENS:
        raise Refused(Reason.WRONG_ASSIGNMENT, f"data scheme 4 needs sequences, with at most {_MAX_TOKENS} tokens")
    else:
        batch = data.sequences(stated.sequences, stop)
    data.expect(order)
    return batch


@dataclass(frozen=True)
class EpochSampler:
    """Gives out each sequence once an epoch. `deal`: the round's sequences, once they are drawn."""

    corpus: Corpus
    deal: Deal | None = None

    def available(self, wanted: Mapping[int, int], left: int | None) -> dict[int, int]:
        """Return the number of sequences that each slot can get: all together at most one epoch.

        `wanted`: slot -> sequences. If there are too few for all, the first slots are served.
        `left`: the sequences until the end of the run's last epoch; None if epochs do not end the run.
        """
        found = dict(wanted)
        if found and self.corpus.manifest.buffers == 1:  # more than an epoch would give two miners the same data
            found = within(found, max(1, self.corpus.size(0)))
        return found if left is None else within(found, left)

    def order_data(self, slot: int) -> OrderData | None:
        """Return the sequences that the deal has for `slot`; None if it has none."""
        deal = self.deal
        if deal is None or slot not in deal.orders:
            return None
        reserved = deal.rest.reserved.get(slot)
        following = self._assignment(slot, reserved) if reserved else None
        in_use = {each.buffer for each in deal.orders[slot]}
        prefetch = tuple(buffer for buffer in deal.rest.fetched.get(slot, ()) if buffer not in in_use)
        return OrderData(self._assignment(slot, deal.orders[slot]), following, prefetch)

    def next_batch(self, deck: Deck, count: int, stop: Event | None = None) -> tuple[Batch, Deal]:
        """Read the next `count` sequences of `deck`, but at most an epoch, for a direct step.

        Also returns the deal that records them for the last slot. `stop` ends a download with Refused(cancelled).
        """
        corpus = self.corpus
        slot = corpus.manifest.max_slots - 1
        if corpus.manifest.buffers == 1:
            count = min(count, max(1, corpus.size(0, stop)))
        deal = corpus.deal(deck, {slot: count}, stop=stop)
        return corpus.sequences(deal.orders[slot], stop), deal

    def _assignment(self, slot: int, sequences: Ranges) -> Assignment:
        return replace(_empty_assignment(self.corpus.manifest, slot), sequences=sequences)


@dataclass(frozen=True)
class SlotSampler:
    """Gives a minimal miner the shards of its slot. It has no state: the round and the slot decide the sequences."""

    corpus: Corpus

    def available(self, number: int, wanted: Mapping[int, int]) -> dict[int, int]:
        """Cut the `wanted` sequences of each slot to those that its shards hold in round `number`."""
        for slot, count in wanted.items():
            self.corpus.prefetch(number, [slot], count)
        found = {slot: self._assignment(number, slot, count) for slot, count in wanted.items()}
        return {slot: sum(map(len, each.windows)) if each else 0 for slot, each in found.items()}

    def order_data(self, number: int, slot: int, count: int, ahead: int) -> OrderData | None:
        """Return up to `count` sequences of `slot` in round `number`, and `ahead` of the next; None if it has none."""
        if not count:
            return None
        now = self._assignment(number, slot, count)
        self.corpus.prefetch_next(number, [slot], count)
        if ahead:
            self.corpus.prefetch_next(number + 1, [slot], count)
        if now is None:
            return None
        return OrderData(now, self._assignment(number + 1, slot, ahead))

    def _assignment(self, number: int, slot: int, count: int) -> Assignment | None:
        try:
            share = self.corpus.assign(number, slot, count)
        except EmptyShareError:
            return None
        manifest = self.corpus.slot_manifest or self.corpus.manifest
        return replace(_empty_assignment(manifest, slot), pages=share.pages, windows=share.windows)


def _empty_assignment(manifest: Manifest, slot: int) -> Assignment:
    length = len(manifest.to_bytes())
    return Assignment(manifest=manifest.digest(), manifest_length=length, slot=slot, pages=(), windows=())


def within(wanted: Mapping[K, int], most: int) -> dict[K, int]:
    """Scale the `wanted` amounts down to a sum of `most`. Each keeps at least one, or else only the first ones do.

    >>> within({"fast": 9, "slow": 3, "slowest": 1}, 8)
    {'fast': 5, 'slow': 2, 'slowest': 1}
    """
    if sum(wanted.values()) <= most:
        return dict(wanted)
    served = [key for key, count in wanted.items() if count][: max(0, most)]
    spare = most - len(served)
    further = sum(wanted[key] - 1 for key in served)
    given = dict.fromkeys(wanted, 0)
    for key in served:
        share = spare * (wanted[key] - 1) // max(1, further)
        given[key] = 1 + share
        spare -= share
        further -= wanted[key] - 1
    return given
