"""Draw two secret parts of a miner's work log, recompute them, and compare the difference of their sketches.

In the difference, what all text shares cancels; that much could be had without the assigned text. The two parts'
gradient also shows whether the answers of the round are worth anything. studies/work-logs.md has the measurements.

Under local steps, the validator lacks the weights at which a part was computed. A dense answer says where the steps
ended, so the part is recomputed on the straight line to there. A fragment says too little for that; such parts are
recomputed at the broadcast weights. The ranking compares each miner's drift with that of the others, and drift grows
with the learning rate and the steps. So all miners are checked in the same rounds, and if their steps began at the same
weights, after equally many.

Under a loss mask, a part may have a few targets, such as the word "no", and oppose an honest answer that mostly learns
"yes". The worth of an answer is then measured on a third part, which by the log is most like the whole order.

Letters: d parameters, k values of a sketch, m spans of text.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cache, cached_property
from statistics import median_low
from typing import cast

import numpy as np
from msgspec import UNSET
from torch import Tensor

from fedgpt2.batch import Batch
from fedgpt2.protocol.messages import Order
from fedgpt2.protocol.round_record import Check
from fedgpt2.protocol.work_log import LogRequest, Sketches, log_request
from fedgpt2.training import codec
from fedgpt2.training.algorithms import algorithm_of_order
from fedgpt2.training.gradient.sketch import Sketcher
from fedgpt2.validator.admitted import AdmittedGradient
from fedgpt2.validator.aggregation.gram import norm
from fedgpt2.validator.audit.base import AuditedRound, Findings, Submission
from fedgpt2.validator.audit.effects import cosines
from fedgpt2.validator.audit.logs.compare import cosine, coverage, most_typical, without
from fedgpt2.validator.audit.logs.short_answers import varied_rows

__all__ = ["LogAudit", "check_tokens", "is_exact", "usual_chance"]

_COST = 0.01  # share of a miner's tokens that checks recompute
_MIN_CHANCE = 0.1  # of a check in a round, however few parts an order has
_FACTORS = (1.0, -0.9)  # of the two parts; with -1, two equal texts would leave only rounding errors
_MAX_GROUPS = 32  # of windows in a part that are sketched apart; each takes two of the k dimensions
_LONGEST = 2.0  # times the usual norm; a longer answer could lead to weights at which gradients are cheap
_SHORTEST = 0.05  # an answer with less than this share of the usual norm is worth that much less


@dataclass(frozen=True)
class _Sample:
    """What is checked of one contribution."""

    submission: Submission
    chance: float
    sketcher: Sketcher
    parts: Sequence[int]  # two, unless the log has only one
    texts: Sequence[Batch]
    claimed: Sketches
    others: Sketches  # the rest of the log
    steps: int  # see `Check`
    moved: float  # the share of the answer by which the weights are moved for the check
    typical: Batch | None  # under a loss mask, the part on which the answer is judged


def usual_chance(parts: int) -> float:
    """Return the probability that a round checks a work log with `parts` parts, if its miner is not in doubt."""
    return max(_MIN_CHANCE, _COST * parts / len(_FACTORS))


def check_tokens(tokens: int, parts: int) -> float:
    """Return how many of an order's `tokens` a check recomputes: those of two of the `parts` of its work log."""
    return tokens * min(1.0, len(_FACTORS) / parts)


def is_exact(gradient: AdmittedGradient) -> bool:
    """Whether the validator can recompute every part of a contribution at the very weights that its miner had."""
    order = gradient.issued.order
    request = log_request(order)
    if request is None:
        return False
    return gradient.steps is not None or (algorithm_of_order(order).is_gradient and not request.early)


