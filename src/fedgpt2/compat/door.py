"""Register what only released programs and runs use. `import fedgpt2` calls this, so it must load no torch."""

from fedgpt2.compat.groups import FORMER_GROUPS
from fedgpt2.compat.moved import add_former_names_of, add_former_paths, add_former_paths_of
from fedgpt2.config.defaults import TABLES
from fedgpt2.config.training import PLANNED, PLANNED_ANSWERS, PLANNED_UPDATES
from fedgpt2.registry import on_import
from fedgpt2.settings import FORMER_FORMS
from fedgpt2.training.optim.streaming_laws import LAWS
from fedgpt2.types import ARCHITECTURES
from fedgpt2.validator.ranking import registry as ranking

__all__ = ["register"]

_COMPARE = "fedgpt2.validator.audit.logs.compare"
_SPARSE_CODECS = ("top512", "top128", "top64", "top32", *PLANNED_ANSWERS[1:], *PLANNED_UPDATES[1:])
_OPEN_CHECKS = "fedgpt2.validator.audit.exact.open_checks"
_FAMILIES = ("llama", "mistral", "ministral", "qwen2", "qwen3", "gemma", "gemma2", "gemma3_text", "phi3", "smollm3")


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
    TABLES.register_lazily("7", "fedgpt2.compat.defaults:SEVENTH")
    TABLES.register_lazily("8", "fedgpt2.compat.defaults:EIGHTH")
    LAWS.register_lazily("constant", "fedgpt2.compat.streaming_laws:CONSTANT")
    for name in _FAMILIES:
        ARCHITECTURES.register_lazily(name, "fedgpt2.compat.families.spec:RELEASED")
    ranking.RULES.register_lazily("contribution", "fedgpt2.compat.places.rule:PLACES")
    ranking.FROZEN.register_lazily("verified", "fedgpt2.compat.verified.forms:former_form")
    ranking.PREDECESSORS["off"] = (8, "contribution")  # it was that rule without measurements
    ranking.FURTHER_KEYS.register_lazily("contribution", "fedgpt2.compat.places.description:former_keys")
    # these modules are slow to import, so they are extended only if a program needs them
    on_import("fedgpt2.training.codec", _add_codecs)
    on_import("fedgpt2.training.algorithms", _add_algorithms)
    on_import("fedgpt2.validator.ranking.verified.evidence", _add_amounts)
    on_import(_COMPARE, lambda: add_former_names_of(_COMPARE))
    on_import("fedgpt2.validator.audit.meters", _add_audit)
    on_import("fedgpt2.validator.plan.gradient_orders", _add_codec_planner)
    on_import("fedgpt2.validator.plan.round_plan", _add_offers)
    on_import("fedgpt2.miner.feedback", _add_feedback)
    on_import("fedgpt2.data.formats.frozen", _add_layouts)
    on_import(_OPEN_CHECKS, lambda: add_former_names_of(_OPEN_CHECKS))


def _add_codecs() -> None:
    from fedgpt2.training.codec import CODECS

    add_former_paths_of("fedgpt2.training.codec")
    for name in _SPARSE_CODECS:
        CODECS.register_lazily(name, f"fedgpt2.compat.codecs:BY_NAME.{name}")


def _add_algorithms() -> None:
    from fedgpt2.training.algorithms import ALGORITHMS

    add_former_paths_of("fedgpt2.training.algorithms")
    add_former_names_of("fedgpt2.training.algorithms.one_gradient")
    ALGORITHMS.register_lazily("computing_ahead", "fedgpt2.compat.algorithms.computing_ahead:COMPUTING_AHEAD")
    ALGORITHMS.register_lazily("local_steps", "fedgpt2.compat.algorithms.local_steps:LOCAL_TRAINING")


def _add_amounts() -> None:
    from fedgpt2.validator.ranking.verified.evidence import AMOUNTS

    AMOUNTS.register_lazily("drift", "fedgpt2.compat.verified.amounts:BY_DRIFT")


def _add_audit() -> None:
    from fedgpt2.validator.audit.meters import FORMER_KINDS

    FORMER_KINDS.register_lazily("drift", "fedgpt2.compat.verified.audit:DriftAudit")


def _add_codec_planner() -> None:
    from fedgpt2.validator.plan.gradient_orders import CODEC_PLANNERS

    CODEC_PLANNERS.register_lazily(PLANNED, "fedgpt2.compat.planner.orders:plan_with_codecs")


def _add_offers() -> None:
    from fedgpt2.validator.plan.round_plan import OFFERS

    OFFERS.register_lazily(PLANNED, "fedgpt2.compat.planner.offers:offer_of")


def _add_feedback() -> None:
    from fedgpt2.miner.feedback import FEEDBACK_STATES

    FEEDBACK_STATES.register_lazily("local", "fedgpt2.compat.algorithms.local_state:LocalState")


def _add_layouts() -> None:
    from fedgpt2.data.formats.frozen import FROZEN_LAYOUTS

    add_former_paths_of("fedgpt2.data.formats")
    FROZEN_LAYOUTS.register_lazily("3", "fedgpt2.compat.layouts:")
