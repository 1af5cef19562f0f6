"""Draw held-out text that no miner can know in advance, for the loss gate and for the ranking. Blocking."""

from collections.abc import Callable
from dataclasses import dataclass

from fedgpt2.batch import Batch
from fedgpt2.data.corpus import Corpus
from fedgpt2.validator.audit.base import Picks
from fedgpt2.validator.audit.budget import GATE_TARGETS
from fedgpt2.validator.step.seed import RoundSeed

__all__ = ["Scoring", "draw_held_out", "draw_scoring"]


@dataclass(frozen=True)
class Scoring:
    """Windows of text on which the loss gate tests a step, and the loss on them before the step, in nats per token."""

    picks: Picks
    windows: Batch  # their beginnings, if they have more than 256 targets each
    train_loss: float


def draw_scoring(corpus: Corpus, seed: RoundSeed, count: int, loss: Callable[[Batch], float]) -> Scoring:
    """Draw the `count` windows on which the loss gate tests a step, and compute their `loss` before the step.

    Raises CorpusError if the text cannot be read.
    """
    picks, whole = draw_held_out(corpus, seed, count)
    windows = whole.prefix_with(GATE_TARGETS * len(whole))
    return Scoring(picks, windows, loss(windows))


def draw_held_out(corpus: Corpus, seed: RoundSeed, count: int) -> tuple[Picks, Batch]:
    """Draw windows of the score pool. A smaller `count` gives the first of the same windows. Raises CorpusError."""
    picks = corpus.score_picks(seed.key, seed.round, seed.digests, count)
    return tuple((pick.page, pick.window) for pick in picks), corpus.score_batch(picks)
