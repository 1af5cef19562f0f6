"""The statistics of an audit without a work log: how many spans it needs, and which share of the work they show.

A span is a few consecutive tokens. Its match with a contribution (`trace_matching`) counts in standard deviations of
the matches of held-out spans with the same contribution, so no other miner can move the scale. The match z of an
unused span is then about N(l d, 1), and that of a used one about N(d, 1 + (c d)²). The strength d depends on how the
miner computed, and c on whether it took local steps. With u the used share and t a threshold between 0 and d:

    P(z > t) = (1 - u) Phi(l d - t) + u Phi((d - t) / sqrt(1 + (c d)²))        d = (mean z² - 1) / (mean z (1 + c²))

This is solved for u, as in Storey, "A direct approach to false discovery rates", JRSS B 64, 2002, but with the second
term. Spans are counted because their mean match says little: half of the text gives 0.7 of it. studies/traces.md has
the measurements behind the constants.
"""

import math
from collections.abc import Collection, Iterable
from dataclasses import dataclass, replace
from statistics import NormalDist

import numpy as np
from msgspec import structs
from numpy.typing import NDArray

from fedgpt2.config import ValidatorConfig
from fedgpt2.network.link.connected_miner import ConnectedMiner
from fedgpt2.protocol.messages import Order
from fedgpt2.protocol.round_record import Trace
from fedgpt2.training import codec
from fedgpt2.training.algorithms import algorithm_of, algorithm_of_order
from fedgpt2.training.algorithms.interface import Algorithm
from fedgpt2.types import Hotkey, ModelShape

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


def manner_of(order: Order) -> Manner:
    """Return how clearly the text of `order` should show in an honest answer, by its algorithm and first codec."""
    return manner_for(algorithm_of_order(order), order.answer_codecs[0])


def manner_for(way: Algorithm, answer_codec: str) -> Manner:
    """Return how clearly the assigned text should show in an honest answer, by algorithm (`way`) and codec."""
    if not way.is_gradient:
        return LOCAL
    return EXACT if codec.is_precise(codec.get(answer_codec, "gradient")) else COMPRESSED


def fair_orders(config: ValidatorConfig, miners: Collection[ConnectedMiner]) -> dict[Hotkey, int]:
    """Return for each miner without a work log the most tokens of an order that can be audited."""
    shape = config.model.shape
    return {
        miner.hotkey: fair_tokens(shape, manner_for(algorithm_of(config), config.codec.gradient))
        for miner in miners
        if not miner.writes_log
    }
