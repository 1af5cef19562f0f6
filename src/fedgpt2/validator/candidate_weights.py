"""Predict the weights after a round from its unchecked gradients, for `validator.speculation`. Blocking.

This repeats the arithmetic of admission, aggregation and step, and must give the same bits as the round's own step, or
miners drop every speculation. It writes only to buffers that those fill anew.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from fedgpt2.config import ValidatorConfig
from fedgpt2.data.dataset import DataSet
from fedgpt2.errors import PeerError
from fedgpt2.model.flat_state import FlatState
from fedgpt2.network.link.interface import IssuedOrder, OrderResult
from fedgpt2.network.link.shared_memory.bodies import SharedBody, SharedScratch
from fedgpt2.protocol.round_record import PlanRecord
from fedgpt2.training import codec
from fedgpt2.training.algorithms import algorithm_of
from fedgpt2.types import Digest
from fedgpt2.validator.admitted_gradient import AdmittedGradient
from fedgpt2.validator.audit.round_seed import RoundSeed
from fedgpt2.validator.miner_knowledge import RankingState
from fedgpt2.validator.notices.fallbacks import speculation_obstacle
from fedgpt2.validator.plan.quorum import Quorum
from fedgpt2.validator.step.admission import AdmissionResult, check_values
from fedgpt2.validator.step.training_state import Training
from fedgpt2.validator.step.update import aggregate, choose_rule, prepare_step
from fedgpt2.validator.trust import trust_of


def is_predictable(config: ValidatorConfig, training: Training, plan: PlanRecord, miners: int) -> bool:
    """Whether the weights after a round with this `plan` can be predicted, and a second step is cheap enough."""
    on_gpu = training.weights.device.type == "cuda" and miners <= training.contributions.room
    return on_gpu and algorithm_of(config, plan).stateless and speculation_obstacle(config) is None


@dataclass(frozen=True, kw_only=True)
class Predictor:
    """Computes the candidate weights of one round."""

    config: ValidatorConfig
    training: Training
    corpus: DataSet
    ranking: RankingState  # read only when the round before is committed
    key: bytes  # the run's evaluation key

    def weights(
        self,
        answers: Sequence[SharedBody],
        out: SharedScratch,
        *,
        orders: Sequence[IssuedOrder],
        plan: PlanRecord,
        quorum: Quorum,
        lr: float,
    ) -> SharedBody | None:
        """Encode into `out` the weights that follow if all `answers` are admitted and the gate allows `lr`.

        Returns None if it is plain already that they will not, or if memory is short.
        """
        training = self.training
        rule = self.config.aggregation.rule
        gradients = self._decoded(orders, answers)
        if gradients is None:
            return None
        results = [AdmissionResult(OrderResult(each.issued), gradient=each) for each in gradients]
        combined = aggregate(
            rule,
            choose_rule(quorum, results),
            gradients,
            training.history,
            RoundSeed(self.key, orders[0].order.round, digests=()),
            out=training.aggregate.flat,
            corpus=self.corpus,
            trust=trust_of(self.config, self.ranking.table, [each.issued.miner for each in gradients]),
            optimizer=self.config.optimizer.name,
        )
        training.follow(plan)
        if prepare_step(training, combined).reason:
            return None
        weights = training.evaluation.scratch
        training.optimizer.preview(lr, weights)
        body = training.versions.codec.encode(weights.schema, weights.flat, scratch=out)
        return out.share(training.versions.codec.name, body.header, body.data)

    def _decoded(self, orders: Sequence[IssuedOrder], answers: Sequence[SharedBody]) -> list[AdmittedGradient] | None:
        """Copy the answers from their segments to the device; None if one is invalid, or has no room there."""
        schema = self.training.weights.schema
        dense = codec.get(self.config.codec.gradient, "gradient")
        gradients = []
        for index, (issued, answer) in enumerate(zip(orders, answers, strict=True)):
            row = self.training.contributions.row(index)
            if row is None:
                return None
            answer.segment.pin(row.device)
            try:
                dense.decode_into(answer.layout(dense, schema), answer.data, row)
                norm = check_values(FlatState(schema, row), self.config.limits.gradient_norm)
            except PeerError:  # admission blames the miner, if that is what it signs
                return None
            gradients.append(AdmittedGradient(issued, Digest(""), row, norm))
        return gradients
