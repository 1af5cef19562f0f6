"""The training data that the miners of a round can get. Blocking; the methods raise CorpusError if it cannot be read.

Miners that know data scheme 4 share the sequences of the epoch. Any other has only the pages of its slot, which may
repeat sequences of the others.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from fedgpt2.data.corpus import Corpus
from fedgpt2.errors import EmptyShareError
from fedgpt2.protocol.deal import Deal, Deck
from fedgpt2.types import Hotkey

__all__ = ["Supply", "within"]


@dataclass(frozen=True)
class Supply:
    """The data of the miners with these `slots`. Amounts are numbers of sequences."""

    corpus: Corpus
    slots: Mapping[Hotkey, int]
    dealt_to: Collection[Hotkey] = ()  # the miners that get sequences of the epoch
    failed: Sequence[Hotkey] = ()  # see `Workload.failed`

    def available(self, number: int, wanted: Mapping[Hotkey, int], left: int | None = None) -> dict[Hotkey, int]:
        """Return how much of `wanted` each miner can get in round `number`; `left`: of the run's last epoch."""
        by_slot = {hotkey: count for hotkey, count in wanted.items() if hotkey not in self.dealt_to}
        for hotkey, count in by_slot.items():
            self.corpus.prefetch(number, [self.slots[hotkey]], count)
        found = {hotkey: self._in_slot(number, hotkey, count) for hotkey, count in by_slot.items()}

        # If there are fewer sequences than miners, one that fails must not get them again and again.
        places = {hotkey: place for place, hotkey in enumerate(self.failed)}
        queue = sorted(wanted.keys() - by_slot.keys(), key=lambda key: (places.get(key, -1), self.slots[key]))
        dealt = {hotkey: wanted[hotkey] for hotkey in queue}
        if dealt and self.corpus.manifest.buffers == 1:  # more than an epoch would give two miners the same data
            dealt = within(dealt, max(1, self.corpus.epochs.size(0)))
        found |= dealt if left is None else within(dealt, left)
        return {hotkey: found[hotkey] for hotkey in wanted}

    def deal(self, deck: Deck, windows: Mapping[Hotkey, int], ahead: Mapping[Hotkey, int]) -> Deal | None:
        """Give out the planned `windows`, and those `ahead` for the next round; None if no miner gets any."""
        wanted = {self.slots[hotkey]: count for hotkey, count in windows.items() if count and hotkey in self.dealt_to}
        named = {self.slots[hotkey]: count for hotkey, count in ahead.items()}
        return self.corpus.deal(deck, wanted, named) if wanted else None

    def _in_slot(self, number: int, hotkey: Hotkey, wanted: int) -> int:
        try:
            return self.corpus.assign(number, self.slots[hotkey], wanted).n_windows
        except EmptyShareError:
            return 0


def within(wanted: Mapping[Hotkey, int], most: int) -> dict[Hotkey, int]:
    """Scale amounts down to a sum of `most`. Everybody keeps one; if that is too much, the first miners do.

    >>> within({"fast": 9, "slow": 3, "slowest": 1}, 8)
    {'fast': 5, 'slow': 2, 'slowest': 1}
    """
    if sum(wanted.values()) <= most:
        return dict(wanted)
    served = [hotkey for hotkey, count in wanted.items() if count][: max(0, most)]
    spare = most - len(served)
    further = sum(wanted[hotkey] - 1 for hotkey in served)
    given = dict.fromkeys(wanted, 0)
    for hotkey in served:
        share = spare * (wanted[hotkey] - 1) // max(1, further)
        given[hotkey] = 1 + share
        spare -= share
        further -= wanted[hotkey] - 1
    return given
