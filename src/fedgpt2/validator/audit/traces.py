"""Look for the trace that spans of the assigned text leave in a contribution, and estimate the share that was used.

A span consists of consecutive targets of one window; other tokens have no loss, and so leave no trace of their own.

Letters: n windows of t tokens.
"""

import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from statistics import NormalDist

import numpy as np
import torch
from jaxtyping import Float32, Int64
from msgspec import structs
from numpy.typing import NDArray
from torch import Tensor

from fedgpt2.batch import Batch
from fedgpt2.model.factors import Factors
from fedgpt2.protocol.messages import Order
from fedgpt2.protocol.round_record import Trace
from fedgpt2.training import codec
from fedgpt2.training.algorithms import algorithm_of_order
from fedgpt2.training.algorithms.base import Algorithm
from fedgpt2.training.optim.optimizers import orthogonalise
from fedgpt2.types import Hotkey, ModelShape
from fedgpt2.validator.aggregation.gram import inner
from fedgpt2.validator.audit.base import AuditedRound, Chosen, Findings, Submission

# --- Size the audits of a round, and count the spans of text that left a trace in a contribution.
# A span is a few consecutive tokens. Its match with a contribution (`matching`) is measured in standard deviations of
# the matches of held-out spans with the same contribution, so no other miner can move the scale. The match z of an
# unused span is then about N(l d, 1), and that of a used one about N(d, 1 + (c d)²). The strength d depends on how the
# miner computed, and c on whether it took local steps. With u the used share and t a threshold between 0 and d:
#     P(z > t) = (1 - u) Phi(l d - t) + u Phi((d - t) / sqrt(1 + (c d)²))        d = (mean z² - 1) / (mean z (1 + c²))
# This is solved for u, as in Storey, "A direct approach to false discovery rates", JRSS B 64, 2002, but with the second
# term. Spans are counted because their mean match says little: half of the text gives 0.7 of it. studies/traces.md has
# the measurements behind the constants.

Float64 = NDArray[np.float64]

_STRENGTH = 3.0  # spans are made so long that honest work has about this d
_CERTAIN = 5.0  # sigmas of an audit from which its estimate of d is more than noise
_WEAKEST = 1.0  # with a smaller d, a weak trace of all text could not be told from a strong one of a part
_THRESHOLD = 0.3  # t / d
_MARGIN, _WEAKER = 0.7, 8  # a weak honest miner has this share of the usual signal; most factor below `Manner.signal`
_LEAK = 0.08  # l: text shares words with the used text of its document
_COST = 0.015  # share of the miner's computing that an audit spends on the blocks, and again on the output head
_BACKWARD = 2 / 3  # cost of a pass without the gradients of weights, relative to the miner's
_SPANS = (8, 128)  # fewest and most spans of an audit
_MIN_TOKENS = 32  # of an audit in doubt
_MAX_TOKENS, _LONGEST = 4096, 256  # of an audit and of a span; their factors are in memory at once
_NULL_SPANS, _NULL_TOKENS = 24, 64  # fewest held-out spans and tokens
_CROWDED = 16  # tokens of an order, per unit of the model's width, from which what they share hides their traces
_FAIR_SPAN = 32  # tokens; pay was measured to follow the work in orders whose spans need not be longer
_SPANS_AS_ONE = 4  # a miner may skip whole windows, so more spans of one window add no certainty


@dataclass(frozen=True)
class Manner:
    """How clearly honest work on a text shows in a contribution (its *trace*), under some algorithm and codec."""

    signal: float  # d / sqrt(parameters of a block x tokens of a span / tokens of the order), for a weak honest miner
    spread: float  # c
    damping: float  # of the whitening: compression adds noise, which strong whitening would amplify
    full: float = 0.95  # an interval that reaches this share agrees with full work
    precise: bool = False  # whether the weak directions of a contribution are more than rounding and noise


