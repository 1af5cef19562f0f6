"""Audit a round after its step, and return the evidence for its record. `audit` has the kinds of audits."""

from collections.abc import Collection
from functools import partial

from msgspec import UNSET
from msgspec.structs import replace

from fedgpt2.config import ValidatorConfig
from fedgpt2.data.dataset import DataSet
from fedgpt2.protocol.round_record import Evidence
from fedgpt2.system.mps_lock import one_at_a_time
from fedgpt2.types import Hotkey
from fedgpt2.validator.audit.measuring import MeasuredRound
from fedgpt2.validator.audit.meters import measure
from fedgpt2.validator.audit.work_logs import is_exact
from fedgpt2.validator.exact_checks import ExactChecker
from fedgpt2.validator.ranking.table import Table, doubts_in, pays_by_period
from fedgpt2.validator.round_state import Aggregated, Decided
from fedgpt2.validator.step.training_state import Training
from fedgpt2.validator.trust import table_before


@one_at_a_time()
def measure_round(
    config: ValidatorConfig, table: Table, training: Training, corpus: DataSet, checker: ExactChecker, decided: Decided
) -> Evidence:
    """Measure what the run's ranking rule needs, after the step. `table`: of the round before. Blocking."""
    aggregated = decided.aggregated
    measured = MeasuredRound(
        gradients=aggregated.admitted,
        aggregate=aggregated.combined.values,
        weights=aggregated.combined.weights,
        applied=decided.step.applied,
        table=table_before(config.ranking, table, aggregated),
        seed=aggregated.seed,
        corpus=corpus,
        gradient=training.gradient_before,
        factors=partial(training.evaluation.factors, training.before),
        log_chances=decided.checks.log_chances,
        drawn=decided.checks.drawn,
    )
    evidence = measure(training.meter, measured)
    evidence = replace(evidence, hosts=decided.checks.hosts or UNSET, agreements={**decided.checks.agreements} or UNSET)
    if not pays_by_period(config.ranking):
        return evidence
    exact = checker.settle(aggregated, decided.exact, doubts_in(measured.table))
    is_audited = training.meter.audits(each.issued.miner for each in aggregated.admitted)
    weak = tuple(each.hotkey for each in aggregated.admitted if not is_exact(each)) if is_audited else UNSET
    invited = _invited(config, aggregated, weak or ())
    return replace(exact.added_to(evidence), period=aggregated.period or UNSET, weak=weak, invited=invited or UNSET)


def _invited(config: ValidatorConfig, aggregated: Aggregated, weak: Collection[Hotkey]) -> tuple[Hotkey, ...]:
    """Return the miners that are spared the discount for their `weak` proof. On a subnet, nobody is invited."""
    if config.chain.netuid or not config.ranking.discount_for(has_log=False):
        return ()
    return tuple(each.hotkey for each in aggregated.admitted if each.issued.miner.invited and each.hotkey in weak)
