"""Aggregate the admitted contributions and update the weights, or keep the weights and return the reason. Blocking.

What hostile miners could do with admitted contributions, and what stops them:

    send any values                               a robust rule, if at most 1 in 4 is hostile (aggregation.pipeline)
    add the same small bias in every round        miners whose running mean deviates are left out (aggregation.history)
    send one gradient under many hotkeys          near-identical gradients together count as one (aggregation.stages)
    raise the loss in spite of all this           the loss gate tests each step on text that nobody knows in advance
"""

import hmac
import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum

from fedgpt2.aggregation.history import History, deviating, updated
from fedgpt2.aggregation.pipeline import Aggregate, Terms, combine, terms
from fedgpt2.data.tokens import Tokens
from fedgpt2.errors import MinerFault, Refused
from fedgpt2.protocol.round_record import GateRecord
from fedgpt2.types import Digest, Hotkey
from fedgpt2.validator.admission import AdmissionResult, AdmittedGradient
from fedgpt2.validator.context import RunContext

__all__ = ["Combined", "SkipReason", "Step", "aggregate", "apply_step", "prepare_step", "try_step"]

_SHARES = (1.0, 0.5, 0.25, 0.125)  # fractions of the learning rate that the loss gate (`try_step`) tries in turn


class SkipReason(StrEnum):
    """Why a step was skipped or reduced."""

    TOO_FEW = "too_few"  # fewer gradients were admitted than `Terms.least`
    NON_FINITE = "non_finite"
    LOSS_GATE = "loss_gate"
    HALVED = "halved"  # the learning rate was halved, once or more, because the full step would have raised the loss


@dataclass(frozen=True)
class Combined:
    """The result of aggregation. If there is no aggregate, `reason` says why."""

    by: Terms  # the aggregation rule and the number of hostile gradients that it must tolerate
    reason: SkipReason | None
    norm: float | None = None  # of the aggregate; None before `prepare_step`
    weights: Mapping[Hotkey, float] = field(default_factory=dict)  # of each miner's gradient in the aggregate
    clusters: Mapping[Hotkey, int] = field(default_factory=dict)  # miners with near-identical gradients share a number
    history: History | None = None  # running means of the miners' gradients, with this round; None: unchanged


@dataclass(frozen=True)
class Step:
    """Whether there was an optimizer step; `reason`: why there was none, or why `lr` was reduced."""

    applied: bool
    reason: SkipReason | None = None
    lr: float = 0.0


def aggregate(
    ctx: RunContext, number: int, results: Sequence[AdmissionResult], unsteady: Collection[Hotkey] = ()
) -> Combined:
    """Aggregate the admitted gradients.

    `unsteady`: miners that were often late or missing in recent rounds (see `membership`), with or without an order.
    The aggregation rule, and the number of gradients that may be hostile, depend on the number of miners (unsteady ones
    included) and on how many were refused for a fault. A step needs fewer gradients if unsteady miners sent none.
    """
    admitted = [each.gradient for each in results if each.gradient is not None]
    refused = sum(isinstance(each.failure, MinerFault) for each in results)
    miners = {each.result.issued.miner.hotkey for each in results}.union(unsteady)
    absent = set(unsteady).difference(each.hotkey for each in admitted)
    by = terms(ctx.config.aggregation.rule, len(miners), refused, len(absent))
    if len(admitted) < by.least:
        return Combined(by, SkipReason.TOO_FEW)
    history, left_out = _deviating(ctx, by, admitted)
    formed = _form(ctx, number, by, admitted, left_out)
    clusters = {admitted[i].hotkey: cluster for cluster, group in enumerate(formed.groups) for i in group}
    weights = {each.hotkey: weight for each, weight in zip(admitted, formed.weights, strict=True)}
    return Combined(by, None, weights=weights, clusters=clusters, history=history)


def prepare_step(ctx: RunContext, combined: Combined) -> Combined:
    """Compute the direction of the optimizer step; returns `combined` with the aggregate's norm, if it is finite."""
    if combined.reason:
        return combined
    try:
        return replace(combined, norm=ctx.training.prepare())
    except Refused:
        return Combined(combined.by, SkipReason.NON_FINITE, history=combined.history)


def _deviating(
    ctx: RunContext, by: Terms, admitted: Sequence[AdmittedGradient]
) -> tuple[History | None, tuple[int, ...]]:
    """Return each miner's running mean with these gradients added, and the indices of miners that deviate too much.

    Only the rule `default` uses these means (the history); the other rules are used as published.
    """
    if by.rule != "default":
        return None, ()
    hotkeys, norms = [each.hotkey for each in admitted], [each.norm for each in admitted]
    history = updated(ctx.training.history, hotkeys, [each.values for each in admitted], norms, ctx.directory.key)
    return history, deviating(history, hotkeys, by.f)


def _form(
    ctx: RunContext, number: int, by: Terms, admitted: Sequence[AdmittedGradient], left_out: Collection[int]
) -> Aggregate:
    """Write the aggregate of the admitted gradients to `ctx.training.aggregate`."""
    values, norms = [each.values for each in admitted], [each.norm for each in admitted]
    tokens = [each.issued.tokens for each in admitted]
    seed = _seed(ctx.directory.key, number, [each.digest for each in admitted])
    return combine(by, values, norms, tokens, ctx.training.aggregate.flat, seed, left_out)


def _seed(key: bytes, number: int, digests: Sequence[Digest]) -> int:
    """Return the seed of the rule's random draws: secret until all contributions are in, verifiable after the run."""
    message = b"aggregate" + number.to_bytes(8, "big") + "".join(sorted(digests)).encode("ascii")
    return int.from_bytes(hmac.digest(key, message, "sha256")[:8], "big")


def try_step(ctx: RunContext, lr: float, combined: Combined, before: float, windows: Tokens) -> GateRecord | None:
    """Find the largest share of the learning rate `lr` whose step raises the loss by at most `aggregation.tolerance`.

    Tries `_SHARES`; the share is 0 if none of them passes. The loss is measured on `windows`; `before`: its value
    before the step. Returns None if the loss gate is off or there is no aggregate.
    """
    if combined.norm is None or not ctx.config.aggregation.gate:
        return None
    after = math.nan
    for share in _SHARES:
        after = ctx.training.trial(share * lr, windows)
        if after <= before + ctx.config.aggregation.tolerance:
            return GateRecord(before=before, after=after, share=share)
    return GateRecord(before=before, after=after if math.isfinite(after) else None, share=0.0)


def apply_step(ctx: RunContext, lr: float, combined: Combined, gate: GateRecord | None) -> Step:
    """Take the optimizer step, with the fraction of the learning rate `lr` that the loss gate accepted.

    If the share is 0, the weights stay as they are. The history of the miners' gradients is updated in any case.
    """
    if combined.history is not None:
        ctx.training.history = combined.history
    share = gate.share if gate else 1.0
    if combined.norm is None or share == 0.0:
        return Step(applied=False, reason=combined.reason or SkipReason.LOSS_GATE)
    lr *= share
    ctx.training.step(lr)
    return Step(applied=True, reason=SkipReason.HALVED if share < 1.0 else None, lr=lr)
