"""Make the settings of a program, in one way for commands and for Python. It imports neither torch nor bittensor.

A value comes from the first of these that gives it: flag or keyword, environment, TOML file, the run that is resumed,
default. The profile and the defaults that depend on the model are applied when the run starts
(`config.defaults.resolve`).
"""

import json
import math
import os
import sys
import tempfile
from collections.abc import Iterable, Mapping
from datetime import date
from decimal import Decimal
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar, cast

from blake3 import blake3

from fedgpt2.config import MinerConfig, SimulationConfig, TrainConfig, ValidatorConfig, path_of
from fedgpt2.config.changes import decide_direct, with_typed_checks
from fedgpt2.config.data import OFF
from fedgpt2.config.flags import flags_of, replace_values, values_of
from fedgpt2.config.sites import check_typed
from fedgpt2.config.sources import FILE_VARIABLE, from_environment, from_file, from_table
from fedgpt2.errors import UsageError
from fedgpt2.settings import Auto, Settings
from fedgpt2.system.storage.files import disk_errors, make_private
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
    """Decide `--direct` and the budget for checks. Only here can a typed setting be told from one that a run keeps."""
    if isinstance(settings, ValidatorConfig):
        check_typed(settings, typed)
        settings = cast("S", with_typed_checks(settings, typed))
    if not isinstance(settings, TrainConfig):
        return settings
    path = path_of("--run.dir", settings.run.dir)
    was_checked = False
    if os.path.isfile(path / "config.json"):
        from fedgpt2.validator.run.migration.steps import run_info
        from fedgpt2.validator.run.settings import has_checkpoint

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
    from fedgpt2.validator.run.migration.steps import run_info
    from fedgpt2.validator.run.settings import kept_settings

    found = run_info(path)
    return replace_values(settings, kept_settings(path, found, given)) if found else settings


def from_python(defaults: S, config: "S | str | os.PathLike[str] | None", keywords: Mapping[str, object]) -> S:
    """Return the settings of a call such as `train(config, rounds=5, model={"preset": "nano"})`.

    `config`: a TOML file; or complete settings, which only the keywords change. Raises UsageError.
    `data.source`, `data.division` and `data.own` may be records in memory, which are stored in the run directory.
    """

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
        values = values_of(_from_keywords(defaults, config, keywords))
        home = path_of("--run.dir", values.get("run.dir") or values["data.cache"]).absolute()
        keywords |= {key: store_records(table, home / "records") for key, table in tables.items()}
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


# --- Take training data from memory: a `datasets.Dataset` or `DatasetDict`, a DataFrame, or a list of records.
# It is written as JSON Lines under the digest of its content. So miners and a resumed run read it like any other file.


def is_in_memory(data: object) -> bool:
    """Whether a value for `data.source` holds records, and does not name them."""
    has_rows = isinstance(data, Iterable) or hasattr(data, "to_batches")
    return has_rows and not isinstance(data, str | bytes | os.PathLike)


def store_records(data: object, folder: Path) -> Path:
    """Write records into a new folder within `folder`, and return that. Blocking. Raises UsageError or SetupError."""
    with disk_errors(folder):
        make_private(folder.parent)  # it may be a run directory that has not begun
        make_private(folder)
        with tempfile.TemporaryDirectory(prefix=".", dir=folder) as temporary:
            draft = Path(temporary, "records")
            draft.mkdir()
            digest = blake3()
            for name, table in sorted(_splits(data).items()):
                digest.update(name.encode())
                with (draft / f"{name}.jsonl").open("wb") as file:
                    for row in _rows(table):
                        line = json.dumps(_plain(row)).encode() + b"\n"
                        digest.update(line)
                        file.write(line)
            out = folder / digest.hexdigest(8)
            if not out.exists():
                draft.rename(out)
    return out


def _splits(data: object) -> Mapping[str, object]:
    """Return the tables by the names of their splits. A mapping of lists without a split `train` has columns."""
    if not isinstance(data, Mapping):
        return {"train": data}
    if not all(map(is_in_memory, data.values())):
        raise UsageError("data.source is a single record: give a list of records, or the path of a file")
    if "train" in data or not all(isinstance(each, list) for each in data.values()):
        return {Path(str(name)).name: table for name, table in data.items()}
    if len({len(column) for column in data.values()}) != 1:
        raise UsageError("the columns of data.source differ in length")
    return {"train": (dict(zip(data, row, strict=True)) for row in zip(*data.values(), strict=True))}


def _rows(table: Any) -> Iterable[object]:  # noqa: ANN401  (none of these libraries need be installed)
    if hasattr(table, "itertuples"):  # pandas
        cells = table.astype(object).where(table.notna(), None)
        return (dict(zip(table.columns, row, strict=True)) for row in cells.itertuples(index=False, name=None))
    if hasattr(table, "to_dicts"):  # polars
        return map(dict, table.iter_rows(named=True))
    if hasattr(table, "to_batches"):  # pyarrow
        return (row for batch in table.to_batches() for row in batch.to_pylist())
    if isinstance(table, list | tuple) and table and all(map(_is_path, table)):
        raise UsageError("data.source is a list of files: name their folder, or a glob")
    rows: Iterable[object] = table.with_format(None) if hasattr(table, "with_format") else table
    return rows


def _is_path(value: object) -> bool:
    return isinstance(value, str | os.PathLike) and os.path.exists(value)


def _plain(value: Any) -> object:  # noqa: ANN401
    """Return a value as JSON has it. A date becomes a text, and an image or any other object a missing value."""
    value = value.tolist() if hasattr(value, "tolist") else value
    if isinstance(value, Mapping):
        return {str(key): _plain(each) for key, each in value.items()}
    if isinstance(value, list | tuple):
        return [_plain(each) for each in value]
    if isinstance(value, float):
        return value if math.isfinite(value) else None
    if isinstance(value, str | int):
        return value
    return str(value) if isinstance(value, date | Decimal) else None
