"""Measure how useful the admitted contributions are, on text that no miner knows in advance. Blocking.

The ranking is computed only from the `Evidence` that `measure` returns and from the miners' records.

Letters: n contributions, k baseline vectors (what any miner could send without work), d parameters.
"""

import hmac
import logging
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from fedgpt2.data.assignment import Assignment, Pick
from fedgpt2.data.tokens import Tokens
from fedgpt2.errors import CorpusError, Refused
from fedgpt2.model.state import blocks, sum_products
from fedgpt2.protocol.round_record import Audit, BaselineVector, Evidence, Products
from fedgpt2.ranking.audits import Budget, Shared, budget, window_shape
from fedgpt2.ranking.outcomes import is_zero
from fedgpt2.ranking.table import REVISION, draw_sample
from fedgpt2.types import Digest, Hotkey
from fedgpt2.validator.admission import AdmittedGradient
from fedgpt2.validator.context import RunContext
from fedgpt2.validator.step import Combined

__all__ = ["Scoring", "draw_scoring", "inner", "measure", "measure_products"]

Float64 = NDArray[np.float64]

_LOGGER = logging.getLogger(__name__)
_TESTED = 256  # most tokens of a window on which the loss gate tests a step; the miners wait for this test
_TINY = 1e-30  # squared norms below this are imprecise in fp32
_MOST = 0.5  # a contribution with a larger weight in the aggregate is not audited


@dataclass(frozen=True)
class Scoring:
    """Windows of text on which the loss gate tests a step, and the loss on them before the step, in nats per token."""

    picks: tuple[Pick, ...]
    windows: Tokens  # uint16 [n, l + 1], where l is seq_len, but at most 256
    train_loss: float


def draw_scoring(ctx: RunContext, number: int, digests: Sequence[Digest]) -> Scoring:
    """Draw the windows on which the loss gate tests the step of round `number`; compute the loss before the step.

    The draw depends on the evaluation key and on `digests`, those of the admitted contributions, so nobody can know the
    windows before all contributions are in.
    """
    picks = ctx.corpus.score_picks(ctx.directory.key, number, digests, ctx.config.run.score_windows)
    windows = ctx.corpus.score_tokens(picks)[:, : _TESTED + 1]
    return Scoring(picks, windows, ctx.training.evaluation.loss(windows))


def measure(
    ctx: RunContext,
    number: int,
    admitted: Sequence[AdmittedGradient],
    combined: Combined,
    scoring: Scoring,
    baseline: Sequence[tuple[BaselineVector, Tensor]],
) -> Evidence:
    """Compare all admitted contributions with the validator's own gradient on held-out text, and audit some of them.

    An audit checks that a contribution was computed on the miner's assigned text. The validator computes its gradients
    at `training.before`, the weights that the miners had.

    `ranking.audits.budget` limits the tokens used. If this limit is 0, there is no aggregate, or the text cannot be
    read, nothing is measured: the step is already taken, so the round must be committed all the same.
    """
    rule = ctx.config.ranking
    if ctx.config.optimizer.local_steps:  # an audit compares the sizes of gradients; a change of weights is much larger
        rule = replace(rule, audits=0)
    plan = budget(rule, [each.issued.tokens for each in admitted])
    unmeasured = Evidence(revision=REVISION, rule=rule, picks=_places(scoring.picks))
    if combined.norm is None or not plan.gradient:
        return unmeasured
    count, length = window_shape(plan.gradient, ctx.corpus.manifest.seq_len)
    try:
        picks = ctx.corpus.score_picks(ctx.directory.key, number, [each.digest for each in admitted], count)
        windows = ctx.corpus.score_tokens(picks)[:, : length + 1]
    except CorpusError as error:
        _LOGGER.warning("the miners of round %d are not ranked: %s", number, error)
        return unmeasured
    gradient = ctx.training.evaluation.gradient(ctx.training.before, windows)
    hotkeys, values = [each.hotkey for each in admitted], [each.values for each in admitted]
    return Evidence(
        revision=REVISION,
        rule=rule,
        picks=_places(max(picks, scoring.picks, key=len)),  # the shorter one is the beginning of the longer one
        products=measure_products(hotkeys, values, baseline, gradient),
        audits=_audits(ctx, number, admitted, combined, plan),
    )


def _places(picks: Sequence[Pick]) -> tuple[tuple[int, int], ...]:
    return tuple((pick.page, pick.window) for pick in picks)


