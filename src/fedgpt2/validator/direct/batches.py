"""The batch and the learning rate of each step of a direct round. Blocking: it reads the data.

Both follow from the steps before it. So the weights do not depend on how the steps are
divided into rounds, which varies with the speed of the machine.
"""

import threading

from fedgpt2.batch import Batch
from fedgpt2.config import ValidatorConfig
from fedgpt2.data.corpus import Corpus
from fedgpt2.errors import EmptyShareError
from fedgpt2.protocol.deal import Deal, Deck
from fedgpt2.validator.plan.planner import FIRST_WINDOWS
from fedgpt2.validator.plan.schedule import Position, evaluation_due, round_tokens

__all__ = ["ends_round", "read_batch", "read_by_slots", "step_windows"]


def step_windows(config: ValidatorConfig, seq_len: int, step: int, before: int) -> int:
    """Return the number of sequences in `step`, counted from 1, after `before` tokens."""
    left = -((before - config.tokens) // seq_len)
    if config.data.windows:
        return min(config.data.windows, left) if config.epochs else config.data.windows
    windows = max(1, round_tokens(config, before) // seq_len)
    if step <= windows.bit_length():  # it doubles as a new miner's orders do, so a slow device shows a first step soon
        windows = min(windows, FIRST_WINDOWS << (step - 1))
    if config.tokens:
        windows = min(windows, left)
    return windows


def read_batch(corpus: Corpus, deck: Deck, windows: int, stop: threading.Event | None = None) -> tuple[Batch, Deal]:
    """Read the next `windows` sequences of `deck`, but at most an epoch. They are dealt to the last slot.

    Raises CorpusError, and Refused(cancelled) if `stop` ends a download.
    """
    slot = corpus.manifest.max_slots - 1
    if corpus.manifest.buffers == 1:
        windows = min(windows, max(1, corpus.epochs.size(0, stop)))
    deal = corpus.deal(deck, {slot: windows}, stop=stop)
    return corpus.sequences(deal.orders[slot], stop), deal


def read_by_slots(corpus: Corpus, step: int, windows: int, stop: threading.Event | None = None) -> Batch:
    """Read at most `windows` sequences for `step` of a run that began before data scheme 4.

    They are those that the last slot would have in the round with the step's number. Miners get the first slots, so
    they do not repeat this data when they join. If the slot has too few sequences, the slots before it add theirs.
    Raises CorpusError, and Refused(cancelled) if `stop` ends a download.
    """
    parts: list[Batch] = []
    missing = windows
    for slot in reversed(range(corpus.manifest.max_slots)):
        try:
            share = corpus.assign(step, slot, missing, stop)
        except EmptyShareError:
            if slot == 0 and not parts:
                raise
            continue
        corpus.prefetch_next(step, [slot], missing)
        parts.append(corpus.batch(share))
        missing -= share.n_windows
        if not missing:
            break
    return Batch.join(parts)


def ends_round(config: ValidatorConfig, step: Position, first_pass: int) -> bool:
    """Whether a round must end with this step, however little time it has taken.

    A setting that counts rounds was chosen for rounds of one step, so rounds stay that short while it has an effect.
    For `first_pass`, see `evaluation_due`.
    """
    counts_rounds = config.rounds or config.optimizer.horizon or config.run.eval_every or config.checkpoint.every
    is_warming_up = step.round <= config.optimizer.warmup
    return bool(counts_rounds or config.data.windows or is_warming_up or evaluation_due(config, step, first_pass))
