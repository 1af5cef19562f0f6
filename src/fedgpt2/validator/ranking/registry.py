"""The ranking rules by name. To add one, derive it from `RankingRule` and register it here, or name it as a plugin."""

from typing import Any

import msgspec

from fedgpt2.registry import Registry
from fedgpt2.validator.ranking.rule import RankingRule

FLAG = "--ranking.rule"


def _adapt(_name: str, loaded: object) -> RankingRule[Any]:
    """Return the ranking rule that a plugin has `loaded`, a class or an instance. Raises TypeError if it is none.

    It also tests that the rule's accounts can be stored as JSON, which a run first does after many rounds.
    """
    rule = loaded() if isinstance(loaded, type) and issubclass(loaded, RankingRule) else loaded
    if not isinstance(rule, RankingRule):
        raise TypeError("expected a subclass of fedgpt2.validator.ranking.rule.RankingRule, or an instance of one")
    msgspec.json.decode(msgspec.json.encode(rule.account()), type=rule.account)
    return rule


RULES: Registry[RankingRule[Any]] = Registry("rule", _adapt)
RULES.register_lazily("verified", "fedgpt2.validator.ranking.verified.rule:VERIFIED")
RULES.register_lazily("off", "fedgpt2.validator.ranking.off:OFF")


def rule_named(name: str) -> RankingRule[Any]:
    """Return a rule; a plugin is imported. Raises UsageError if there is none of this name."""
    return RULES.get(name, FLAG)


def is_plugin(name: str) -> bool:
    """Whether the name of a rule is that of a user's code, which `rule_named` would import."""
    return ":" in name
