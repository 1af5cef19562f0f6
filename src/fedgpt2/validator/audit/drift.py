"""The check of a streaming miner's work log that tells skipped text from drift, for miners that keep no states.

Drift lowers a cosine alike for all tokens, and skipping does not; `coverage` tells the two apart.

Letters: d parameters, k values of a sketch, m spans of text.
"""

from collections.abc import Iterator
from typing import cast

import numpy as np
from msgspec.structs import replace
from torch import Tensor

from fedgpt2.batch import Batch
from fedgpt2.protocol.round_record import Check
from fedgpt2.protocol.work_log import Sketches
from fedgpt2.validator.audit.sketch_similarity import section_scales
from fedgpt2.validator.audit.work_logs import FACTORS, LogAudit, Sample

_MAX_GROUPS = 32  # of windows in a part that are sketched apart; each takes two of the k dimensions
_TINY = 1e-150


class DriftAudit(LogAudit):
    """The `AuditKind` that also measures `Check.coverage`, which makes a check half as costly again."""

    def _recompute(self, sample: Sample) -> tuple[Sketches, Tensor]:
        """Recompute a sample's two parts; return sketches [m, k] of them, and the plain sum of their gradients [d].

        Each sketch covers one span of text. Those of the second part are negated and scaled, so that the sketches add
        up to the difference of the parts. All sequences are cut in two at one secret place.
        """
        share = self._rng.uniform(3 / 8, 5 / 8)
        spans: list[np.ndarray] = []
        total: Tensor | None = None
        for factor, windows in _groups(sample):
            gradient = self._audited.gradient(windows)
            total = gradient.clone() if total is None else total.add_(gradient)
            whole = factor * sample.sketch(gradient)
            cut = round(share * windows.n_targets / len(windows))
            first = windows.prefix_with(cut * len(windows))
            if cut and first.n_targets < windows.n_targets:
                gradient = self._audited.gradient(first)
                beginning = factor * first.n_targets / windows.n_targets * sample.sketch(gradient)
                spans += [beginning, whole - beginning]
            else:
                spans.append(whole)
        return np.stack(spans), cast("Tensor", total)

    def _compare(self, sample: Sample, sketches: Sketches, gradient: Tensor) -> Check:
        check = super()._compare(sample, sketches, gradient)
        return replace(check, coverage=round(coverage(*sample.beside(sketches)), 3))


def _groups(sample: Sample) -> Iterator[tuple[float, Batch]]:
    """Split a sample's two parts into batches, and yield (factor, batch) for each.

    The sum of factor times gradient is the first part's mean gradient less 0.9 times the second's.
    """
    for factor, text in zip(FACTORS, sample.texts, strict=False):
        for windows in text.split(min(len(text), _MAX_GROUPS)):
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
