"""Choose the form of the rule `verified`, or of a plugin derived from it, for rounds that today's does not rank."""

import copy
from functools import cache
from typing import Any

from fedgpt2.compat.verified.friends import RECORDED_VERDICTS
from fedgpt2.compat.verified.rule import VERIFIED as FROZEN
from fedgpt2.config import Ranking
from fedgpt2.validator.ranking.registry import rule_named
from fedgpt2.validator.ranking.rule import RankingRule
from fedgpt2.validator.ranking.verified.rule import Verified

__all__ = ["former_form"]


def former_form(name: str, settings: Ranking, revision: int | None) -> RankingRule[Any]:
    """Return the form of the rule `name` for a round of an earlier `revision`, or for `settings` without periods."""
    is_frozen = not settings.period or (revision is not None and revision <= FROZEN.revision)
    return _rebased(name, FROZEN if is_frozen else RECORDED_VERDICTS)


@cache
def _rebased(name: str, form: RankingRule[Any]) -> RankingRule[Any]:
    """Return the rule `name` with the methods of `form` in place of those of `Verified`. A plugin keeps its own."""
    rule = rule_named(name)
    if type(rule) is Verified:
        return form
    base = type(type(form).__name__, (type(form), Verified), {})  # it comes between the plugin and `Verified`
    plugin = copy.copy(rule)
    plugin.__class__ = type(type(rule).__name__, (type(rule), base), {})
    return plugin
