"""Check a streaming miner exactly: draw a local step, and recompute it at the weights that the miner's log names.

Two pieces of the step are compared with their sketches in the log (`protocol.work_log`). The gradients of all text have
a direction in common, which a miner could guess without the work. So each piece is compared after most of its
projection on the other's gradient is taken out. If the step has only one piece, the other is one of another step, and
serves only for that.

A cheat could also choose weights at which gradients are cheap, such as those of a network that ignores its input. The
reach does not rule these out, but they predict the text badly, which `loss_rise` shows.

`open_checks` holds a drawn step until its weights have arrived, and `validator.exact_checks` calls both in a round.
`ranking.verified.credit` says why such rare checks are enough.

Letters: d parameters, f = 256 values of a folded sketch.
"""

import math
from bisect import bisect_right
from collections.abc import Callable, Iterable, Mapping
from typing import NamedTuple

import numpy as np
from torch import Tensor

from fedgpt2.batch import Batch
from fedgpt2.protocol.messages import Order
from fedgpt2.protocol.pay import Draw
from fedgpt2.protocol.step_log import (
    StepLog,
    folded,
    pieces_of,
)
from fedgpt2.protocol.work_log import LogRequest, Sketches
from fedgpt2.training.gradient.sketch import Sketcher
from fedgpt2.types import Hotkey
from fedgpt2.validator.admitted_gradient import AdmittedGradient
from fedgpt2.validator.audit.short_answers import varied_rows
from fedgpt2.validator.audit.sketch_similarity import cosine, without
from fedgpt2.validator.ranking.verified.credit import covered_chance

_REMOVED = 0.9  # of the projection; with all of it, two equal texts would leave only rounding errors
_LOSS_TOKENS = 1024  # on which the two losses are compared, or one sequence
_MAX_RISE = 100.0  # stands for a loss that is not finite


class DrawnStep(NamedTuple):
    """One step of an answer, and what the answer's log says."""

    order: Order
    request: LogRequest
    log: StepLog
    step: int  # index in `log.steps`


class Recomputed(NamedTuple):
    """The result of an exact check."""

    cosine: float  # the lower one of the two pieces
    short_answers: bool  # as in `Check`


def draw_steps(admitted: Iterable[AdmittedGradient], collateral: Mapping[Hotkey, float], seed: int) -> tuple[Draw, ...]:
    """Draw for each contribution with a log of steps whether it is checked, and if so the step of a random sequence.

    `collateral`: what each miner can lose beside its order; see `covered_chance`.
    `seed`: the round's secret.
    """
    rng = np.random.default_rng(seed)
    draws = []
    for each in sorted(admitted, key=lambda each: each.hotkey):
        # Each has its own luck. Open checks hold credit back, and a payout must not be left to the few without one.
        luck, place = rng.random(2)
        if each.steps and luck < covered_chance(each.issued.tokens, collateral.get(each.hotkey, 0.0)):
            ends = [step.end for step in each.steps.steps]
            index = bisect_right(ends, place * ends[-1])
            draws.append(Draw(each.hotkey, index, each.steps.steps[index].state))
    return tuple(draws)


def recompute(
    drawn: DrawnStep,
    text: Batch,
    gradient: Callable[[Batch], Tensor],
    held_out: Callable[[], Batch],
    rng: np.random.Generator,
) -> Recomputed:
    """Compare up to two random pieces of a step with its log. Blocking.

    `drawn`: the step.
    `text`: all sequences of its order.
    `gradient`: computes that of some sequences at the step's weights, fp32 [d]; it may hold NaN.
    `held_out`: returns other text, for an order with only one piece.
    `rng`: secret.
    """
    steps = drawn.log.steps
    start = steps[drawn.step - 1].end if drawn.step else 0
    pieces = pieces_of(drawn.request, steps)
    usable = [index for index, piece in enumerate(pieces) if text[piece].n_targets]
    of_step = [index for index in usable if start <= pieces[index].start < steps[drawn.step].end]
    if not of_step:  # there was nothing to compute
        return Recomputed(1.0, short_answers=False)

    # by their sequences, so that a miner gains nothing by cutting off small pieces
    sizes = np.array([len(text[pieces[index]]) for index in of_step])
    checked = rng.choice(of_step, min(2, len(of_step)), replace=False, p=sizes / sizes.sum()).tolist()
    texts = [text[pieces[index]] for index in checked]
    short_answers = not all(varied_rows(each).any() for each in texts)
    if len(checked) == 1:
        others = [index for index in usable if index not in checked]
        texts.append(text[pieces[rng.choice(others)]] if others else held_out())

    sketcher = Sketcher(drawn.request.seed, drawn.order.round)
    sketches = [sketcher(gradient(each)).cpu().double().nan_to_num(posinf=0.0, neginf=0.0).numpy() for each in texts]
    true = folded(np.stack(sketches))
    cosines = [
        _agreement(drawn.log.sketches[index], true[place], true[1 - place]) for place, index in enumerate(checked)
    ]
    return Recomputed(round(min(cosines), 4), short_answers)


def loss_rise(
    drawn: DrawnStep, text: Batch, loss: Callable[[Batch], float], base_loss: Callable[[Batch], float]
) -> float:
    """Return by how many nats a token the weights of a step predict its text worse than the broadcast ones. Blocking.

    `drawn`: the step.
    `text`: all sequences of its order. Those of the step come first, then later ones, and last those that the miner
    has trained on. Short answers are left out, because their loss changes with every step.
    `loss`, `base_loss`: of some sequences, at the step's weights and at the broadcast weights that it names.
    """
    start = drawn.log.steps[drawn.step - 1].end if drawn.step else 0
    rows = np.roll(np.arange(len(text)), -start)
    rows = rows[varied_rows(text)[rows]][: max(1, _LOSS_TOKENS // text.usual_len)]
    if not len(rows):
        return 0.0
    rise = loss(text[rows]) - base_loss(text[rows])
    return round(min(rise, _MAX_RISE), 3) if math.isfinite(rise) else _MAX_RISE


def _agreement(claimed: Sketches, true: Sketches, other: Sketches) -> float:
    """Return the cosine of a `claimed` and a `true` sketch [f], apart from what they share with an `other` one."""
    both = np.stack([claimed, true])
    rest = _REMOVED * without(both, other[None]) + (1 - _REMOVED) * both
    return cosine(rest[0], rest[1])
