"""Register what only released programs and runs use. `import fedgpt2` calls this, so it must load no torch."""

from fedgpt2.compat.groups import FORMER_GROUPS
from fedgpt2.compat.moved import add_former_paths
from fedgpt2.config.defaults import TABLES
from fedgpt2.settings import FORMER_FORMS
from fedgpt2.training.optim.streaming_laws import LAWS
from fedgpt2.validator.ranking import registry as ranking

__all__ = ["register"]


def register() -> None:
    """Add the released entries to today's registries."""
    add_former_paths()
    FORMER_FORMS.update(FORMER_GROUPS)
    TABLES.register_lazily("1", "fedgpt2.compat.defaults:FIRST")
    TABLES.register_lazily("2", "fedgpt2.compat.defaults:SECOND")
    TABLES.register_lazily("3", "fedgpt2.compat.defaults:THIRD")
    TABLES.register_lazily("4", "fedgpt2.compat.defaults:FOURTH")
    TABLES.register_lazily("5", "fedgpt2.compat.defaults:FIFTH")
    TABLES.register_lazily("6", "fedgpt2.compat.defaults:SIXTH")
    LAWS.register_lazily("constant", "fedgpt2.compat.streaming_laws:CONSTANT")
    ranking.RULES.register_lazily("contribution", "fedgpt2.compat.places.rule:PLACES")
    ranking.PREDECESSORS["off"] = (8, "contribution")  # it was that rule without measurements
    ranking.FURTHER_KEYS.register_lazily("contribution", "fedgpt2.compat.places.description:former_keys")
