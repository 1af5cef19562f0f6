"""Repeat the leader's steps from one of its checkpoints, and compare. A follower and `fedgpt2 evidence` both do this.

What a leader could do, and what shows it:

    invent or change a contribution               the miner's signature (`signed_round`)
    refuse a valid one for its values             the follower admits it again
    use other weights or a rate than it states    the step is repeated with the stated ones
    state a rate that its schedule lacks          the schedule is in its signed settings
    change what miners do not see of its state    its next checkpoint is compared, too
    order other sequences than it states          its signed orders (`signed_round`)
    repeat or skip sequences of an epoch          only the follower's own records and data (`deal_check`)
    state unfair weights                          only the follower's own audits (`fairness`)

`tolerance` says which differences rounding explains. All of it blocks.

A follower takes the step with the leader's code. If the step that follows from a round changes, raise
`FOLLOWER_PROTOCOL`, or followers of another version report an honest leader.
"""

import math
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace

from torch import Tensor

from fedgpt2.errors import PeerError, Reason, Refused
from fedgpt2.network.link.blobs import Blob
from fedgpt2.network.link.interface import OrderResult
from fedgpt2.protocol.following import CheckpointStatement, Exchange, RunStatement
from fedgpt2.protocol.messages import BlobRef
from fedgpt2.protocol.round_record import MinerRecord, RoundRecord
from fedgpt2.training.algorithms import algorithm_of
from fedgpt2.training.optim.server_optimizer import ServerOptimizer
from fedgpt2.training.optim.streaming_hyperparameters import is_moderate
from fedgpt2.training.weights.rounding import may_round, round_weights
from fedgpt2.validator.admitted_gradient import AdmittedGradient
from fedgpt2.validator.aggregation.interface import SMALLEST, Admitted, Terms
from fedgpt2.validator.aggregation.registry import combine, is_plugin, rule_of, terms
from fedgpt2.validator.aggregation.rules import token_weights, weighted_mean
from fedgpt2.validator.followers.blob_folder import BlobFolder
from fedgpt2.validator.followers.checkpoints import as_state_blob, load_moments, load_state, load_velocity
from fedgpt2.validator.followers.signed_round import Finding, InvalidRoundError, SignedRound
from fedgpt2.validator.followers.tolerance import Allowance, added, allowance_of, distances, sent_distances, worst
from fedgpt2.validator.plan.schedule import Position, server_rate
from fedgpt2.validator.step.admission import AdmissionResult, admit
from fedgpt2.validator.step.device_memory import Lease
from fedgpt2.validator.step.loss_gate import SHARES
from fedgpt2.validator.step.training_state import Training
from fedgpt2.validator.step.update import common_fragment

_ROUNDING = 1e-4  # relative error of a norm or a weight
_BY_VALUES = (Reason.NON_FINITE, Reason.NORM_BOUND, Reason.DUPLICATE)  # refusals for which the leader had the body


