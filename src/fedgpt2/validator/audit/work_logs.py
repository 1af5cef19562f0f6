"""Draw two secret parts of a miner's work log, recompute them, and compare the difference of their sketches.

In the difference, what all text shares cancels; that much could be had without the assigned text. The two parts'
gradient also shows whether the answers of the round are worth anything. studies/work-logs.md has the measurements.

While miners stream, this is the *cheap check*: it recomputes at the broadcast weights, from which theirs have drifted.
The ranking compares each miner's result with those of the others, so all are checked in the same rounds.

Under a loss mask, a part may have a few targets, such as the word "no", and oppose an honest answer that mostly learns
"yes". The worth of an answer is then measured on a third part, which by the log is most like the whole order.

Letters: d parameters, k values of a sketch, m sketches that add up to the difference.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import cache, cached_property
from statistics import median_low
from typing import cast

import numpy as np
from msgspec import UNSET
from torch import Tensor

from fedgpt2.batch import Batch
from fedgpt2.config import Ranking
from fedgpt2.protocol.messages import Order
from fedgpt2.protocol.round_record import Check
from fedgpt2.protocol.work_log import Sketches, log_request
from fedgpt2.training.algorithms import algorithm_of_order
from fedgpt2.training.gradient.sketch import Sketcher
from fedgpt2.validator.admitted_gradient import AdmittedGradient
from fedgpt2.validator.aggregation.gram import norm
from fedgpt2.validator.audit.interface import AuditedRound, Findings, Submission
from fedgpt2.validator.audit.loss_effects import cosines
from fedgpt2.validator.audit.short_answers import varied_rows
from fedgpt2.validator.audit.sketch_similarity import cosine, most_typical, without
from fedgpt2.validator.ranking.verified.account_updates import trusts_streaming

_COST = 0.01  # share of a miner's tokens that checks recompute
_MIN_CHANCE = 0.1  # of a check in a round, however few parts an order has
FACTORS = (1.0, -0.9)  # of the two parts; with -1, two equal texts would leave only rounding errors
_SHORTEST = 0.05  # an answer with less than this share of the usual norm is worth that much less


@dataclass(frozen=True)
class Sample:
    """What is checked of one contribution."""

    submission: Submission
    chance: float
    sketcher: Sketcher
    parts: Sequence[int]  # two, unless the log has only one
    texts: Sequence[Batch]
    claimed: Sketches
    others: Sketches  # the rest of the log
    steps: int  # see `Check`
    typical: Batch | None  # under a loss mask, the part on which the answer is judged

    def sketch(self, gradient: Tensor) -> Sketches:
        """Return the sketch [k] of a gradient [d]. What is not finite becomes 0, so that it fails the check."""
        return self.sketcher(gradient).cpu().double().nan_to_num(posinf=0.0, neginf=0.0).numpy()

    def beside(self, true: Sketches) -> tuple[Sketches, Sketches]:
        """Return the miner's sketch [k] of the parts' difference, and the `true` ones [m, k], ready for comparison."""
        claimed = np.dot(FACTORS[: len(self.parts)], self.claimed)
        if not (self.steps and len(self.others)):
            return claimed, true
        # What all text shares changes with the weights, so it does not cancel. The other parts show it.
        rest = without(np.vstack([claimed, true]), self.others)
        return rest[0], rest[1:]


def usual_chance(parts: int) -> float:
    """Return the probability that a round checks a work log with `parts` parts, if its miner is not in doubt."""
    return max(_MIN_CHANCE, _COST * parts / len(FACTORS))


def check_tokens(tokens: int, parts: int) -> float:
    """Return how many of an order's `tokens` a check recomputes: those of two of the `parts` of its work log."""
    return tokens * min(1.0, len(FACTORS) / parts)


def is_exact(gradient: AdmittedGradient) -> bool:
    """Whether the validator can recompute every part of a contribution at the very weights that its miner had."""
    order = gradient.issued.order
    if log_request(order) is None:
        return False
    return gradient.steps is not None or algorithm_of_order(order).is_gradient


def needs_drift_audit(settings: Ranking, gradients: Iterable[AdmittedGradient]) -> bool:
    """Whether a round has a miner that streams without states, and whose work is not taken on trust."""
    return not trusts_streaming(settings) and any(each.log is not None and not is_exact(each) for each in gradients)


