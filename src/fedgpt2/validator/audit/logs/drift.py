"""The check of a work log that tells skipped text from drift, for rounds whose ranking estimates amounts of work.

Drift lowers a cosine alike for all tokens, and skipping does not; `coverage` tells the two apart. Under local steps
without streaming, a dense answer also says where the steps ended, so a part is recomputed on the straight line to
there. Drift grows with the steps, so all miners are then checked after equally many.

Letters: d parameters, k values of a sketch, m spans of text.
"""

from collections.abc import Iterator
from functools import cached_property
from typing import cast

import numpy as np
from msgspec.structs import replace
from torch import Tensor

from fedgpt2.batch import Batch
from fedgpt2.protocol.messages import Order
from fedgpt2.protocol.round_record import Check
from fedgpt2.protocol.work_log import LogRequest, Sketches, log_request
from fedgpt2.training import codec
from fedgpt2.training.algorithms import algorithm_of_order
from fedgpt2.validator.audit.logs.checks import FACTORS, LogAudit, Sample
from fedgpt2.validator.audit.logs.compare import section_scales

__all__ = ["DriftAudit", "coverage"]

_MAX_GROUPS = 32  # of windows in a part that are sketched apart; each takes two of the k dimensions
_LONGEST = 2.0  # times the usual norm; a longer answer could lead to weights at which gradients are cheap
_TINY = 1e-150


class DriftAudit(LogAudit):
    """The `AuditKind` that also measures `Check.coverage`, which makes a check half as costly again."""

    @cached_property
    def _common_position(self) -> float:
        """A random number from 0 to 1, drawn once a round: how far into each order the checked part lies."""
        return self._rng.random()

    def _position(self, order: Order, count: int) -> int:
        algorithm = algorithm_of_order(order)
        if algorithm.is_gradient or algorithm.unsent_steps(order):
            return super()._position(order, count)
        return int(self._common_position * count)

    def _moved(self, sample: Sample) -> float:
        """Estimate which share, 0 to 1, of its weight change a miner had made when it began the first checked part.

        The check is computed at weights that are moved so far. It is 0 for a gradient, which has no steps, and for a
        sparse answer, which says too little about them.
        """
        submission = sample.submission
        order = submission.order
        if codec.sparse(order.answer_codecs[0]):
            return 0.0
        part = cast("LogRequest", log_request(order)).parts(order.n_windows)[sample.parts[0]]
        before: int = part.start - part.start % algorithm_of_order(order).step_windows(order)
        longest = _LONGEST * self._usual_norm
        clipping = longest / submission.norm if submission.norm > longest else 1.0
        return clipping * before / order.n_windows

    def _gradient(self, sample: Sample, windows: Batch) -> Tensor:
        moved = self._moved(sample)
        if moved and self._audited.gradient_along:
            return self._audited.gradient_along(sample.submission.values.to_dense(), moved, windows)
        return self._audited.gradient(windows)

    def _recompute(self, sample: Sample) -> tuple[Sketches, Tensor]:
        """Recompute a sample's two parts; return sketches [m, k] of them, and the plain sum of their gradients [d].

        Each sketch covers one span of text. Those of the second part are negated and scaled, so that the sketches add
        up to the difference of the parts. If the miner had other weights, all sequences are cut in two at one secret
        place.
        """
        share = self._rng.uniform(3 / 8, 5 / 8) if sample.steps else 0.0
        spans: list[np.ndarray] = []
        total: Tensor | None = None
        for factor, windows in _groups(sample):
            gradient = self._gradient(sample, windows)
            total = gradient.clone() if total is None else total.add_(gradient)
            whole = factor * sample.sketch(gradient)
            cut = round(share * windows.n_targets / len(windows))
            first = windows.prefix_with(cut * len(windows))
            if cut and first.n_targets < windows.n_targets:
                gradient = self._gradient(sample, first)
                beginning = factor * first.n_targets / windows.n_targets * sample.sketch(gradient)
                spans += [beginning, whole - beginning]
            else:
                spans.append(whole)
        total = cast("Tensor", total)
        if self._moved(sample):  # answers are judged at the order's weights
            total.copy_(self._audited.gradient(sample.texts[0]))
        return np.stack(spans), total

    def _compare(self, sample: Sample, sketches: Sketches, gradient: Tensor) -> Check:
        check = super()._compare(sample, sketches, gradient)
        steps = 1 if self._moved(sample) else check.steps
        return replace(check, steps=steps, coverage=round(coverage(*sample.beside(sketches)), 3))


def _groups(sample: Sample) -> Iterator[tuple[float, Batch]]:
    """Split a sample's two parts into batches, and yield (factor, batch) for each.

    The sum of factor times gradient is the first part's mean gradient less 0.9 times the second's.
    """
    for factor, text in zip(FACTORS, sample.texts, strict=False):
        for windows in text.split(min(len(text), _MAX_GROUPS) if sample.steps else 1):
            yield factor * windows.n_targets / max(1, text.n_targets), windows


def coverage(claimed: Sketches, spans: Sketches) -> float:
    """Estimate the share of the text that went into a sketch [k], from the true sketches of all its `spans` [m, k].

    It is the variance of `claimed` that the sum of the spans explains, divided by what their best combination explains
    (the adjusted R² of a least-squares fit). Whatever no span explains, such as the drift of weights, cancels.
    """
    units = section_scales(spans.sum(0))
    ours = spans * units
    theirs = claimed * section_scales(claimed) * (units > 0)
    by_sum = _explained(theirs, ours.sum(0, keepdims=True))
    by_spans = _explained(theirs, ours)
    by_chance = (float(theirs @ theirs) - by_spans) * (len(spans) - 1) / (len(claimed) - len(spans))
    return float(by_sum / max(by_spans - by_chance, by_sum, _TINY))


def _explained(vector: Sketches, rows: Sketches) -> float:
    """Return the squared norm of the projection of `vector` [k] on the span of `rows` [m, k]."""
    coefficients, *_ = np.linalg.lstsq(rows.T, vector)
    return float(np.square(coefficients @ rows).sum())
