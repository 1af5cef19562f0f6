"""The training data that the miners of a round can get. Blocking; raises CorpusError if it cannot be read.

Miners that can read epochs share the sequences of the epoch. A minimal miner has only the pages of its slot, which
may repeat sequences of the others.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from fedgpt2.data.corpus import Corpus
from fedgpt2.data.sampler import EpochSampler, SlotSampler
from fedgpt2.protocol.deal import Deal, Deck
from fedgpt2.types import Hotkey


@dataclass(frozen=True)
class Supply:
    """The data of the miners with these `slots`. Amounts are numbers of sequences."""

    corpus: Corpus
    slots: Mapping[Hotkey, int]
    dealt_to: Collection[Hotkey] = ()  # the miners that get sequences of the epoch
    failed: Sequence[Hotkey] = ()  # see `Workload.failed`

    def available(self, number: int, wanted: Mapping[Hotkey, int], left: int | None = None) -> dict[Hotkey, int]:
        """Return the number of its `wanted` sequences that each miner can get in round `number`.

        `left`: the sequences until the end of the run's last epoch; None if epochs do not end the run.
        """
        # If there are fewer sequences than miners, one that fails must not get them again and again.
        places = {hotkey: place for place, hotkey in enumerate(self.failed)}
        queue = sorted(wanted, key=lambda hotkey: (places.get(hotkey, -1), self.slots[hotkey]))
        by_slot = {self.slots[hotkey]: count for hotkey, count in wanted.items() if hotkey not in self.dealt_to}
        by_epoch = {self.slots[hotkey]: wanted[hotkey] for hotkey in queue if hotkey in self.dealt_to}
        found = SlotSampler(self.corpus).available(number, by_slot)
        found |= EpochSampler(self.corpus).available(by_epoch, left)
        return {hotkey: found[self.slots[hotkey]] for hotkey in wanted}

    def deal(self, deck: Deck, windows: Mapping[Hotkey, int], ahead: Mapping[Hotkey, int]) -> Deal | None:
        """Draw the next sequences of the epoch for a round's orders; None if no miner gets any.

        `deck`: the sequences that are not yet given out.
        `windows`: how many each miner gets now.
        `ahead`: how many are reserved for its next order.
        """
        wanted = {self.slots[hotkey]: count for hotkey, count in windows.items() if count and hotkey in self.dealt_to}
        named = {self.slots[hotkey]: count for hotkey, count in ahead.items()}
        return self.corpus.deal(deck, wanted, named) if wanted else None
