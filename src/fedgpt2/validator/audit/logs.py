"""Draw two secret parts of a miner's work log, recompute them, and compare the difference of their sketches.

In the difference, what all text shares cancels; that much could be had without the assigned text. The two parts'
gradient also shows whether the answers of the round are worth anything. studies/work-logs.md has the measurements.

While miners stream, this is the *cheap check*: it recomputes at the broadcast weights, from which theirs have drifted.
The ranking compares each miner's result with those of the others, so all are checked in the same rounds.

Under a loss mask, a part may have a few targets, such as the word "no", and oppose an honest answer that mostly learns
"yes". The worth of an answer is then measured on a third part, which by the log is most like the whole order.

Letters: d parameters, k values of a sketch, m sketches that add up to the difference.
"""

import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import cache, cached_property
from statistics import median_low
from typing import Any, cast

import numpy as np
from msgspec import UNSET, structs, to_builtins
from msgspec.structs import replace
from numpy.typing import NDArray
from torch import Tensor

from fedgpt2.batch import Batch
from fedgpt2.config import Ranking
from fedgpt2.data.dataset import DataSet
from fedgpt2.protocol.messages import Order
from fedgpt2.protocol.round_record import Check
from fedgpt2.protocol.work_log import MOST_PARTS, SECTIONS, LogRequest, Sketches, log_bytes, log_request
from fedgpt2.training import codec
from fedgpt2.training.algorithms import algorithm_of_order
from fedgpt2.training.gradient.sketch import Sketcher
from fedgpt2.validator.admitted import AdmittedGradient
from fedgpt2.validator.aggregation.gram import norm
from fedgpt2.validator.audit.base import AuditedRound, Findings, Submission
from fedgpt2.validator.audit.traces import cosines
from fedgpt2.validator.ranking.verified.evidence import trusts_streaming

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


# --- Compare a miner's sketch with the validator's own.
# A gradient is a sum of nearly orthogonal terms, one for each token. So with a share s of the tokens, its cosine with
# the true one is about sqrt(s). A miner whose weights have moved has a lower cosine too.
# Letters: k values of a sketch, m sketches.

Float64 = NDArray[np.float64]

_TINY = 1e-150


def cosine(claimed: Float64, true: Float64) -> float:
    """Return the cosine of a `claimed` and a `true` sketch [k], after scaling each of their sections to the norm 1.

    A sketch is a random projection of a gradient, in sections of equal length. Sections in which `true` has only zeros
    are ignored.
    """
    ours = true * section_scales(true)
    theirs = claimed * section_scales(claimed)
    return float(theirs @ ours / max(float(ours @ ours), _TINY))


def most_typical(sketches: Float64, weights: Float64) -> int:
    """Return the index of the row of `sketches` [m, k] that has the largest cosine with `weights @ sketches`."""
    lengths = np.linalg.norm(sketches, axis=1).clip(min=_TINY)
    return int(np.argmax(sketches @ (weights @ sketches) / lengths))


def without(sketches: Float64, others: Float64) -> Float64:
    """Return `sketches` [m, k], each less its least-squares projection on the rows of `others`.

    For the fit, the values are scaled so that each section of the last row of `sketches` has the norm 1.
    """
    units = section_scales(sketches[-1])
    coefficients, *_ = np.linalg.lstsq((others * units).T, (sketches * units).T)
    rest: Float64 = (sketches - coefficients.T @ others) * (units > 0)
    return rest


def section_scales(sketch: Float64) -> Float64:
    """Return the factors [k] that scale each equal section of a `sketch` [k] to the norm 1; 0 for one of zeros."""
    sections = sketch.reshape(SECTIONS, -1)
    norms = np.linalg.norm(sections, axis=1)
    factors: Float64 = np.divide(1.0, norms, out=np.zeros_like(norms), where=norms > _TINY)
    return factors.repeat(sections.shape[1])


# --- The check of a streaming miner's work log that tells skipped text from drift, for miners that keep no states.
# Drift lowers a cosine alike for all tokens, and skipping does not; `coverage` tells the two apart.
# Letters: d parameters, k values of a sketch, m spans of text.

_MAX_GROUPS = 32  # of windows in a part that are sketched apart; each takes two of the k dimensions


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


# --- Divide an order into the parts of its work log.
# A check recomputes two parts, so small parts save the validator's time. But a miner must end a micro-batch and sketch
# its gradient after each part, so large parts save the miner's.

