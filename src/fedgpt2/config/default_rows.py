"""How a table of defaults is written and read. `config.defaults` has the table.

The rows are read from top to bottom. A row whose condition holds gives its values to the settings that have none yet,
so the first row that fits a setting decides it. Conditions and formulas see the values that the rows above have given.
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from operator import attrgetter
from typing import TypeVar

from fedgpt2.config.flags import replace_values
from fedgpt2.config.programs import SimulationConfig, ValidatorConfig
from fedgpt2.setting_fields import Auto

RunConfig = ValidatorConfig | SimulationConfig
Value = int | float | str
Formula = Callable[[RunConfig], Value]  # a value that follows from other settings

C = TypeVar("C", bound=RunConfig)

_OPEN_AT_ZERO = ("optimizer.lr", "optimizer.batch")  # a typed 0 leaves these to the run, too


@dataclass(frozen=True)
class Condition:
    """A test of the settings. `a & b` holds if both do."""

    holds: Callable[[RunConfig], bool]

    def __and__(self, other: "Condition") -> "Condition":
        return Condition(lambda config: self.holds(config) and other.holds(config))


@dataclass(frozen=True)
class Default:
    """One row: if `condition` holds, settings (by `Flag.key`) get `values`. `cause` is printed for the user."""

    values: Mapping[str, Value | Formula]
    condition: Condition
    cause: str


def is_open(config: RunConfig, key: str) -> bool:
    """Whether neither the user nor a row has given a value to the setting `key`."""
    if not hasattr(config, key.partition(".")[0]):  # a validator lacks some settings of a simulation
        return False
    value = attrgetter(key)(config)
    return isinstance(value, Auto) or (key in _OPEN_AT_ZERO and not value)


def fill(config: C, rows: Iterable[Default]) -> tuple[C, dict[str, Default]]:
    """Return `config` with the values of `rows`, and for each setting that got one the row that gave it."""
    decided: dict[str, Default] = {}
    for row in rows:
        keys = [key for key in row.values if key not in decided and is_open(config, key)]
        if keys and row.condition.holds(config):
            config = replace_values(config, {key: _value(row.values[key], config) for key in keys})
            decided |= dict.fromkeys(keys, row)
    return config, decided


def _value(entry: Value | Formula, config: RunConfig) -> Value:
    return entry(config) if callable(entry) else entry
