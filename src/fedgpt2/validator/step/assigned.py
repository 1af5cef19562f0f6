"""Read the text that the orders of a round assigned, in order to check the contributions against it. Blocking."""

import logging
from collections.abc import Iterable

from fedgpt2.data.corpus import Corpus
from fedgpt2.data.tokens import Tokens
from fedgpt2.errors import CorpusError, Refused
from fedgpt2.protocol.messages import Order
from fedgpt2.types import Hotkey

__all__ = ["assigned_texts"]

_LOGGER = logging.getLogger(__name__)


def assigned_texts(corpus: Corpus, orders: Iterable[Order]) -> dict[Hotkey, Tokens]:
    """Return each miner's windows, [n, seq_len + 1]. Those that cannot be read are left out, with a warning."""
    texts = {}
    for order in orders:
        try:
            texts[Hotkey(order.receiver)] = corpus.windows(order.assignment)
        except (CorpusError, Refused) as error:
            _LOGGER.warning("%s is not audited in round %d: %s", order.receiver, order.round, error)
    return texts
