"""What a round asks of the run's ranking rule: trust before the step, and measurements after it. Blocking."""

from collections.abc import Collection, Mapping
from functools import partial

from msgspec import UNSET
from msgspec.structs import replace

from fedgpt2.network.link.base import ConnectedMiner
from fedgpt2.protocol.round_record import Evidence
from fedgpt2.system.storage.mps import one_at_a_time
from fedgpt2.types import Hotkey, Trust
from fedgpt2.validator.aggregation.registry import rule_of
from fedgpt2.validator.audit.budget import is_host
from fedgpt2.validator.audit.measuring import MeasuredRound
from fedgpt2.validator.audit.meters import measure
from fedgpt2.validator.context import RunContext
from fedgpt2.validator.ranking.registry import rule_named
from fedgpt2.validator.ranking.table import trust_in
from fedgpt2.validator.round_state import RoundState

__all__ = ["measure_round", "trust_of"]

_FULL_TRUST = Trust(proven=True, history=1.0)


def trust_of(ctx: RunContext, miners: Collection[ConnectedMiner]) -> Mapping[Hotkey, Trust] | None:
    """Return what audits have shown of the `miners`; None if the run's aggregation does not follow verified work."""
    config = ctx.config
    if not (rule_named(config.ranking.rule).weighs(config.ranking) and rule_of(config.aggregation.rule).follows_trust):
        return None
    trust = trust_in(ctx.ranking.table.under(config.ranking), [miner.hotkey for miner in miners])
    return trust | {miner.hotkey: _FULL_TRUST for miner in miners if is_host(config, miner)}


@one_at_a_time()
def measure_round(ctx: RunContext, now: RoundState) -> Evidence:
    """Measure what the run's ranking rule needs, after the step."""
    training = ctx.training
    measured = MeasuredRound(
        gradients=now.admitted,
        aggregate=now.combined.values,
        weights=now.combined.weights,
        applied=now.step.applied,
        table=ctx.ranking.table.under(ctx.config.ranking),
        seed=now.seed,
        corpus=ctx.corpus,
        gradient=training.gradient_before,
        factors=partial(training.evaluation.factors, training.before),
        gradient_along=training.gradient_along,
        log_chances=now.checks.log_chances,
    )
    return replace(measure(training.meter, measured), hosts=now.checks.hosts or UNSET)
