"""The aggregation rules by name, and how a round applies one. To add a rule, register it here."""

import math
from dataclasses import replace

from jaxtyping import Float32
from torch import Tensor

from fedgpt2.errors import SetupError
from fedgpt2.registry import Registry, plugin_errors
from fedgpt2.validator.aggregation.default import VerifiedPipeline
from fedgpt2.validator.aggregation.history import History
from fedgpt2.validator.aggregation.interface import Admitted, Aggregate, Rule, Terms
from fedgpt2.validator.aggregation.pipeline import Pipeline
from fedgpt2.validator.aggregation.rules import (
    CenteredClipping,
    CoordinatewiseRule,
    GeometricMedian,
    Krum,
    Mean,
    Median,
    MultiKrum,
    PlainFunction,
    TrimmedMean,
    WeightingRule,
)
from fedgpt2.validator.aggregation.sparse import by_form
from fedgpt2.validator.aggregation.stages import ARC, NNM, Bucketing, NormClip
from fedgpt2.validator.aggregation.token_mean import TokenMean

_FLAG = "--aggregation.rule"


def _adapt(name: str, loaded: object) -> Pipeline:
    """Make a pipeline from a user's `Pipeline`, rule, rule class, or function (rows [n, d], f) -> [d]."""
    rule = loaded() if isinstance(loaded, type) else loaded
    if isinstance(rule, Pipeline):
        return rule
    if isinstance(rule, WeightingRule | CoordinatewiseRule):
        return Pipeline((), rule)
    if callable(rule):
        return Pipeline((), PlainFunction(rule))
    raise TypeError("expected a Pipeline, a rule, or a function (rows, f) -> aggregate")


_CLIPPED_MEAN = Pipeline((NormClip(),), Mean())

RULES: Registry[TokenMean | Pipeline] = Registry("rule", _adapt)
RULES.register("mean", TokenMean())
RULES.register("default", VerifiedPipeline((NormClip(), NNM()), GeometricMedian(), "clipped_mean", _CLIPPED_MEAN))
RULES.register("clipped_mean", _CLIPPED_MEAN)
RULES.register("median", Pipeline((), Median()))
RULES.register("trimmed_mean", Pipeline((), TrimmedMean()))
RULES.register("krum", Pipeline((), Krum()))
RULES.register("multi_krum", Pipeline((), MultiKrum()))
RULES.register("geometric_median", Pipeline((), GeometricMedian()))
RULES.register("centered_clipping", Pipeline((), CenteredClipping()))
RULES.register("nnm_trimmed_mean", Pipeline((NNM(),), TrimmedMean()))
RULES.register("nnm_median", Pipeline((NNM(),), Median()))
RULES.register("arc_nnm_trimmed_mean", Pipeline((ARC(), NNM()), TrimmedMean()))
RULES.register("bucketing_geometric_median", Pipeline((Bucketing(),), GeometricMedian()))


def rule_of(name: str) -> Rule:
    """Return the rule called `name`. Raises UsageError for an unknown name."""
    return RULES.get(name, _FLAG)


def is_plugin(name: str) -> bool:
    """Whether `name` names a user's own rule."""
    return name not in RULES.names


def pipeline(name: str) -> Pipeline:
    """Return the pipeline called `name`. Raises UsageError for an unknown name.

    The rule `mean`, which weights gradients by their tokens, is no pipeline; for it, return one with a plain mean.
    """
    rule = RULES.get(name, _FLAG)
    return rule if isinstance(rule, Pipeline) else Pipeline((), Mean())


def terms(rule: str, miners: int, refused: int, absent: int = 0) -> Terms:
    """Return the terms of a round in a run with this `rule`; see `Rule.terms`."""
    return rule_of(rule).terms(rule, miners, refused, absent)


def quorum(rule: str, asked: int, share: float, absent: int = 0) -> int:
    """Return after how many contributions a round ends: `share` of the `asked` miners, but at least `Terms.ample`."""
    wanted = math.ceil(round(share * asked, 6))  # rounded first: 0.28 * 25 is 7.000000000000001 in floats
    return max(wanted, terms(rule, asked + absent, 0, absent).ample)


def combine(
    rule: str, by: Terms, admitted: Admitted, history: History, out: Float32[Tensor, " d"]
) -> tuple[Aggregate, History]:
    """Apply the run's `rule`; see `Rule.aggregate`. Raises SetupError if a user's own rule fails."""
    found = rule_of(rule)
    if is_plugin(rule):  # it may rely on the places of the tensors, so it always gets whole vectors
        with plugin_errors(lambda what: SetupError(f"{_FLAG} {rule}: {what}")):
            return found.aggregate(by, admitted, history, out)
    dense, sparse = by_form(admitted.rows)
    if admitted.fragment is None or dense:
        return found.aggregate(by, admitted, history, out)
    # All rows have the same positions, so their values are short dense vectors, on which every rule is fastest.
    values = out.new_empty(len(sparse[0].values))
    result = found.aggregate(by, replace(admitted, rows=[row.values for row in sparse.values()]), history, values)
    replace(sparse[0], values=values).add_to(out.zero_(), 1.0)
    return result
