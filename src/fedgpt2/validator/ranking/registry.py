"""The ranking rules by name. To add one, derive it from `RankingRule` and register it here, or name it as a plugin."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict
from typing import TYPE_CHECKING, Any

import msgspec

from fedgpt2.config import Ranking
from fedgpt2.registry import Registry

if TYPE_CHECKING:  # `import fedgpt2` loads this module, and `--help` should not wait for the rules
    from fedgpt2.validator.ranking.rule import RankingRule

__all__ = [
    "FLAG",
    "FROZEN",
    "FURTHER_KEYS",
    "PREDECESSORS",
    "RULES",
    "describe_rule",
    "frozen_base",
    "ranking_name",
    "rule_for",
    "rule_named",
]

FLAG = "--ranking.rule"


def _adapt(_name: str, loaded: object) -> "RankingRule[Any]":
    """Return the ranking rule that a plugin has `loaded`, a class or an instance. Raises TypeError if it is none.

    It also tests that the rule's accounts can be stored as JSON, which a run first does after many rounds.
    """
    from fedgpt2.validator.ranking.rule import RankingRule

    rule = loaded() if isinstance(loaded, type) and issubclass(loaded, RankingRule) else loaded
    if not isinstance(rule, RankingRule):
        raise TypeError("expected a subclass of fedgpt2.validator.ranking.rule.RankingRule, or an instance of one")
    msgspec.json.decode(msgspec.json.encode(rule.account()), type=rule.account)
    return rule


RULES: Registry["RankingRule[Any]"] = Registry("rule", _adapt)
RULES.register_lazily("verified", "fedgpt2.validator.ranking.verified.rule:VERIFIED")
RULES.register_lazily("off", "fedgpt2.validator.ranking.off:OFF")

PREDECESSORS: dict[str, tuple[int, str]] = {}
"""Name of a rule -> up to which revision another rule ranked its rounds, and the name of that rule."""

FROZEN: Registry[Callable[[str, Ranking, int | None], "RankingRule[Any]"]] = Registry("frozen rule")
"""Name of a rule -> a function like `rule_for`, for its earlier revisions and for runs without periods."""

FURTHER_KEYS: Registry[Callable[[Ranking, Sequence[int]], Mapping[str, object]]] = Registry("description")
"""Functions that add keys to `describe_rule`, and have its arguments."""


def rule_named(name: str) -> "RankingRule[Any]":
    """Return a rule; a plugin is imported. Raises UsageError if there is none of this name."""
    return RULES.get(name, FLAG)


def rule_for(name: str, settings: Ranking, revision: int | None = None) -> "RankingRule[Any]":
    """Return the form of the rule `name` that ranks a round with these `settings`. Raises as `rule_named` does.

    `revision`: that of a stored round; None for a new one.
    """
    rule = rule_named(name)
    is_current = settings.period > 0 and (revision is None or revision >= rule.revision)
    base = None if is_current else frozen_base(name)
    return FROZEN[base](name, settings, revision) if base else rule


def frozen_base(name: str) -> str | None:
    """Return the name in `FROZEN` of the rule `name`, or of the rule that this plugin is derived from; else None."""
    rule = rule_named(name)
    return next((each for each in FROZEN.names if isinstance(rule, type(RULES[each]))), None)


def ranking_name(settings: Ranking, revision: int) -> str:
    """Return the name of the rule that ranks a round with these `settings` and this `Evidence.revision`."""
    last, predecessor = PREDECESSORS.get(settings.rule, (-1, ""))
    return predecessor if revision <= last else str(settings.rule)


def describe_rule(settings: Ranking, assigned: Sequence[int]) -> dict[str, object]:
    """Return the ranking's `settings` as JSON values for rounds.jsonl and config.json, with the keys of old releases.

    `assigned`: the tokens of each admitted miner, from which some of those keys are computed.
    """
    keys = asdict(settings)
    if not settings.period:  # the lines of a released run stay as they are
        keys = {name: value for name, value in keys.items() if name not in ("period", "proof", "discount")}
    if not settings.no_log_discount:
        del keys["no_log_discount"]
    for name in FURTHER_KEYS.names:
        keys |= FURTHER_KEYS[name](settings, assigned)
    return keys