class LogAudit:
    """The `AuditKind` for contributions with a work log."""

    def __init__(self, audited: AuditedRound, rng: np.random.Generator) -> None:
        self._audited = audited
        self._rng = rng
        self._sketcher = cache(Sketcher)  # the orders of a round have the same signs
        self._usual_norm = median_low(each.norm for each in audited.submissions)
        self._samples: list[Sample] = []
        self._chances = 0.0  # the sum of those of the gradients so far

    @cached_property
    def _common_draw(self) -> float:
        return self._rng.random()

    def _spread_draw(self, chance: float) -> float:
        """Return a uniform number from [0, 1); the next gradient is checked if that is below its `chance`.

        A round then has its expected number of checks, rounded up or down, so that no burst makes the miners wait
        (Madow, "On the Theory of Systematic Sampling, II", 1949).
        """
        draw = (self._common_draw - self._chances) % 1
        self._chances += chance
        return draw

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
        draw = self._spread_draw(chance) if algorithm.is_gradient else self._common_draw
        is_drawn = draw < chance if submission.is_drawn is None else submission.is_drawn
        text = self._audited.assigned(order) if is_drawn else None
        if text is None:
            return
        parts = request.parts(order.n_windows)
        steps = [_steps_away(order, part) for part in parts]
        weights = np.array([text[part].weight for part in parts])
        part_of_row = np.arange(len(text)) // request.windows
        can_be_checked = np.where(np.take(steps, part_of_row), varied_rows(text), text.loss_mask.any(1))
        if not can_be_checked.any():
            return
        # A long sequence is drawn as often as its work would fill usual ones, or it would pay to skip it.
        usable = np.repeat(part_of_row, can_be_checked * -(-text.lengths // text.usual_len))
        first = usable[self._rng.integers(len(usable))]
        pair = self._pair(int(first), usable, steps)
        sample = Sample(
            submission=submission,
            chance=chance * drawn,
            sketcher=self._sketcher(request.seed, order.round),
            parts=pair,
            texts=[text[parts[i]] for i in pair],
            claimed=log[pair],
            others=np.delete(log, pair, axis=0),
            steps=max(steps[i] for i in pair),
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
            sketches, gradient = self._recompute(sample)
            checks.append(self._compare(sample, sketches, gradient))
        others = [each for each in self._audited.submissions if each is not self._samples[-1].submission]
        others.sort(key=lambda each: each.hotkey)
        return Findings(checks=tuple(checks), effects=cosines(others, gradient))

    def _pair(self, first: int, usable: np.ndarray, steps: Sequence[int]) -> list[int]:
        """Return the indices of the parts of a log to check: `first`, and the one computed at the nearest weights.

        `usable`: the indices of the parts that can be checked; if there is no other, only `first` is returned.
        `steps`: for each part, how many optimizer steps may lie between its weights and the order's.
        """
        others = [int(i) for i in self._rng.permutation(len(steps)) if i != first and i in usable]
        others.sort(key=lambda i: (abs(steps[i] - steps[first]), abs(i - first) if steps[first] else 0))
        return [first, *others[:1]]

    def _recompute(self, sample: Sample) -> tuple[Sketches, Tensor]:
        """Recompute a sample's two parts; return sketches [m, k] of them, and the plain sum of their gradients [d].

        The second sketch is negated and scaled, so that both add up to the difference of the parts.
        """
        sketches = []
        total: Tensor | None = None
        for factor, text in zip(FACTORS, sample.texts, strict=False):
            gradient = self._audited.gradient(text)
            total = gradient.clone() if total is None else total.add_(gradient)
            sketches.append(factor * sample.sketch(gradient))
        return np.stack(sketches), cast("Tensor", total)

    def _compare(self, sample: Sample, sketches: Sketches, gradient: Tensor) -> Check:
        submission = sample.submission
        claimed, true = sample.beside(sketches)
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
            cosine=round(cosine(claimed, true.sum(0)), 3),
            alignment=round(alignment, 4),
            short_answers=not varied_rows(Batch.join(sample.texts)).any() or UNSET,
        )


def _steps_away(order: Order, part: slice) -> int:
    """Return how many optimizer steps may lie between the order's weights and those at which a part was computed."""
    algorithm = algorithm_of_order(order)
    return algorithm.unsent_steps(order) + int(part.stop - 1) // algorithm.step_windows(order)
