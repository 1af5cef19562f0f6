"""Tell from the records of a finished run whether it has learnt anything, and if not, which setting is likely wrong."""

from collections import Counter
from collections.abc import Iterable
from statistics import fmean

from fedgpt2.protocol.round_record import RoundRecord
from fedgpt2.reporting.observe.formatting import loss, many
from fedgpt2.validator.step.update import SkipReason

_ROUNDING = 1e-5  # nats; a held-out loss that moves less has not moved
_KNOWN = 0.1  # nats; with a lower loss, the model knows the held-out rows, and has nothing left to gain on them
_TRIAL_STEPS, _TRIAL_RISE = 10, 1.1  # in so few steps, the loss may rise by this factor with the right settings
_IDLE_RATE = 1e-6  # a few steps with this learning rate change next to nothing
_TOO_HIGH = "The learning rate is likely too high: use a lower --optimizer.lr or leave it out, in another --run.dir"
_TOO_LOW = "The learning rate is likely too low: use a higher --optimizer.lr or leave it out, in another --run.dir"
_TOO_FEW = (
    "Too few miners gave usable work: use more, or --aggregation.rule mean if you trust all, in another --run.dir"
)


def fallen_training_loss(records: Iterable[RoundRecord]) -> tuple[float, float] | None:
    """Return the training loss at the start of a run and in the last quarter of its steps if it fell; else None.

    A few held-out rows may not show what such a run has learnt, as when rows were added to data that it knew. Its first
    batch may then hold only known rows, so the mean of the first half counts too, unless that has diverged.
    """
    losses = []
    initial = 0.0  # the validation loss before the first step
    for record in records:
        initial = record.initial_val_loss or initial
        if record.applied and record.learning_rate > _IDLE_RATE and record.train_loss is not None:
            losses.append(record.train_loss)
    if len(losses) < 2:
        return None
    first_half = fmean(losses[: len(losses) // 2])
    start = max(losses[0], min(first_half, initial))
    end = fmean(losses[-max(1, len(losses) // 4) :])
    return (start, end) if end < start else None


def why_nothing_learnt(records: Iterable[RoundRecord]) -> str | None:
    """Return the finding and advice if a run took no step, or its held-out loss was never below the first; else None.

    `records`: all rounds from the first. Those after the first lower loss are not read. A trial of a few steps may
    end at or a little above its first loss, unless the loss gate objected to most of them.
    """
    first: float | None = None
    lowest: float | None = None
    skipped: Counter[str | None] = Counter()
    steps = halved = 0
    highest_rate = 0.0
    for record in records:
        steps += record.applied
        highest_rate = max(highest_rate, record.learning_rate)
        halved += record.reason == SkipReason.HALVED
        if not record.applied:
            skipped[record.reason] += 1
        if first is None:
            first = record.initial_val_loss
        if first is None or record.val_loss is None or not steps:
            continue
        if record.val_loss < max(first - _ROUNDING, _KNOWN):
            return None
        lowest = record.val_loss if lowest is None else min(lowest, record.val_loss)

    if skipped and not steps:
        advice = _TOO_FEW if 2 * skipped[SkipReason.TOO_FEW] > skipped.total() else _TOO_HIGH
        return f"the run learnt nothing: no step was taken in {many(skipped.total(), 'round')}. {advice}"
    if first is None or lowest is None:
        return None  # nothing was measured
    has_risen = lowest > first + _ROUNDING
    full_steps = steps - halved
    is_trial = steps <= _TRIAL_STEPS and full_steps >= halved + skipped[SkipReason.LOSS_GATE]
    could_move = has_risen or highest_rate > _IDLE_RATE  # the effects of a few real steps may cancel by chance
    if could_move and is_trial and lowest < _TRIAL_RISE * first:
        return None
    advice = _TOO_HIGH if has_risen else _TOO_LOW
    return (
        f"the run learnt nothing: its validation loss began at {loss(first)}, and was {loss(lowest)} at best. {advice}"
    )
