"""Check that a leader has given out the sequences of an epoch by the rule."""

import logging

from fedgpt2.data.corpus import Corpus
from fedgpt2.data.dealing import deal
from fedgpt2.errors import CorpusError
from fedgpt2.protocol.deal import Deal, Deck, count_sequences
from fedgpt2.protocol.round_record import RoundRecord
from fedgpt2.run.ledger.ledger import Ledger
from fedgpt2.validator.followers.signed_round import Finding

_LOGGER = logging.getLogger(__name__)


class _SkippedBufferError(Exception):
    """The rule takes sequences from a buffer that the stated deal does not use."""


def check_deal(record: RoundRecord, deck: Deck, corpus: Corpus, ledger: Ledger) -> list[Finding]:
    """Compare the deal of the next round with the one that follows from `deck`, which the `ledger`'s rounds left.

    A deal gives out the sequences of an epoch by the rule of `data.dealing`. Checking it takes the earlier records and
    the data set, which evidence does not hold, so a finding is only the follower's word. Blocking.
    """
    if not record.deal:
        return []
    # Only a deal states what is left of the epoch, so after a round without one, two validators' decks may differ.
    previous = next(ledger.newest(), None)
    if previous is not None and not previous.deal:
        return []
    try:
        if corpus.manifest.shuffled and _dealt_again(record.deal, deck, corpus) == record.deal:
            corpus.prefetch_buffers(record.deal.rest.unread)
            return []
    except CorpusError as error:
        _LOGGER.warning("the sequences of round %d are not checked: %s", record.round, error)
        return []
    return [Finding("wrong_data", "its deal does not follow from the records before it", proof=False)]


def _dealt_again(stated: Deal, deck: Deck, corpus: Corpus) -> Deal | None:
    """Deal the amounts of `stated` from `deck`; None if that needs other buffers. Raises CorpusError."""
    wanted = {slot: count_sequences(ranges) for slot, ranges in stated.orders.items()}
    ahead = {slot: count_sequences(ranges) for slot, ranges in stated.rest.reserved.items()}
    used = {each.buffer for ranges in (*stated.orders.values(), *stated.rest.reserved.values()) for each in ranges}

    def size(buffer: int) -> int:
        sequences = corpus.size(buffer)
        if sequences and buffer not in used:  # else one huge amount would make this validator read without end
            raise _SkippedBufferError
        return sequences

    try:
        return deal(deck, wanted, ahead, buffers=corpus.manifest.buffers, size=size)
    except _SkippedBufferError:
        return None
