"""Tell the user which defaults the typed settings change, and why."""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Any

from fedgpt2.config.default_rows import Default, RunConfig, fill
from fedgpt2.config.defaults import TABLE
from fedgpt2.config.flags import Flag, flags_of, replace_values, values_of
from fedgpt2.config.programs import ValidatorConfig
from fedgpt2.config.site_restrictions import fixed_by_sites
from fedgpt2.errors import UsageError
from fedgpt2.setting_fields import Auto

_SIZE = "model.preset"  # each size has defaults of its own; changes are counted from those


@dataclass(frozen=True)
class Change:
    """A setting that is left to the run, and has another value because of one that the user has typed."""

    key: str
    value: Any
    cause: str
    typed: str  # that setting, as on the command line


def changed_defaults(config: RunConfig) -> list[Change]:
    """Return the defaults that the typed settings of `config` change. `config.model` must name the model's size.

    The typed settings are added one by one, in the order of `--help-all`. The last one that changes a value, or the
    cause of a changed value, is named.
    """
    usual = replace_values(type(config)(), {_SIZE: config.model.preset})
    if isinstance(config, ValidatorConfig) and config.data.sites:  # `with_sites` has set these, and not the user
        usual = replace_values(usual, fixed_by_sites(config))
    before, old_rows = _decided(usual)
    changed_by: dict[str, Flag] = {}
    for flag, partial in _one_by_one(usual, _typed(config, usual)):
        after, rows = _decided(partial)
        for key, row in rows.items():
            other_cause = key in changed_by and row is not old_rows[key]
            if after[key] != before[key] or other_cause:
                changed_by[key] = flag
        before, old_rows = after, rows
    keys = [key for key in old_rows if key in changed_by]
    return [Change(key, before[key], old_rows[key].cause, _as_typed(changed_by[key])) for key in keys]


def describe_changes(changes: Iterable[Change]) -> list[str]:
    """Return a line for each typed setting: the values that it has changed, with their causes."""
    grouped: dict[str, dict[str, list[str]]] = {}
    for change in changes:
        grouped.setdefault(change.typed, {}).setdefault(change.cause, []).append(f"--{change.key} {change.value}")
    lines = []
    for typed, by_cause in grouped.items():
        parts = [f"{' '.join(flags)} ({cause})" for cause, flags in by_cause.items()]
        lines.append(f"{typed} also sets {'; '.join(parts)}")
    return lines


def _decided(config: RunConfig) -> tuple[dict[str, Any], dict[str, Default]]:
    """Return the values of all settings, and the rows that gave those which are left to the run."""
    filled, rows = fill(config, TABLE)
    return values_of(filled), rows


def _typed(config: RunConfig, usual: RunConfig) -> list[Flag]:
    """Return the settings that the user has given, with their values; one that equals a plain default is left out."""
    defaults = values_of(usual)
    given = [flag for flag in flags_of(config) if not isinstance(flag.default, Auto)]
    return [flag for flag in given if isinstance(defaults[flag.key], Auto) or flag.default != defaults[flag.key]]


def _one_by_one(config: RunConfig, typed: Iterable[Flag]) -> Iterator[tuple[Flag, RunConfig]]:
    """Yield each typed setting, and `config` with it and all before it."""
    waiting: list[Flag] = []
    for flag in typed:
        waiting.append(flag)
        try:
            config = replace_values(config, {each.key: each.default for each in waiting})
        except UsageError:  # valid only together with a later setting, as `--chain.netuid` with `--chain.network`
            continue
        yield waiting[0], config
        waiting = []


def _as_typed(flag: Flag) -> str:
    return flag.name if flag.many else f"{flag.name} {flag.default}"
