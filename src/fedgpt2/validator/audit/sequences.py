"""Read the sequences on which a round is checked. Blocking.

Audits recompute the sequences that the orders assigned. The loss gate and the ranking measure on held-out ones, which
no miner can know in advance.
"""

import logging
from collections.abc import Callable, Iterable
from dataclasses import dataclass

import numpy as np

from fedgpt2.batch import Batch
from fedgpt2.data.dataset import DataSet
from fedgpt2.errors import CorpusError, Refused
from fedgpt2.model.tokenizer.interface import Tokens
from fedgpt2.network.link.interface import IssuedOrder
from fedgpt2.protocol.messages import Order
from fedgpt2.types import Hotkey
from fedgpt2.validator.audit.budget import GATE_TARGETS
from fedgpt2.validator.audit.interface import Picks
from fedgpt2.validator.audit.round_seed import RoundSeed

_LOGGER = logging.getLogger(__name__)


def assigned_targets(corpus: DataSet, orders: Iterable[IssuedOrder]) -> list[int]:
    """Return each order's number of target tokens, at least 1, by which its contribution is weighed.

    Raises CorpusError and Refused.
    """
    if not corpus.manifest.packed:
        return [each.tokens for each in orders]
    return [max(1, corpus.batch(each.order.assignment).n_targets) for each in orders]  # rules need weights above 0


def assigned_texts(corpus: DataSet, orders: Iterable[Order]) -> dict[Hotkey, Tokens]:
    """Return the token ids that each miner's order assigned; unreadable ones are left out."""
    return {hotkey: _read_tokens(batch) for hotkey, batch in assigned_batches(corpus, orders).items()}


def _read_tokens(batch: Batch) -> Tokens:
    """Return the tokens, [n, l]; with long sequences, all in one row, without the padding that these cause."""
    if not batch.usual:
        return batch.tokens
    return batch.tokens[np.arange(batch.seq_len + 1) <= batch.lengths[:, None]][None]


def assigned_batches(corpus: DataSet, orders: Iterable[Order]) -> dict[Hotkey, Batch]:
    """Return each miner's sequences. Those that cannot be read are left out, with a warning."""
    texts = {}
    for order in orders:
        try:
            texts[Hotkey(order.receiver)] = corpus.batch(order.assignment)
        except (CorpusError, Refused) as error:
            _LOGGER.warning("%s is not audited in round %d: %s", order.receiver, order.round, error)
    return texts


@dataclass(frozen=True)
class Scoring:
    """Windows of text on which the loss gate tests a step, and the loss on them before the step, in nats per token."""

    picks: Picks
    windows: Batch  # their beginnings, if they have more than 256 targets each
    train_loss: float


def draw_scoring(corpus: DataSet, seed: RoundSeed, count: int, loss: Callable[[Batch], float]) -> Scoring:
    """Draw the `count` windows on which the loss gate tests a step, and compute their `loss` before the step.

    Raises CorpusError if the text cannot be read.
    """
    picks, whole = draw_held_out(corpus, seed, count)
    windows = whole.prefix_with(GATE_TARGETS * len(whole))
    return Scoring(picks, windows, loss(windows))


def draw_held_out(corpus: DataSet, seed: RoundSeed, count: int) -> tuple[Picks, Batch]:
    """Draw up to `count` secret held-out sequences; return their positions in the corpus, and their batch.

    A smaller `count` gives the first of the same sequences. Raises CorpusError.
    """
    picks = corpus.score_picks(seed.key, seed.round, seed.digests, count)
    return tuple((pick.page, pick.window) for pick in picks), corpus.score_batch(picks)
