"""Make the settings of a program, in one way for commands and for Python. It imports neither torch nor bittensor.

A value comes from the first of these that gives it: flag or keyword, environment, TOML file, the run that is resumed,
default. The profile and the defaults that depend on the model are applied when the run starts
(`config.defaults.resolve`).
"""

import os
import sys
from collections.abc import Iterable, Mapping
from functools import cache
from typing import TYPE_CHECKING, Any, TypeVar, cast

from fedgpt2.config import MinerConfig, SimulationConfig, TrainConfig, ValidatorConfig, path_of
from fedgpt2.config.data import OFF, Data
from fedgpt2.config.direct_rounds import decide_direct, with_typed_checks
from fedgpt2.config.flags import flags_of, replace_values, values_of
from fedgpt2.config.site_restrictions import check_typed, implied_by_epsilon
from fedgpt2.config.sources import FILE_VARIABLE, from_environment, from_file, from_table
from fedgpt2.errors import UsageError
from fedgpt2.setting_fields import Auto, Settings
from fedgpt2.terminal import escaped

if TYPE_CHECKING:
    from _typeshed import DataclassInstance


S = TypeVar("S", bound="DataclassInstance")

_SHARING = (MinerConfig(), TrainConfig(), SimulationConfig())  # programs that may share a file; a validator, too


def warn(line: str) -> None:
    """Print a notice on stderr, where it does not mix with results."""
    print(escaped(line), file=sys.stderr)


def configure(defaults: S, given: Mapping[str, Any], file: str | None = None, sharing: Iterable[Settings] = ()) -> S:
    """Return `defaults`, updated by the TOML file, the environment and `given` (`Flag.key` -> value), in this order.

    `sharing`: further programs whose settings the file may have. Raises UsageError.
    """
    flags = flags_of(defaults)
    file = os.environ.get(FILE_VARIABLE) if file is None else file
    others = (key for program in (*_SHARING, *sharing) for key in _keys_of(program))
    in_file = {} if file is None else from_file(file, flags, set(others))
    typed = {**in_file, **from_environment(flags), **given}
    return _with_direct(_with_kept(defaults, typed), typed)


def _with_direct(settings: S, typed: Mapping[str, Any]) -> S:
    """Decide `--direct`, the sites and the budget for checks. Only here can a typed setting be told from a kept one."""
    data = getattr(settings, "data", None)
    if isinstance(data, Data) and (not data.sites or "data.sites" in typed):
        settings = replace_values(settings, implied_by_epsilon(typed))
    if isinstance(settings, ValidatorConfig):
        check_typed(settings, typed)
        settings = cast("S", with_typed_checks(settings, typed))
    if not isinstance(settings, TrainConfig):
        return settings
    path = path_of("--run.dir", settings.run.dir)
    was_checked = False
    if os.path.isfile(path / "config.json"):
        from fedgpt2.run.migration.releases import run_info
        from fedgpt2.run.settings import has_checkpoint

        found = run_info(path)
        was_checked = found is not None and has_checkpoint(path) and not found.direct
    return cast("S", decide_direct(_with_typed_end(settings, typed), typed, was_checked=was_checked))


def _with_typed_end(config: TrainConfig, typed: Mapping[str, Any]) -> TrainConfig:
    """Let a typed `--run.patience` cut a typed length short; and without one, let no loss on training data decide."""
    if "run.patience" in typed:
        return replace_values(config, {"run.full_length": typed.get("run.full_length", False)})
    trains_on_all = config.data.held_out == OFF and not config.data.sites  # other sites still validate
    return replace_values(config, {"run.patience": 0}) if trains_on_all else config


@cache
def _keys_of(program: Settings) -> frozenset[str]:
    return frozenset(key for flag in flags_of(program) for key in flag.keys)


def _with_kept(defaults: S, given: Mapping[str, Any]) -> S:
    """Return `defaults`, updated by the training settings of the run that is resumed, if any, and then by `given`."""
    settings = replace_values(defaults, given)
    if not isinstance(settings, ValidatorConfig | SimulationConfig) or not settings.run.dir:
        return settings
    path = path_of("--run.dir", settings.run.dir)
    if not os.path.isfile(path / "config.json"):
        return settings
    from fedgpt2.run.migration.releases import run_info
    from fedgpt2.run.settings import kept_settings

    found = run_info(path)
    return replace_values(settings, kept_settings(path, found, given)) if found else settings


def from_python(defaults: S, config: "S | str | os.PathLike[str] | None", keywords: Mapping[str, object]) -> S:
    """Return the settings of a call such as `train(config, rounds=5, model={"preset": "nano"})`.

    `config`: a TOML file; or complete settings, which only the keywords change. Raises UsageError.
    `data.source`, `data.held_out` and `data.own` may be records in memory, which pass through the run directory.
    """

    from fedgpt2.api.in_memory_data import (  # Windows cannot import it, and gets a refusal first
        is_in_memory,
        store_records,
    )

    keywords = dict(keywords)
    data = keywords.get("data")
    if isinstance(data, Mapping) and "train" not in data:
        del keywords["data"]
        keywords |= {f"data.{name}": value for name, value in data.items()}
    elif is_in_memory(data):
        keywords["data.source"] = keywords.pop("data")
    in_memory = [key for key in ("data.source", "data.held_out", "data.own") if is_in_memory(keywords.get(key))]
    tables = {key: keywords.pop(key) for key in in_memory}
    if tables:
        from fedgpt2.data.records.matching import IN_MEMORY  # imported here, since that loads numpy and all readers

        values = values_of(_from_keywords(defaults, config, keywords))
        home = path_of("--run.dir", values.get("run.dir") or values["data.cache"]).absolute()
        keywords |= {key: store_records(table, home / IN_MEMORY) for key, table in tables.items()}
    return _from_keywords(defaults, config, keywords)


def _from_keywords(defaults: S, config: "S | str | os.PathLike[str] | None", keywords: Mapping[str, object]) -> S:
    given = from_table(keywords, flags_of(defaults))
    if config is None or isinstance(config, str | os.PathLike):
        return configure(defaults, given, None if config is None else os.fspath(config))
    if not isinstance(config, type(defaults)):
        raise UsageError(f"config is a {type(config).__name__}: pass a {type(defaults).__name__} or a TOML file")
    checked = replace_values(config, from_table(values_of(config), flags_of(config)))
    own = {key: value for key, value in values_of(checked).items() if not isinstance(value, Auto)}
    usual = values_of(type(config)())
    changed = {key: value for key, value in own.items() if isinstance(usual[key], Auto) or value != usual[key]}
    return _with_direct(_with_kept(checked, own | given), changed | given)
