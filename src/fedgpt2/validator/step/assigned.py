"""Read the text that the orders of a round assigned, in order to check the contributions against it. Blocking."""

import logging
from collections.abc import Iterable

from fedgpt2.batch import Batch
from fedgpt2.data.corpus import Corpus
from fedgpt2.data.tokens import Tokens
from fedgpt2.errors import CorpusError, Refused
from fedgpt2.network.link.base import IssuedOrder
from fedgpt2.protocol.messages import Order
from fedgpt2.types import Hotkey

__all__ = ["assigned_batches", "assigned_targets", "assigned_texts"]

_LOGGER = logging.getLogger(__name__)


def assigned_targets(corpus: Corpus, orders: Iterable[IssuedOrder]) -> list[int]:
    """Count the targets of each order, by which its contribution is weighed. Raises CorpusError and Refused."""
    if not corpus.manifest.packed:
        return [each.tokens for each in orders]
    return [max(1, corpus.batch(each.order.assignment).n_targets) for each in orders]  # rules need weights above 0


def assigned_texts(corpus: Corpus, orders: Iterable[Order]) -> dict[Hotkey, Tokens]:
    """Return the token ids of `assigned_batches`, [n, seq_len + 1], as released ranking rules expect them."""
    return {hotkey: batch.tokens for hotkey, batch in assigned_batches(corpus, orders).items()}


def assigned_batches(corpus: Corpus, orders: Iterable[Order]) -> dict[Hotkey, Batch]:
    """Return each miner's sequences. Those that cannot be read are left out, with a warning."""
    texts = {}
    for order in orders:
        try:
            texts[Hotkey(order.receiver)] = corpus.batch(order.assignment)
        except (CorpusError, Refused) as error:
            _LOGGER.warning("%s is not audited in round %d: %s", order.receiver, order.round, error)
    return texts