_PARTS = 8  # of an order whose parts would then have between `_TOKENS`
_TOKENS = (128, 8192)  # Below the first, a pass is mostly overhead. The second is the usual micro-batch of a GPU.
_FRIEND_TOKENS = 1024  # Shorter passes cost a CPU a tenth to a fifth more for each token.
_UPLOAD = 0.05  # most bytes of a log with more than `_PARTS`, as a share of the answer's


def asking_for_log(
    order: Order, seq_len: int, early_tokens: int = 0, *, states: bool = False, host_windows: tuple[int, int] = (0, 0)
) -> Order:
    """Return `order` with a request for a work log, also for the next round's sequences that it announces.

    `seq_len`: the tokens of a sequence.
    `early_tokens`: its first tokens, which a streaming miner may have computed before the order arrives.
    `states`: whether the log must name the weights of each step, if the order is for streaming.
    `host_windows`: among friends, the sequences of the host's order and of its next one; see `part_windows`.
    """
    of_host, next_of_host = host_windows
    states = states and bool(algorithm_of_order(order).unsent_steps(order))
    ext: dict[str, Any] = {**(order.ext or {}), "log": _request(order, seq_len, early_tokens, of_host, states=states)}
    if ahead := algorithm_of_order(order).following(order):
        ext["ahead"] = {**ext["ahead"], "log": _request(ahead, seq_len, 0, next_of_host, states=states)}
    return structs.replace(order, ext=ext)


def _request(order: Order, seq_len: int, early_tokens: int, of_host: int, *, states: bool) -> object:
    _, answer_bytes = codec.get(order.answer_codecs[0], "gradient").size_bounds(order.model.schema())
    step = algorithm_of_order(order).step_windows(order)
    windows = part_windows(order.n_windows, seq_len, step=step, answer_bytes=answer_bytes, of_host=of_host)
    # the seed need not be secret, and this one survives a restart and a takeover
    return to_builtins(LogRequest(order.assignment.manifest, windows, early_tokens // seq_len, states or UNSET))


def part_windows(windows: int, seq_len: int, *, step: int, answer_bytes: int, of_host: int = 0) -> int:
    """Return the number of sequences in each part of a work log.

    `windows`: the sequences of the order.
    `seq_len`: the tokens of a sequence.
    `step`: the sequences of one optimizer step.
    `answer_bytes`: the size of the answer, beside which the log must stay small.
    `of_host`: among friends, the sequences of the host's order. Their checks are rare, so parts may be larger, as long
    as the host recomputes two of them in about a round.

    It is a power of two, so that micro-batches divide it, as do the parts that were computed ahead for a smaller order.
    """
    least, most = (tokens / seq_len for tokens in _TOKENS)
    least = max(least, min(of_host / 2, _FRIEND_TOKENS / seq_len))
    wanted = _power_of_two(min(max(windows / _PARTS, least), most))
    half_step = _power_of_two((step + 1) / 4)  # two parts at the same weights cancel what all text shares
    affordable = int(_UPLOAD * answer_bytes / log_bytes(1))
    most_parts = min(max(affordable, _PARTS, 2 * math.ceil(windows / step)), MOST_PARTS)
    return max(min(wanted, half_step), _power_of_two(windows / most_parts))


def _power_of_two(least: float) -> int:
    return 1 << (math.ceil(least) - 1).bit_length()


# --- Find data whose work logs can be checked only at the very weights that the miner had.
# The gradient of running text sums many different targets, and keeps its direction for some optimizer steps. That of
# answers such as "yes" and "no" has a few directions, whose sizes and signs change with every step. At other weights,
# honest work then looks like none (studies/work-logs.md).

_DIFFERENT = 16  # fewest different targets of a varied sequence
_MIN_SHARE = 0.75  # of varied sequences; checks at other weights may overlook a quarter of plain text too


def varied_rows(batch: Batch) -> NDArray[np.bool_]:
    """Return for each sequence whether it is plain text or has at least 16 different target tokens, [n].

    Only then can an audit check it at other weights than the miner's.
    """
    if not batch.is_masked:
        return np.ones(len(batch), np.bool_)
    targets = np.sort(np.where(batch.loss_mask, batch.tokens[:, 1:].astype(np.int64), -1))
    varied: NDArray[np.bool_] = np.count_nonzero(np.diff(targets, prepend=-1), axis=1) >= _DIFFERENT
    return varied


def has_short_answers(data: DataSet) -> bool:
    """Whether over a quarter of a sample of the sequences have under 16 different targets.

    Always False for a data set that is not packed. Blocking.
    """
    return data.manifest.packed and bool(varied_rows(data.sample()).mean() < _MIN_SHARE)