class LogAudit:
    """The `AuditKind` for contributions with a work log."""

    def __init__(self, audited: AuditedRound, rng: np.random.Generator) -> None:
        self._audited = audited
        self._rng = rng
        self._sketcher = cache(Sketcher)  # the orders of a round have the same signs
        self._usual_norm = median_low(each.norm for each in audited.submissions)
        self._samples: list[_Sample] = []

    @cached_property
    def _common_draw(self) -> float:
        return self._rng.random()

    @cached_property
    def _common_position(self) -> float:
        """A random number from 0 to 1, drawn once a round: how far into each order the checked part lies."""
        return self._rng.random()

    def accepts(self, submission: Submission) -> bool:
        """Whether the contribution has a work log."""
        return submission.log is not None

    def add(self, submission: Submission, tokens: int, drawn: float) -> None:
        """Decide at random whether a contribution's work log is checked, and if so queue two of its parts.

        Nothing is queued if its data cannot be read.
        `tokens`: how many to recompute on average; 0: about 1 % of the order. A host's budget overrides it.
        `drawn`: the probability with which the round has chosen this miner for an audit, for the record.
        """
        order = submission.order
        log = submission.log
        request = log_request(submission.order)
        if log is None or request is None:
            return
        chance = submission.budgeted_chance
        if chance is None:
            wanted = tokens / check_tokens(submission.tokens, len(log)) or usual_chance(len(log))
            chance = max(submission.chance, wanted)
        chance = min(1.0, chance)
        algorithm = algorithm_of_order(order)
        draw = self._rng.random() if algorithm.is_gradient else self._common_draw
        text = self._audited.assigned(order) if draw < chance else None
        if text is None:
            return
        parts = request.parts(order.n_windows)
        steps = [_steps_away(order, request, part) for part in parts]
        weights = np.array([text[part].weight for part in parts])
        part_of_row = np.arange(len(text)) // request.windows
        can_be_checked = np.where(np.take(steps, part_of_row), varied_rows(text), text.loss_mask.any(1))
        if not can_be_checked.any():
            return
        usable = part_of_row[can_be_checked]
        if algorithm.is_gradient or algorithm.unsent_steps(order):
            first = usable[self._rng.integers(len(usable))]
        else:
            first = usable[int(self._common_position * len(usable))]
        pair = self._pair(int(first), usable, steps)
        moved = self._moved(submission, parts[pair[0]])
        sample = _Sample(
            submission=submission,
            chance=chance * drawn,
            sketcher=self._sketcher(request.seed, order.round),
            parts=pair,
            texts=[text[parts[i]] for i in pair],
            claimed=log[pair],
            others=np.delete(log, pair, axis=0),
            steps=1 if moved else max(steps[i] for i in pair),
            moved=moved,
            typical=text[parts[most_typical(log, weights)]] if text.is_masked else None,
        )
        self._samples.append(sample)

    def check(self) -> Findings:
        """Recompute the queued parts of the work logs, and return how well each miner's claims match.

        The findings also hold the cosine of every other contribution with the last recomputed gradient, whose text
        those miners have not seen.
        """
        if not self._samples:
            return Findings()
        checks = []
        for sample in self._samples:
            spans, gradient = self._recompute(sample)
            if sample.moved:  # answers are judged at the order's weights
                gradient.copy_(self._audited.gradient(sample.texts[0]))
            checks.append(self._compare(sample, spans, gradient))
        others = [each for each in self._audited.submissions if each is not self._samples[-1].submission]
        others.sort(key=lambda each: each.hotkey)
        return Findings(checks=tuple(checks), effects=cosines(others, gradient))

    def _moved(self, submission: Submission, part: slice) -> float:
        """Estimate which share, 0 to 1, of its weight change a miner had made when it began the sequences `part`.

        The check is computed at weights that are moved so far. It is 0 for a gradient, which has no steps, and for a
        sparse answer, which says too little about them.
        """
        order = submission.order
        if codec.needs_feedback(codec.get(order.answer_codecs[0], "gradient")):
            return 0.0
        before: int = part.start - part.start % algorithm_of_order(order).step_windows(order)
        longest = _LONGEST * self._usual_norm
        clipping = longest / submission.norm if submission.norm > longest else 1.0
        return clipping * before / order.n_windows

    def _gradient(self, sample: _Sample, windows: Batch) -> Tensor:
        if sample.moved and self._audited.gradient_along:
            return self._audited.gradient_along(sample.submission.values.to_dense(), sample.moved, windows)
        return self._audited.gradient(windows)

    def _pair(self, first: int, usable: np.ndarray, steps: Sequence[int]) -> list[int]:
        """Return the indices of the parts of a log to check: `first`, and the one computed at the nearest weights.

        `usable`: the indices of the parts that can be checked; if there is no other, only `first` is returned.
        `steps`: for each part, how many optimizer steps may lie between its weights and the order's.
        """
        others = [int(i) for i in self._rng.permutation(len(steps)) if i != first and i in usable]
        others.sort(key=lambda i: (abs(steps[i] - steps[first]), abs(i - first) if steps[first] else 0))
        return [first, *others[:1]]

    def _recompute(self, sample: _Sample) -> tuple[Sketches, Tensor]:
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
            whole = factor * _on_host(sample.sketcher(gradient))
            cut = round(share * windows.n_targets / len(windows))
            first = windows.prefix_with(cut * len(windows))
            if cut and first.n_targets < windows.n_targets:
                gradient = self._gradient(sample, first)
                beginning = factor * first.n_targets / windows.n_targets * _on_host(sample.sketcher(gradient))
                spans += [beginning, whole - beginning]
            else:
                spans.append(whole)
        return np.stack(spans), cast("Tensor", total)

    def _compare(self, sample: _Sample, spans: Sketches, gradient: Tensor) -> Check:
        submission = sample.submission
        claimed = np.dot(_FACTORS[: len(sample.parts)], sample.claimed)
        if sample.steps and len(sample.others):
            # what all text shares changes with the weights, so it does not cancel; the other parts show it
            rest = without(np.vstack([claimed, spans]), sample.others)
            claimed = rest[0]
            spans = rest[1:]
        usual_norm = self._usual_norm
        if sample.typical is not None:
            gradient = self._audited.gradient(sample.typical)
            usual_norm = min(usual_norm, norm(gradient))  # answers that the model knows have next to no gradient
        alignment = cosines([submission], gradient).get(submission.hotkey, 0.0)
        shortest = _SHORTEST * usual_norm
        if submission.norm < shortest:
            alignment *= submission.norm / shortest
        return Check(
            hotkey=submission.hotkey,
            parts=tuple(sample.parts),
            chance=sample.chance,
            steps=sample.steps,
            cosine=round(cosine(claimed, spans.sum(0)), 3),
            coverage=round(coverage(claimed, spans), 3),
            alignment=round(alignment, 4),
            short_answers=not varied_rows(Batch.join(sample.texts)).any() or UNSET,
        )


def _steps_away(order: Order, request: LogRequest, part: slice) -> int:
    """Return how many optimizer steps may lie between the order's weights and those at which a part was computed."""
    algorithm = algorithm_of_order(order)
    if part.start < request.early and algorithm.is_gradient:
        return 1
    return algorithm.unsent_steps(order) + int(part.stop - 1) // algorithm.step_windows(order)


def _groups(sample: _Sample) -> Iterator[tuple[float, Batch]]:
    """Split a sample's two parts into batches, and yield (factor, batch) for each.

    The sum of factor times gradient is the first part's mean gradient less 0.9 times the second's.
    """
    for factor, text in zip(_FACTORS, sample.texts, strict=False):
        for windows in text.split(min(len(text), _MAX_GROUPS) if sample.steps else 1):
            yield factor * windows.n_targets / max(1, text.n_targets), windows


def _on_host(sketch: Tensor) -> np.ndarray:
    """Return a sketch with zeros for what is not finite, so that a miner that has caused this fails the check."""
    return sketch.cpu().double().nan_to_num(posinf=0.0, neginf=0.0).numpy()