EXACT = Manner(signal=0.25, spread=0.15, damping=0.01, precise=True)  # gradients in fp32 or bf16
COMPRESSED = Manner(signal=0.09, spread=0.15, damping=0.1)  # gradients in int8 or int4
LOCAL = Manner(signal=0.04, spread=0.4, damping=0.3, full=0.88)  # local steps: late ones may leave no trace


@dataclass(frozen=True)
class Audit:
    """The plan of the audit of one miner without a work log: how many spans of text are tested, and how."""

    windows: int
    spans: int
    span: int  # tokens of each
    least: float  # lowest d that is taken for a trace
    scale: float = 1.0  # d of its spans at a `Manner.signal` of 1
    held_out: int = _NULL_SPANS  # spans of held-out text that set the scale of the matches
    muted: bool = False  # whether the strong directions of the contribution are left out of the match


def adapted(manner: Manner, signal: float | None) -> Manner:
    """Return `manner` with its expected `signal` lowered to 0.7 of the measured one, but at most eightfold.

    The expected signal is never raised.
    `signal`: how clearly the miners' texts have lately shown in their contributions; None before the first audit.
    """
    if signal is None:
        return manner
    return replace(manner, signal=min(manner.signal, max(_MARGIN * signal, manner.signal / _WEAKER)))


def fair_tokens(shape: ModelShape, manner: Manner) -> int:
    """Return the largest order, in tokens, at which an audit without a work log clearly detects honest work."""
    block = shape.spec().count("matrix") / shape.n_layer
    return int(block * _FAIR_SPAN * (manner.signal / _STRENGTH) ** 2)


