"""The meters by name, and how a round calls one. Blocking.

A ranking rule names its meter in `RankingRule.meter`; `measuring` has the interface, and `default_meter` the default.
"""

from fedgpt2.errors import SetupError
from fedgpt2.protocol.round_record import Evidence
from fedgpt2.registry import Registry, plugin_errors
from fedgpt2.validator.audit.default_meter import AuditMeter
from fedgpt2.validator.audit.measuring import MeasuredRound, Meter
from fedgpt2.validator.ranking.registry import FLAG, RULES, rule_named


def _adapt(_name: str, loaded: object) -> type[Meter]:
    if isinstance(loaded, type) and issubclass(loaded, Meter):
        return loaded
    raise TypeError("expected a subclass of fedgpt2.validator.audit.measuring.Meter")


METERS: Registry[type[Meter]] = Registry("meter", _adapt)
METERS.register("none", Meter)
METERS.register("audits", AuditMeter)


def meter_of(rule: str) -> type[Meter]:
    """Return the class that measures each round for the ranking `rule`. Raises UsageError if either is unknown."""
    return METERS.get(rule_named(rule).meter, f"{FLAG} {rule}: its meter")


def measure(meter: Meter, measured: MeasuredRound) -> Evidence:
    """Return the evidence of a round. Raises SetupError if the meter of a user's rule fails."""
    rule = meter.config.ranking.rule
    name = rule_named(rule).meter
    if rule in RULES.names or name in METERS.names:
        return meter.measure(measured)
    with plugin_errors(lambda what: SetupError(f"{FLAG} {rule}: its meter {name}: {what}")):
        return meter.measure(measured)