class Replay:
    """The state of a run, as it follows from a checkpoint of the leader and the rounds since then."""

    def __init__(self, run: RunStatement, training: Training, folder: BlobFolder, lease: Lease) -> None:
        """`training` has the settings of `run`; `folder` gets the blobs; `lease` gives buffers for contributions."""
        self.spare = training.weights.empty_like()
        self.tokens = 0  # trained so far
        self.in_step = False  # whether the state is the leader's; after a wrong step, nothing can be compared
        self.closest = 0.0  # the largest `Excess.ratio` so far; 1 is the limit
        self._run = run
        self._training = training
        self._folder = folder
        self._lease = lease
        self._allowed: Allowance = {}
        self._rule_steps = 0  # the fewest that the leader's update rule can have taken

    def load(self, checkpoint: CheckpointStatement) -> None:
        """Go on from a checkpoint. Raises PeerError if it is invalid."""
        self.in_step = False
        optimizer = self._training.optimizer
        if checkpoint.steps != optimizer.steps:  # the rounds in between are unknown
            self._rule_steps = 0
            optimizer.outer_steps = min(optimizer.outer_steps, checkpoint.steps)
        load_state(self._training, self._folder, checkpoint, self.spare)
        self._training.aggregate.flat.zero_()
        self.tokens, self.in_step, self._allowed = checkpoint.tokens, True, {}

    def compare(self, checkpoint: CheckpointStatement) -> Iterator[Finding]:
        """Compare the state with the leader's after the same round; `load` must follow. Raises PeerError as that does.

        Two states of the optimizer are compared by the steps that they would take next, for the last aggregate.
        """
        training, ours, theirs = self._training, self._training.evaluation.scratch, self.spare
        if not self.in_step:
            return
        if (checkpoint.tokens, checkpoint.steps) != (self.tokens, training.optimizer.steps):
            yield Finding("wrong_step", "its checkpoint counts other tokens or steps than its records")
        self._folder.decode(checkpoint.weights, theirs.schema, theirs.flat)
        yield from self._beyond(distances(training.weights, theirs), self._allowed, "in its checkpoint, ")
        self._prepare()
        training.optimizer.preview(1.0, ours)
        load_moments(training, self._folder, checkpoint)
        self._prepare()
        training.optimizer.preview(1.0, theirs)
        allowed = allowance_of(training.weights, ours, training.config.model.shape.spec(), training.optimizer.config)
        yield from self._beyond(distances(ours, theirs), allowed, "in its optimizer's state, ")
        load_velocity(self._folder, checkpoint, theirs).flat.add_(training.weights.flat)
        ours.copy_(training.weights).flat.add_(training.optimizer.velocity.flat if training.optimizer.velocity else 0.0)
        allowed = allowance_of(training.weights, ours, training.config.model.shape.spec(), training.optimizer.config)
        yield from self._beyond(distances(ours, theirs), allowed, "in its outer momentum, ")

    def results(self, signed: SignedRound) -> list[OrderResult]:
        """Return the result of each order of the next round. Raises InvalidRoundError."""
        training = self._training
        if signed.record.parent != training.versions.digest():
            raise InvalidRoundError("the round does not begin with the weights of the round before")
        if not any(miner.admitted for miner in signed.record.miners):
            raise InvalidRoundError("no contribution is admitted")
        terms_of(signed.record, training.config.aggregation.rule)
        return list(signed.results(training.config.model.shape, self._run.seq_len, self._folder, self._lease))

    def admit(
        self, signed: SignedRound, received: Sequence[OrderResult]
    ) -> tuple[list[AdmissionResult], list[Finding]]:
        """Check the contributions again; those that the leader admitted get a gradient. Raises InvalidRoundError."""
        training, limits = self._training, self._training.config.limits
        lenient = replace(limits, gradient_norm=limits.gradient_norm * (1 + _ROUNDING))
        checked = admit(received, lenient, self._lease, rows=training.contributions.row)
        results, findings = list[AdmissionResult](), list[Finding]()
        for miner, exchange, result in zip(signed.record.miners, signed.details.exchanges, checked, strict=True):
            if not miner.admitted:
                findings += _refused_wrongly(miner, exchange, result, limits.gradient_norm)
                results.append(replace(result, gradient=None))
            elif result.gradient is None:
                raise InvalidRoundError(f"{miner.hotkey} is admitted without a valid contribution")
            else:
                results.append(result)
        return results, findings

    def _read(self, ref: BlobRef, out: Tensor) -> Blob:
        """Decode what the leader has encoded. Raises InvalidRoundError; Refused for a missing blob or codec."""
        try:
            return self._folder.decode(ref, self.spare.schema, out)
        except PeerError as error:
            if error.reason in (Reason.UNKNOWN_BLOB, Reason.UNSUPPORTED_CODEC):  # no fault of the leader
                raise
            raise InvalidRoundError(f"blob {ref.digest[:16]} cannot be decoded: {error}") from error

    def step(
        self, signed: SignedRound, gradients: Sequence[AdmittedGradient], targets: Sequence[int] | None
    ) -> list[Finding]:
        """Repeat the step, and take over the weights that miners got. Raises InvalidRoundError if there are none.

        `targets`: those of each gradient's order; None if they are unknown, because masked data is not at hand.
        """
        record, training = signed.record, self._training
        position = Position(record.round, self.tokens, sum(each.issued.tokens for each in gradients))
        self.tokens = position.before if record.is_void else position.after
        if not record.applied:
            if record.model != record.parent:
                raise InvalidRoundError("the weights have changed without a step")
            return []
        if signed.details.weights is None:
            raise InvalidRoundError("the step lacks its result")
        training.follow(record.plan)
        blob, rounded = self._decode(signed.details.weights, record)
        findings = list(self._stated_wrongly(record, gradients, position, targets))
        if not (record.plan and record.plan.streaming):
            self._adopt_outer_steps(signed.details.outer_steps or 0)
        same_rule = self._aggregate(signed, gradients)
        for finding in self._take_step(blob, record, bf16=signed.details.precision == "bf16"):
            # near a tie, the rule may mix other contributions than on the leader's machine
            findings.append(finding if same_rule else finding._replace(proof=False))
            self.in_step = False
        training.versions.adopt(self.spare, as_state_blob(blob), record.model, rounded=rounded)
        return findings

    def _adopt_outer_steps(self, stated: int) -> None:
        """Take the leader's count, which a follower that has joined late cannot know. Raises InvalidRoundError."""
        optimizer = self._training.optimizer
        if optimizer.steps - stated < self._rule_steps:
            raise InvalidRoundError("it states more outer steps than the run has taken")
        optimizer.outer_steps = stated
        if stated:
            self._rule_steps = optimizer.rule_steps

    def _decode(self, ref: BlobRef, record: RoundRecord) -> tuple[Blob, bool]:
        """Write the weights after the step to `spare`; also returns whether the leader has then rounded them."""
        versions, blob = self._training.versions, self._read(ref, self.spare.flat)
        if ref.base is not None:
            self.spare.flat.add_(versions.on_device().flat)
        digest = versions.digest_of(self.spare)
        if rounded := digest != record.model and may_round(ref):
            round_weights(copy := self._training.evaluation.scratch.copy_(self.spare))
            digest = versions.digest_of(copy)
        if ref.base not in (None, record.parent) or digest != record.model:
            raise InvalidRoundError("the new weights do not have the digest that the record states")
        return blob, rounded

    def _stated_wrongly(
        self,
        record: RoundRecord,
        gradients: Sequence[AdmittedGradient],
        position: Position,
        targets: Sequence[int] | None,
    ) -> Iterator[Finding]:
        """Check the learning rate, and what all rules of the package keep: they form a mean of shortened vectors."""
        config, weights = self._training.config, [miner.weight for miner in record.miners if miner.admitted]
        rate, shares = server_rate(config, position, record.plan), SHARES if config.aggregation.gate else SHARES[:1]
        if not any(math.isclose(record.lr, share * rate, rel_tol=_ROUNDING) for share in shares):
            yield Finding("wrong_step", f"its learning rate is {record.lr:.4g}, that of its schedule {rate:.4g}")
        stream = record.plan and record.plan.streaming
        if stream and (config.round.streaming == "off" or not is_moderate(stream, len(record.miners))):
            outer = f"an outer momentum of {stream.momentum} at a rate of {stream.outer_rate:.3g}"
            yield Finding("wrong_step", f"its settings and miners do not allow {outer}")
        if not is_plugin(config.aggregation.rule) and (min(weights) < -_ROUNDING or sum(weights) > 1 + _ROUNDING):
            yield Finding("wrong_step", "the weights of the contributions are negative, or their sum is above 1")
        if targets and not rule_of(config.aggregation.rule).robust and not _alike(weights, token_weights(targets)):
            detail = "under the rule mean, the weights of the contributions are not their tokens"
            # evidence holds no data, so nobody else could count the targets under a mask
            yield Finding("wrong_step", detail, proof=list(targets) == [each.issued.tokens for each in gradients])

    def _aggregate(self, signed: SignedRound, gradients: Sequence[AdmittedGradient]) -> bool:
        """Write the aggregate that the record states; returns whether it has the stated weights."""
        record, out = signed.record, self._training.aggregate.flat
        rule, rows = self._training.config.aggregation.rule, [each.values for each in gradients]
        stated = [miner.weight for miner in record.miners if miner.admitted]
        if rule_of(rule).has_weights:
            weighted_mean(rows, stated, out)
            return True
        hotkeys, norms = [each.hotkey for each in gradients], [each.norm for each in gradients]
        tokens, seed = [each.issued.tokens for each in gradients], int(signed.details.rule_seed, 16)
        admitted = Admitted(hotkeys, rows, norms, tokens, seed, fragment=common_fragment(gradients))
        formed, _ = combine(rule, terms_of(record, rule), admitted, {}, out)
        return _alike(stated, formed.weights)

    def _take_step(self, sent: Blob, record: RoundRecord, *, bf16: bool) -> list[Finding]:
        """Step with the aggregate, and compare what miners would get of it with the leader's weights in `spare`."""
        training, ours = self._training, self._training.evaluation.scratch
        optimizer = training.optimizer
        try:
            with _in_fp32(optimizer):
                algorithm_of(training.config, record.plan).prepare_step(optimizer, training.aggregate, record.plan)
        except Refused as error:
            raise InvalidRoundError("the aggregate of the step is not finite") from error
        optimizer.preview(record.lr, ours)
        rounded_rate = record.lr if bf16 and optimizer.uses_rule else 0.0
        spec = training.config.model.shape.spec()
        step = allowance_of(training.weights, ours, spec, optimizer.config, rounded_rate)
        allowed, held = added(self._allowed, step), training.versions.on_device()
        self._rule_steps += optimizer.uses_rule
        training.move(record.lr)
        self._allowed = {} if training.versions.exact else allowed
        found = sent_distances(training.weights, held, sent, self.spare, ours)
        return list(self._beyond(found, allowed, "after its step, ")) if self.in_step else []

    def _prepare(self) -> None:
        with _in_fp32(self._training.optimizer):
            self._training.optimizer.prepare(self._training.aggregate)

    def _beyond(self, found: Allowance, allowed: Allowance, where: str) -> Iterator[Finding]:
        excess = worst(found, allowed)
        self.closest = max(self.closest, excess.ratio)
        if excess.ratio > 1.0:
            yield Finding("wrong_step", f"{where}{excess}")


