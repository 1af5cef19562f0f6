"""Measure whether contributions lower or raise the loss on some text, whichever way their work is audited."""

import math
from collections.abc import Callable, Sequence

from torch import Tensor

from fedgpt2.batch import Batch
from fedgpt2.types import Hotkey
from fedgpt2.validator.aggregation.gram import inner
from fedgpt2.validator.audit.interface import Submission

_SHARE = 0.005  # of the assigned tokens, for the gradient on held-out text
_TOKENS = (64, 2048)  # fewest and most


def effects(
    submissions: Sequence[Submission], gradient: Callable[[Batch], Tensor], held_out: Batch
) -> dict[Hotkey, float]:
    """Return each contribution's cosine with the gradient on held-out text; above 0, it lowers that text's loss.

    `gradient`: computes the gradient of a batch, fp32 [d].
    `held_out`: the sequences, of which only the beginnings are used: 64 to 2,048 tokens in all.
    """
    tokens = _SHARE * sum(each.tokens for each in submissions)
    length = math.ceil(min(_TOKENS[1], max(_TOKENS[0], tokens)) / len(held_out))
    return cosines(submissions, gradient(held_out.prefix_with(length * len(held_out))))


def cosines(submissions: Sequence[Submission], gradient: Tensor) -> dict[Hotkey, float]:
    """Return the cosine of each contribution with `gradient`, fp32 [d], rounded to four decimals.

    A miner is left out if either vector is zero or not finite.
    """
    square, *products = inner([gradient, *(each.values for each in submissions)], 1)[0]
    found = {}
    for each, product in zip(submissions, products, strict=True):
        lengths = each.norm * math.sqrt(square)
        if 0.0 < lengths < math.inf and math.isfinite(product):
            found[each.hotkey] = round(min(1.0, max(-1.0, float(product / lengths))), 4)
    return found