def _audits(
    ctx: RunContext, number: int, admitted: Sequence[AdmittedGradient], combined: Combined, plan: Budget
) -> tuple[Audit, ...]:
    """Draw miners at random and audit them.

    An audit needs the part of a contribution that is orthogonal to the aggregate. So a contribution is not audited if
    its norm is 0 or if it makes up most of the aggregate.
    """
    able = [each for each in admitted if not is_zero(each.norm) and combined.weights.get(each.hotkey, 0.0) <= _MOST]
    place = {each.hotkey: i for i, each in enumerate(able)}
    drawn = draw_sample(ctx.ranking.table, place, plan.audits, _seed(ctx, number, b"sample"))
    if not drawn:
        return ()
    square, *along = inner([ctx.training.aggregate.flat, *(each.values for each in able)], 1)[0].tolist()
    if not square:
        return ()
    norms, tokens = [each.norm for each in able], [float(each.issued.tokens) for each in able]
    shared = Shared(np.array(norms), np.array(along), square, np.array(tokens))
    rng = np.random.default_rng(int.from_bytes(_seed(ctx, number, b"audit"), "big"))
    audits = (
        _audit(ctx, able[place[hotkey]], partial(shared.trace, place[hotkey]), plan.audit, rng) for hotkey in drawn
    )
    return tuple(audit for audit in audits if audit is not None)


def _seed(ctx: RunContext, number: int, purpose: bytes) -> bytes:
    """Derive a seed from the evaluation key, which is secret until the run is over."""
    return hmac.digest(ctx.directory.key, purpose + number.to_bytes(8, "big"), "sha256")


def _audit(
    ctx: RunContext,
    admitted: AdmittedGradient,
    trace_of: Callable[[float, float], float],
    tokens: int,
    rng: np.random.Generator,
) -> Audit | None:
    """Audit a contribution on `tokens` tokens of its assigned text; None if that is not possible.

    `trace_of` computes the audit's result from two inner products with the gradient on this text: that of the
    contribution, and that of the aggregate.
    """
    assigned, weights = admitted.issued.order.assignment, ctx.training.before
    try:
        windows = ctx.corpus.windows(
            Assignment(Digest(assigned.manifest), assigned.slot, assigned.pages, assigned.windows)
        )
    except (CorpusError, Refused):
        return None
    whole = ctx.corpus.manifest.seq_len
    count, length = window_shape(tokens, whole)
    places = sorted(rng.permutation(len(windows))[:count].tolist())
    start = int(rng.integers(whole - length + 1))  # random, so that a miner cannot train on the audited part only
    gradient = ctx.training.evaluation.gradient(weights, windows[places][:, start : start + length + 1])
    _, slope, shared_slope = inner([gradient, admitted.values, ctx.training.aggregate.flat], 1)[0].tolist()
    trace = trace_of(slope, shared_slope)
    if not math.isfinite(trace):
        return None
    return Audit(hotkey=admitted.hotkey, windows=tuple(places), start=start, trace=trace)


def measure_products(
    hotkeys: Sequence[Hotkey],
    contributions: Sequence[Tensor],
    baseline: Sequence[tuple[BaselineVector, Tensor]],
    gradient: Tensor,
) -> Products:
    """Compute the inner products of `gradient` and the baseline vectors with each other and with all `contributions`.

    `contributions` are in the order of `hotkeys`. All tensors are fp32 [d], each on the device or on the host.
    A contribution with a NaN or infinite inner product is left out.

    Raises ValueError if the norm of the gradient or of a baseline vector is not finite.
    """
    names, vectors = [name for name, _ in baseline], [vector for _, vector in baseline]
    k = len(vectors)
    products = inner([gradient, *vectors, *contributions], k + 1)
    if not np.isfinite(products[:, : k + 1]).all():
        raise ValueError("the norm of the scoring gradient or of a baseline vector is not finite")
    finite = np.isfinite(products[:, k + 1 :]).all(axis=0)
    chosen: list[int] = np.flatnonzero(finite).tolist()
    columns = [k + 1 + i for i in chosen]
    return Products(
        miners=tuple(hotkeys[i] for i in chosen),
        baseline=tuple(names),
        gradient_norm=float(np.sqrt(products[0, 0])),
        gradient=tuple(products[0, columns].tolist()),
        gradient_baseline=tuple(products[0, 1 : k + 1].tolist()),
        contributions_baseline=tuple(map(tuple, products[1:, columns].T.tolist())),
        baseline_gram=tuple(tuple(row[: i + 1]) for i, row in enumerate(products[1:, 1 : k + 1].tolist())),
    )


def inner(rows: Sequence[Tensor], first: int) -> Float64:
    """Compute the inner products of `rows[:first]` with all rows, [first, len(rows)].

    Sums are in fp32 within a block and in float64 across blocks. If fp32 overflows or underflows, all is computed again
    in float64, on the CPU.
    """
    products = _products(rows, first, torch.float32)
    squares = np.diagonal(products)
    if np.isfinite(products).all() and ((squares >= _TINY) | (squares == 0.0)).all():
        return products
    return _products(rows, first, torch.float64)


def _products(rows: Sequence[Tensor], first: int, dtype: torch.dtype) -> Float64:
    return sum_products(torch.bmm(block[:, :first].contiguous(), block.mT) for block in blocks(rows, dtype))
