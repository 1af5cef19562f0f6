"""Aggregate the admitted contributions and update the weights, or keep the weights and return the reason. Blocking.

`aggregation.default` lists what hostile miners could do with admitted contributions, and what stops them. If they
raise the loss in spite of that, the loss gate finds it: it tests steps on text that nobody knows in advance.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum
from functools import partial

from torch import Tensor

from fedgpt2.batch import Batch
from fedgpt2.config.defaults import MUONS
from fedgpt2.data.dataset import DataSet
from fedgpt2.errors import MinerFault, Reason, Refused
from fedgpt2.protocol.round_record import GateRecord
from fedgpt2.protocol.streaming import Fragment
from fedgpt2.system.mps_lock import one_at_a_time
from fedgpt2.types import Hotkey, Trust
from fedgpt2.validator.admitted_gradient import AdmittedGradient
from fedgpt2.validator.aggregation.history import History
from fedgpt2.validator.aggregation.interface import Admitted, Dropped, Terms
from fedgpt2.validator.aggregation.registry import combine
from fedgpt2.validator.aggregation.sparse import Matrix
from fedgpt2.validator.audit.round_seed import RoundSeed
from fedgpt2.validator.audit.sequences import assigned_batches, assigned_targets
from fedgpt2.validator.plan.quorum import Quorum
from fedgpt2.validator.step.admission import AdmissionResult
from fedgpt2.validator.step.training_state import Training


class SkipReason(StrEnum):
    """Why a step was skipped or reduced."""

    TOO_FEW = "too_few"  # fewer gradients were admitted than `Terms.least`
    NON_FINITE = "non_finite"
    WRONG_SUM = "wrong_sum"  # of the masked answers of sites
    LOSS_GATE = "loss_gate"
    HALVED = "halved"  # the learning rate was halved, once or more, because the full step would have raised the loss


@dataclass(frozen=True)
class Combined:
    """The result of aggregation. If there is no aggregate, `reason` says why."""

    by: Terms  # the aggregation rule and the number of hostile gradients that it must tolerate
    history: History  # running means of the miners' gradients, after this round
    reason: SkipReason | None = None
    values: Tensor | None = None  # the aggregate, fp32 [d]; `prepare_step` may clip it in place
    norm: float | None = None  # of the aggregate before it is clipped; None before `prepare_step`
    weights: Mapping[Hotkey, float] = field(default_factory=dict)  # of each miner's gradient in the aggregate
    clusters: Mapping[Hotkey, int] = field(default_factory=dict)  # miners with near-identical gradients share a number
    dropped: Mapping[Hotkey, Dropped] = field(default_factory=dict)  # see `Aggregate.dropped`


@dataclass(frozen=True)
class Step:
    """Whether a round has an optimizer step; `reason`: why it has none, or why `lr` was reduced."""

    applied: bool
    reason: SkipReason | None = None
    lr: float = 0.0
    gate: GateRecord | None = None  # None if the loss gate is off or there is no aggregate


def choose_rule(quorum: Quorum, results: Sequence[AdmissionResult]) -> Terms:
    """Return the aggregation rule of a round with these `results`, and how many of its gradients may be hostile."""
    admitted = [each.result.issued.miner for each in results if each.gradient is not None]
    return quorum.terms(
        admitted=len(admitted),
        strangers=sum(not miner.own for miner in admitted),
        refused=sum(isinstance(each.failure, MinerFault) for each in results),
        gone=sum(_is_gone(each) for each in results),
    )


def _is_gone(each: AdmissionResult) -> bool:
    """Whether a miner has left or cannot be reached. One that is merely late takes part in the next round."""
    return bool(each.result.traffic.away or (each.failure and each.failure.reason is Reason.UNREACHABLE))


@one_at_a_time()
def aggregate(
    rule: str,
    by: Terms,
    gradients: Sequence[AdmittedGradient],
    history: History,
    seed: RoundSeed,
    *,
    out: Tensor,
    corpus: DataSet,
    trust: Mapping[Hotkey, Trust] | None = None,
    optimizer: str = "",
) -> Combined:
    """Write the aggregate of `gradients` to `out`, fp32 [d], unless they are too few. Changes nothing else.

    `rule`: that of the run; `by`: the terms of the round; `history`: the running means of the miners' gradients before
    it; `trust`: what audits have shown of the miners; `optimizer`: the name of the one with which they stream.
    Raises SetupError if a user's own rule fails, and CorpusError if the targets of masked data cannot be counted.
    """
    if len(gradients) < by.least:
        return Combined(by, history, SkipReason.TOO_FEW)
    hotkeys = [each.hotkey for each in gradients]
    fragment = common_fragment(gradients)
    admitted = Admitted(
        hotkeys=hotkeys,
        rows=[each.values for each in gradients],
        norms=[each.norm for each in gradients],
        tokens=[each.targets or assigned_targets(corpus, [each.issued])[0] for each in gradients],
        seed=seed.for_rule(),
        key=seed.key,
        trust=() if trust is None else [trust[hotkey] for hotkey in hotkeys],
        heads=partial(_heads, gradients, corpus),
        fragment=fragment,
        masked=corpus.manifest.packed,
        spec=gradients[0].issued.order.model.spec(),
        muon=optimizer in MUONS,
    )
    formed, history = combine(rule, by, admitted, history, out)
    weights = dict(zip(hotkeys, formed.weights, strict=True))
    clusters = {hotkeys[i]: cluster for cluster, group in enumerate(formed.groups) for i in group}
    dropped = {hotkeys[i]: why for i, why in formed.dropped.items()}
    return Combined(by, history, values=out, weights=weights, clusters=clusters, dropped=dropped)


def common_fragment(gradients: Sequence[AdmittedGradient]) -> Fragment | None:
    """Return `Admitted.fragment`. A follower cannot rely on its leader to have ordered the same one from all miners."""
    fragments = {Fragment.named(each.issued.order.answer_codecs[0]) for each in gradients}
    return fragments.pop() if len(fragments) == 1 else None


def _heads(gradients: Sequence[AdmittedGradient], corpus: DataSet) -> dict[int, tuple[Matrix, Batch]]:
    """Return `Admitted.heads`, without the contributions whose text cannot be read."""
    spec = gradients[0].issued.order.model.spec()
    if spec.head in spec.frozen:
        return {}
    corpus.make_room(len(gradients))
    texts = assigned_batches(corpus, [each.issued.order for each in gradients])
    read = {i: each for i, each in enumerate(gradients) if each.hotkey in texts}
    return {i: (each.tensors.matrix(spec.head), texts[each.hotkey]) for i, each in read.items()}


def prepare_step(training: Training, combined: Combined) -> Combined:
    """Compute the direction of the optimizer step; returns `combined` with the aggregate's norm, if it is finite.

    The aggregate must have been written to `training.aggregate`.
    """
    if combined.reason:
        return combined
    try:
        return replace(combined, norm=training.prepare())
    except Refused:
        return Combined(combined.by, combined.history, SkipReason.NON_FINITE)