def plan_audit(shape: ModelShape, manner: Manner, windows: int, seq_len: int, *, doubt: bool, tokens: int = 0) -> Audit:
    """Return the number and length of the spans on which one contribution is audited.

    `shape`: the model.
    `manner`: the trace that honest work leaves.
    `windows`, `seq_len`: the order's sequences, and the targets of each.
    `doubt`: whether the result could change the miner's pay; otherwise the audit is half as large.
    `tokens`: to audit; 0: as many as cost a small share of the miner's work.
    """
    spec = shape.spec()
    assigned = windows * seq_len
    block = spec.count("matrix") / shape.n_layer
    per_token = manner.signal * math.sqrt(block / assigned)
    # a trace grows with the square root of its span, so this is the shortest power of two that reaches `_STRENGTH`
    span = min(1 << max(0, math.ceil(2 * math.log2(_STRENGTH / per_token))), max(1, seq_len // 2), _LONGEST)
    matrices = shape.without_lora().spec().count("matrix")  # frozen ones take time too
    in_blocks = matrices / (matrices + spec.loaded[spec.head].size)
    budget, fewest = (each / (1 if doubt else 2) for each in (_COST / _BACKWARD, _MIN_TOKENS))
    wanted = tokens or max(fewest, _SPANS[0] * span, budget * assigned / (1 - in_blocks))
    spans = max(1, min(min(int(wanted), _MAX_TOKENS) // span, _SPANS[1], windows * (seq_len // span)))
    audited = max(4 if doubt else 2, -(-spans // (seq_len // span)), int(windows * min(1 / 8, budget / in_blocks)))
    strength = per_token * math.sqrt(span)
    return Audit(
        windows=min(audited, windows, spans),
        spans=spans,
        span=span,
        least=min(_STRENGTH, max(_WEAKEST, 0.7 * strength)),
        scale=math.sqrt(block * span / assigned),
        held_out=max(_NULL_SPANS, _NULL_TOKENS // span, spans if strength < _STRENGTH else 0),
        muted=manner.precise and assigned >= _CROWDED * shape.n_embd,
    )


def read_trace(
    hotkey: Hotkey, layer: int, audit: Audit, manner: Manner, *, assigned: Float64, held_out: Float64
) -> Trace:
    """Estimate which share of its text a miner has trained on, by counting the spans that stand out from unseen ones.

    Noise can put the estimate outside 0 to 1.
    `hotkey`, `layer`: the miner and the audited layer, for the record.
    `audit`: the number and length of the spans.
    `manner`: how clearly honest work shows.
    `assigned`, `held_out`: the contribution's inner product with the normalised gradient of each span of either text.
    """
    z = _standardised(assigned, held_out)
    mean = float(z.mean())
    cdf = NormalDist().cdf
    strength = max(audit.least, _strength(z, manner))
    threshold = _THRESHOLD * strength
    false = cdf(_LEAK * strength - threshold)
    spread = math.hypot(1.0, manner.spread * strength)
    found = NormalDist(strength, spread)
    true = 1.0 - found.cdf(threshold)
    independent = min(len(z), _SPANS_AS_ONE * audit.windows)
    gap = true - false
    # what would scatter the count of full work: missed spans, and the error of the held-out mean
    variance = true * (1.0 - true) / independent + found.pdf(threshold) ** 2 / len(held_out)
    return Trace(
        hotkey=hotkey,
        layer=layer,
        spans=len(z),
        span=audit.span,
        share=round((float((z > threshold).mean()) - false) / gap, 3),
        trials=round(independent * gap**2, 1),
        error=round(math.sqrt(variance) / gap, 3),
        sigmas=round(mean / math.sqrt(1 / len(z) + 1 / len(held_out)), 1),
        signal=round(mean / audit.scale, 4),
        full=manner.full,
    )


def refined(trace: Trace, audit: Audit, manner: Manner, halves: Iterable[tuple[int, Float64, Float64]]) -> Trace:
    """Estimate anew which share of its text a miner has trained on, from the shortest spans that still show clearly.

    If text shows strongly in a contribution, a third of a span passes for all of it, and a miner could skip the rest.
    `trace`: the estimate from whole spans; it is returned as it is unless it is far above the noise.
    `audit`: the number and length of these spans.
    `manner`: how clearly honest work shows.
    `halves`: for ever shorter spans, their length and the inner products of the contribution with the gradients of the
    assigned and of the held-out ones.
    """
    if trace.sigmas < _CERTAIN:
        return trace
    finest = trace
    for span, assigned, held_out in halves:
        if _strength(_standardised(assigned, held_out), manner) < _STRENGTH:
            break
        shorter = replace(audit, span=span)
        finest = read_trace(trace.hotkey, trace.layer, shorter, manner, assigned=assigned, held_out=held_out)
    # Pieces of one span are not independent, so they say no more about whether there is a trace.
    return structs.replace(finest, sigmas=trace.sigmas, signal=trace.signal)


def _standardised(assigned: Float64, held_out: Float64) -> Float64:
    """Return the z-scores of `assigned` by the mean and deviation of `held_out`; zeros if these do not vary."""
    scale = float(held_out.std(ddof=1))
    return (assigned - float(held_out.mean())) / scale if scale > 0.0 else np.zeros(len(assigned))


def _strength(z: Float64, manner: Manner) -> float:
    """Estimate the mean z-score of the spans that a miner has trained on, from the z-scores `z` of all assigned ones.

    Unused spans have the mean 0, so the first two moments of `z` give it whatever their share is.
    """
    mean = float(z.mean())
    return (float(np.square(z).mean()) - 1.0) / (mean * (1.0 + manner.spread**2)) if mean > 0.0 else 0.0


# --- spans ---

_HELD_OUT_WINDOWS = (4, 64)  # fewest and most
_TOGETHER = 4096  # audited tokens that are whitened together; their factors are in memory at once
_FAINT = 0.7  # a span whose gradient has less than this share of the usual norm leaves too faint a trace to be counted


@dataclass(frozen=True)
class _Sample:
    """The text on which one contribution is audited."""

    submission: Submission
    manner: Manner
    audit: Audit
    windows: Batch
    chosen: Chosen


class TraceAudit:
    """The audit of miners without a work log: it tests whether their assigned text shows in their contributions.

    It looks only at the matrices of one layer, which is drawn in secret.
    """

    def __init__(self, audited: AuditedRound, rng: np.random.Generator) -> None:
        self._audited = audited
        self._rng = rng
        self._layer = int(rng.integers(audited.submissions[0].order.model.n_layer))
        self._samples: list[_Sample] = []

    def accepts(self, submission: Submission) -> bool:
        """Return True: this kind needs nothing of a miner but its contribution."""
        return True

    def add(self, submission: Submission, tokens: int, drawn: float) -> None:
        """Queue a contribution for `check`, with random spans of its text, unless that is unreadable or has no targets.

        `tokens`: about how many all spans have together; 0: as many as cost a small share of the miner's work.
        `drawn`: is not used by this kind of audit.
        """
        order = submission.order
        text = self._audited.assigned(order)
        if text is None or not text.n_targets:
            return
        manner = adapted(manner_of(order), self._audited.signal)
        # A long sequence counts as several usual ones, or the spans would not fit into the held-out sequences.
        targets = max(1, text.prefix(text.usual_len).n_targets // len(text))
        count = max(len(text), text.n_targets // targets) if text.usual else order.n_windows
        size = plan_audit(order.model, manner, count, targets, doubt=submission.doubt, tokens=tokens)
        usable = np.flatnonzero(text.loss_mask.sum(1) >= size.span)
        size = replace(size, windows=min(size.windows, len(usable)))
        windows = text[usable[_spread(len(usable), size.windows, self._rng)]]
        chosen = _choose(windows, size.spans, size.span, self._rng)
        self._samples.append(_Sample(submission, manner, size, windows, chosen))

    def check(self) -> Findings:
        """Return for each queued contribution the estimated share of its assigned text that went into it.

        One without usable spans or with non-finite results is left out. The findings also hold every contribution's
        cosine with a gradient on held-out text. They are empty if all miners have sent a work log. Raises CorpusError.
        """
        audited = self._audited
        if all(each.log is not None for each in audited.submissions):
            return Findings()
        span, spans = self._held_out_spans()
        fewest, most = _HELD_OUT_WINDOWS
        targets = min((each.windows.n_targets // len(each.windows) for each in self._samples), default=audited.seq_len)
        wanted = -(-2 * spans * span // targets)  # the spans fill at most half of them
        picks, held_out = audited.held_out(min(most, max(fewest, wanted)))
        traces = tuple(self._find(held_out))
        submissions = sorted(audited.submissions, key=lambda each: each.hotkey)
        return Findings(picks, traces, effects=effects(submissions, audited.gradient, held_out))

    def _find(self, held_out: Batch) -> Iterator[Trace]:
        if not self._samples:
            return
        span, spans = self._held_out_spans()
        chosen = _choose(held_out, spans, span, self._rng)
        if not chosen.any():
            return
        names = self._samples[0].submission.order.model.spec().names("matrix", layer=self._layer)
        for group, factors in _factors(_groups(self._samples), held_out, chosen, self._audited, names):
            yield from _traces(group, factors, layer=self._layer, null_span=span)

    def _held_out_spans(self) -> tuple[int, int]:
        """Return the length and the number of the held-out spans, which all audits share: the maxima that any needs."""
        return max(((each.audit.span, each.audit.held_out) for each in self._samples), default=(1, 1))


def manner_of(order: Order) -> Manner:
    """Return how clearly the text of `order` should show in an honest answer, by its algorithm and first codec."""
    return manner_for(algorithm_of_order(order), order.answer_codecs[0])


def manner_for(way: Algorithm, answer_codec: str) -> Manner:
    """Return how clearly the assigned text should show in an honest answer, by algorithm (`way`) and codec."""
    if not way.is_gradient:
        return LOCAL
    return EXACT if codec.is_precise(codec.get(answer_codec, "gradient")) else COMPRESSED


def _spread(count: int, drawn: int, rng: np.random.Generator) -> NDArray[np.int64]:
    """Draw `drawn` distinct numbers below `count`, about evenly spaced and unsorted; each has the same chance."""
    bounds = np.arange(drawn + 1) * count // drawn
    return (rng.integers(bounds[:-1], bounds[1:]) + rng.integers(count)) % count


def _choose(windows: Batch, spans: int, span: int, rng: np.random.Generator) -> Chosen:
    """Return a mask [n, t] of up to `spans` random runs of `span` target tokens, spread evenly over the `windows`."""
    room = windows.loss_mask.sum(1) // span
    _, turns = np.nonzero(np.arange(room.max())[:, None] < room)  # the windows take turns while they have room
    counts = np.bincount(turns[:spans], minlength=len(windows))
    chosen = np.zeros_like(windows.loss_mask)
    for row, mask, places, count in zip(chosen, windows.loss_mask, room, counts, strict=True):
        if count:
            columns = np.flatnonzero(mask)[: places * span].reshape(places, span)
            row[columns[_spread(places, count, rng)]] = True
    return chosen


def _groups(samples: Sequence[_Sample]) -> Iterator[list[_Sample]]:
    group: list[_Sample] = []
    for sample in samples:
        if group and sum(int(each.chosen.sum()) for each in (*group, sample)) > _TOGETHER:
            yield group
            group = []
        group.append(sample)
    yield group


def _factors(
    groups: Iterable[list[_Sample]], held_out: Batch, chosen: Chosen, audited: AuditedRound, names: Sequence[str]
) -> Iterator[tuple[list[_Sample], Mapping[str, Factors]]]:
    """Yield each group of audits with the inputs and output gradients of some matrices, a row for each audited token.

    The rows of the held-out tokens come first. They are computed once, with the first group, to save passes.
    `groups`: the audits that share a backward pass.
    `held_out`, `chosen`: the held-out sequences, and the mask of their audited tokens.
    `audited`: computes the passes.
    `names`: the matrices.
    """
    null: dict[str, Factors] = {}
    held = int(chosen.sum())
    for group in groups:
        texts = [(held_out, chosen)] * (not null) + [(each.windows, each.chosen) for each in group]
        windows, tokens = zip(*texts, strict=True)
        joined = Batch.join(windows)
        masks = [np.pad(each, ((0, 0), (0, joined.seq_len - each.shape[1]))) for each in tokens]
        found = dict(audited.factors(joined, np.concatenate(masks), names))
        for name, (read, error) in null.items():
            found[name] = (torch.cat([read, found[name][0]]), torch.cat([error, found[name][1]]))
        null = null or {name: (read[:held].clone(), error[:held].clone()) for name, (read, error) in found.items()}
        yield group, found


def _traces(
    samples: Sequence[_Sample], factors: Mapping[str, Factors], *, layer: int, null_span: int
) -> Iterator[Trace]:
    """Yield for each of the `samples` the estimated share of its text that went into its contribution.

    `factors`: the inputs and output gradients of the matrices of `layer`, first for the held-out tokens.
    `null_span`: the tokens of a held-out span.
    """
    damping = max(sample.manner.damping for sample in samples)
    white = {name: whiten(each, damping) for name, each in factors.items()}
    squares = token_squares(white)
    held = len(squares) - sum(int(sample.chosen.sum()) for sample in samples)
    ends = held + np.cumsum([0, *(int(sample.chosen.sum()) for sample in samples)])
    rows = [np.r_[:held, first:last] for first, last in pairwise(ends)]
    pairs = zip(samples, rows, strict=True)
    queries = [Query(it.submission.tensors, _on(squares, each), it.audit.muted) for it, each in pairs]
    found = token_matches(white, queries)
    norms, *matches = np.split(torch.cat([squares, *found]).cpu().double().numpy(), _ends(len(squares), rows))
    for sample, each, values in zip(samples, rows, matches, strict=True):
        tokens = np.stack([values, norms[each]])
        lengths = _halving(tokens[:, held:], tokens[:, :held].reshape(2, -1, null_span), sample.audit.span)
        if np.isfinite(values).all() and (planned := next(lengths, None)):
            _, assigned, held_out = planned
            hotkey = sample.submission.hotkey
            trace = read_trace(hotkey, layer, sample.audit, sample.manner, assigned=assigned, held_out=held_out)
            yield refined(trace, sample.audit, sample.manner, lengths)


def _halving(
    own: NDArray[np.float64], null: NDArray[np.float64], longest: int
) -> Iterator[tuple[int, NDArray[np.float64], NDArray[np.float64]]]:
    """Yield (length, scores of assigned spans, scores of held-out spans) for `longest` tokens, half that, and so on.

    A span's score is the inner product of its gradient with the contribution, divided by that gradient's norm.
    `own`: the inner product and the squared norm of each assigned token, [2, tokens].
    `null`: the same of each held-out token, [2, spans, tokens of each].
    """
    kinds = (own.reshape(2, -1, longest), null)
    span = longest
    while span:
        assigned, held_out = _span_matches(*(_sums(each[..., : each.shape[2] // span * span], span) for each in kinds))
        if not len(assigned) or len(held_out) <= 1:
            return
        yield span, assigned, held_out
        span //= 2


def _on(like: Tensor, rows: NDArray[np.int64]) -> Tensor:
    return torch.from_numpy(rows).to(like.device)


def _ends(first: int, rows: Sequence[NDArray[np.int64]]) -> NDArray[np.int64]:
    return np.cumsum([first, *map(len, rows[:-1])])


def _sums(tokens: NDArray[np.float64], span: int) -> NDArray[np.float64]:
    """Sum both rows of `tokens` [2, ...] over each run of `span` values; returns [2, spans]."""
    sums: NDArray[np.float64] = tokens.reshape(2, -1, span).sum(2)
    return sums


def _span_matches(*kinds: NDArray[np.float64]) -> list[NDArray[np.float64]]:
    """Return product / sqrt(squared norm) for each array in `kinds`, whose two rows hold these values for some spans.

    Spans with less than 0.7 of the median norm over all arrays are left out.
    """
    least = _FAINT**2 * float(np.median(np.concatenate([squares for _, squares in kinds])))
    return [matches[squares > least] / np.sqrt(squares[squares > least]) for matches, squares in kinds]


# --- Match the gradients of single spans of text against a contribution, in whitened coordinates.
# All gradients on real text share a few large directions, which hide what is particular to one span. So the factors a
# and d of each token's gradient (`model.factors`) are whitened by their covariances, as in K-FAC (Martens and Grosse,
# "Optimizing Neural Networks with Kronecker-factored Approximate Curvature", 2015, https://arxiv.org/abs/1503.05671).
# The contribution X gets the same coordinates, and is then orthogonalised, which removes its scale and most of what its
# optimizer did. A span's match is the sum of a^T X d over its tokens and the matrices, divided by the span's norm.
# The larger an order, the more its strongest directions consist of what all text has in common. Muting them multiplies
# each singular value by (1 + s² / (c m²))^-4, where s is its size before, m the mean size, and c = 1/2.
# Letters: m tokens, k spans of s tokens, i inputs and o outputs of a matrix.

_TINY = 1e-30
_MUTED_FROM, _MUTINGS = 0.5, 4  # c, and the power
_DEVICE_VALUES = 8 * 768 * 3072  # of the matrices that a GPU orthogonalises at once, for fewer kernel launches


@dataclass(frozen=True)
class Whitened:
    """The decorrelated inputs (`read`) and output gradients (`error`) of a weight matrix, with a row for each token.

    `left` and `right` are the linear maps that have decorrelated them.
    """

    read: Float32[Tensor, "m i"]
    error: Float32[Tensor, "m o"]
    left: Float32[Tensor, "i i"]
    right: Float32[Tensor, "o o"]


@dataclass(frozen=True)
class Query:
    """A contribution, and the tokens to match against it."""

    sent: Mapping[str, Tensor]  # its matrices by name
    rows: Int64[Tensor, " _"]  # indices of the tokens in `Whitened.read` and `error`
    muted: bool = False  # whether its strongest directions are damped, see above


def whiten(factors: Factors, damping: float) -> Whitened:
    """Decorrelate the `factors` of a weight matrix: its inputs and its output gradients, with a row for each token.

    `damping`, times the mean eigenvalue, is added to the diagonal of each covariance.
    """
    read, error = (each / each.square().mean().sqrt().clamp(min=_TINY) for each in factors)
    left = _inverse_root(read, damping)
    right = _inverse_root(error, damping)
    return Whitened(read @ left.T, error @ right.T, left, right)


def _inverse_root(values: Float32[Tensor, "m i"], damping: float) -> Float32[Tensor, "i i"]:
    """Return L^-1, where L L^T is the damped covariance of `values`."""
    identity = torch.eye(values.shape[1], device=values.device)
    lower, _ = torch.linalg.cholesky_ex(torch.addmm(identity, values.T, values, beta=damping, alpha=1 / len(values)))
    root: Tensor = torch.linalg.solve_triangular(lower, identity, upper=False)
    return root


def token_squares(matrices: Mapping[str, Whitened]) -> Float32[Tensor, " m"]:
    """Return the squared norm of each token's whitened gradient, over all `matrices`."""
    return torch.stack([each.read.square().sum(1) * each.error.square().sum(1) for each in matrices.values()]).sum(0)


def token_matches(matrices: Mapping[str, Whitened], queries: Sequence[Query]) -> list[Float32[Tensor, " _"]]:
    """Return for each query the inner products of its contribution with the whitened gradient of each chosen token.

    The contribution's matrices are whitened and orthogonalised first, so its scale does not affect the result.
    """
    device = queries[0].rows.device
    largest = max(len(each.left) * len(each.right) for each in matrices.values())
    size = 1 if device.type == "cpu" else max(1, _DEVICE_VALUES // largest)
    found: list[Tensor] = []
    for some in (queries[first : first + size] for first in range(0, len(queries), size)):
        matches = [_matches(each, name, some) for name, each in matrices.items()]
        found += [torch.stack(own).sum(0) for own in zip(*matches, strict=True)]
    return found


def _matches(factors: Whitened, name: str, queries: Sequence[Query]) -> list[Float32[Tensor, " _"]]:
    """Return for each query the inner products of its matrix `name` with each chosen token's gradient of that matrix.

    Both are in the whitened coordinates of `factors`, and the query's matrix is orthogonalised first.
    """
    values = torch.stack([query.sent[name].to(query.rows.device) for query in queries])
    whites = factors.left @ (values / values.abs().amax((1, 2), keepdim=True).clamp(min=_TINY)) @ factors.right.T
    units = orthogonalise(whites, "fp32") * max(whites.shape[1:]) ** 0.5  # entries of size 1
    matches = []
    for query, white, whole in zip(queries, whites, units, strict=True):
        unit = whole
        if query.muted:
            unit = _muted(white, unit) if len(unit) <= unit.shape[1] else _muted(white.T, unit.T).T
        read = factors.read.index_select(0, query.rows)
        error = factors.error.index_select(0, query.rows)
        matches.append(((read @ unit) * error if len(unit) >= unit.shape[1] else (error @ unit.T) * read).sum(1))
    return matches


def _muted(white: Float32[Tensor, "i o"], unit: Float32[Tensor, "i o"]) -> Float32[Tensor, "i o"]:
    """Return `unit`, damped along the large singular directions of `white` and rescaled to a mean square of 1.

    `white`: a whitened matrix of a contribution, with no more rows than columns.
    `unit`: the same matrix, orthogonalised.
    """
    mean = (white * unit).sum() / unit.square().sum().clamp(min=_TINY) * unit.shape[1] ** 0.5
    root = _inverse_root(white.T / mean.clamp(min=_TINY) * unit.shape[1] ** 0.5, _MUTED_FROM)
    muted: Tensor = torch.linalg.matrix_power(root.T @ root, _MUTINGS) @ unit
    return muted / muted.square().mean().sqrt().clamp(min=_TINY)


# --- Measure whether contributions lower or raise the loss on some text, whichever way their work is audited.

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