@contextmanager
def _in_fp32(optimizer: ServerOptimizer) -> Iterator[None]:
    """Context in which steps are prepared in fp32; should this validator lead later, it chooses its precision then."""
    optimizer.precision = "fp32"
    try:
        yield
    finally:
        optimizer.precision = None


def _refused_wrongly(
    miner: MinerRecord, exchange: Exchange, result: AdmissionResult, bound: float
) -> Iterator[Finding]:
    """Check why a miner is not admitted; `result`: the follower's own admission; `bound`: of a gradient's norm."""
    has_failed = exchange.answer is not None and exchange.answer.kind == "failure"
    if result.gradient is not None and result.gradient.norm < (1 - _ROUNDING) * bound:
        yield Finding("left_out", f"it has the valid contribution of {miner.hotkey}, and ignores it")
    elif miner.status == "refused" and miner.reason in _BY_VALUES and not (exchange.received or has_failed):
        yield Finding("left_out", f"it blames the values of {miner.hotkey}, and does not show them")


def terms_of(record: RoundRecord, rule: str) -> Terms:
    """Return the rule of a round in a run whose rule is `rule`. Raises InvalidRoundError if it cannot be that."""
    admitted = sum(miner.admitted for miner in record.miners)
    allowed = {terms(rule, miners, 0).rule for miners in (1, SMALLEST)}
    if record.rule not in allowed or record.f < 0 or (record.applied and admitted <= 2 * record.f):
        raise InvalidRoundError("the record states an aggregation rule that the settings do not allow")
    return Terms(record.rule, record.f, absent=record.f)


def _alike(stated: Sequence[float], weights: Sequence[float]) -> bool:
    return all(abs(one - other) <= _ROUNDING for one, other in zip(stated, weights, strict=True))
