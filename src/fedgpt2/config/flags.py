"""Describe the settings of a dataclass as flags: their names, types and ranges.

A setting is a dataclass field made with `config.setting`. A field that is itself a dataclass is a group:
`ValidatorConfig.round.deadline` is `--round.deadline`, `FEDGPT2_ROUND__DEADLINE`, and `deadline` under
`[round]` in a TOML file.
"""

import dataclasses
import difflib
import math
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from decimal import Decimal
from functools import cache
from typing import TYPE_CHECKING, Any, TypeVar

from fedgpt2.errors import UsageError
from fedgpt2.setting_fields import Auto, plain

if TYPE_CHECKING:
    from _typeshed import DataclassInstance


ENV_PREFIX = "FEDGPT2"

KINDS: Mapping[type, str] = {int: "a whole number", float: "a number", bool: "true or false", str: "text"}

_UNDOTTED = {"axons.addresses": "axons"}  # settings whose flag has no dot: key -> flag
_OTHER_TRAINERS = {  # their names for our settings
    **dict.fromkeys(("lr", "learning_rate"), "optimizer.lr"),
    **dict.fromkeys(("batch_size", "train_batch_size", "per_device_train_batch_size"), "optimizer.batch"),
    **dict.fromkeys(("num_epochs", "num_train_epochs"), "epochs"),
    **dict.fromkeys(("max_length", "max_seq_length", "block_size"), "data.seq_len"),
    **dict.fromkeys(("model", "base_model", "model_name", "model_name_or_path"), "model.init"),
    **dict.fromkeys(("dataset", "dataset_name", "train_file"), "data.source"),
    **dict.fromkeys(("output_dir", "out_dir"), "run.dir"),
    "validation_file": "data.held_out",
    "max_steps": "rounds",
    "lora_r": "lora.rank",
    "load_in_4bit": "lora.bits",
}
_SWITCH = {"true": True, "false": False}
_SUFFIXES = {"k": 10**3, "m": 10**6, "b": 10**9, "g": 10**9, "t": 10**12}

S = TypeVar("S", bound="DataclassInstance")


@dataclass(frozen=True)
class Flag:
    """One setting on the command line."""

    key: str  # "round.deadline"
    kind: type  # str, int, float or bool
    many: bool  # whether the value is a tuple of strings
    default: Any
    help: str
    common: bool = False  # whether --help shows it; --help-all shows all
    note: str = ""  # more text for docs/settings.md
    least: float | None = None
    most: float | None = None
    suffixes: bool = False  # whether a whole number may be written as 500k, 10M or 2.5B
    numeric: bool = False  # whether a text may be given as a number, in Python or TOML
    paths: bool = False  # whether the items of a list may contain spaces and commas

    @property
    def name(self) -> str:
        """The flag as written on the command line."""
        return f"--{_UNDOTTED.get(self.key, self.key)}"

    @property
    def keys(self) -> set[str]:
        """The names that a TOML file may use: the key, and the flag without the dashes."""
        return {self.key, self.name[2:]}

    @property
    def group(self) -> str:
        """Name of the settings group; empty if there is none."""
        return self.key.rpartition(".")[0]

    @property
    def arguments(self) -> list[str]:
        """The words that set its `default` on a command line: `--name=value`, for a list once for each item."""
        values = self.default if self.many else [self.default]
        return [f"{self.name}={value}" for value in values]

    @property
    def shown_default(self) -> str:
        """The default as help and documentation print it."""
        if isinstance(self.default, Auto):
            return "auto"
        text = " ".join(self.default) if self.many else str(self.default)
        return text.lower() if self.kind is bool else text or "none"

    @property
    def metavar(self) -> str:
        """The placeholder for the value in help and documentation; empty for a switch that is off by default."""
        if self.kind is bool:
            return "true|false" if self.default else ""
        return {str: "TEXT", int: "N", float: "X"}[self.kind] + (" ..." if self.many else "")

    def read(self, text: str, source: str) -> Any:  # noqa: ANN401  (a value of the field's own type)
        """Convert `text` to the type of the setting; a list is separated by spaces.

        Raises UsageError for a value of another type, out of range or not finite; the message starts with `source`.
        """
        if self.many:
            return self.read_list(text.split())
        if isinstance(self.default, Auto) and text == "auto":
            return self.default
        try:
            value = _SWITCH[text.lower()] if self.kind is bool else self.kind(self._expanded(text))
        except (KeyError, ValueError):
            like = ", such as 500000, 10M or 2.5B" if self.suffixes else ""
            raise UsageError(f"{source} {text}: not {KINDS[self.kind]}{like}") from None
        if self.kind is float and not math.isfinite(value):
            raise UsageError(f"{source} {value}: not a finite number")
        if self.least is not None and value < self.least:
            raise UsageError(f"{source} {value}: at least {self.least:g}")
        if self.most is not None and value > self.most:
            raise UsageError(f"{source} {value}: at most {self.most:g}")
        return value

    def read_list(self, items: Sequence[str]) -> tuple[str, ...]:
        """Return the value of a list. Unless its items are `paths`, each may be several, as in "8091,8092"."""
        if self.paths:
            return tuple(items)
        return tuple(" ".join(items).replace(",", " ").split())

    def _expanded(self, text: str) -> str:
        """Return `text` with all its digits if it is a number with a suffix, and this setting allows that."""
        found = re.fullmatch(r"([0-9]{1,15}(?:\.[0-9]{1,12})?)([kmbgt])", text.lower()) if self.suffixes else None
        return f"{(Decimal(found[1]) * _SUFFIXES[found[2]]).normalize():f}" if found else text


def suggestion(name: str, names: Iterable[str]) -> str:
    """Return the hint `; did you mean NAME?` with the most similar of the names; empty if none is similar."""
    ordered = list(names)  # a group's first setting is its main one
    word = name.lstrip("-").replace("-", "_")
    meant = _OTHER_TRAINERS.get(word, word)
    near = [full for full in ordered if full.lstrip("-") == meant]
    near = near or [full for full in ordered if full.startswith(name)]
    near = near or [full for full in ordered if full.endswith(f".{meant}")]
    near = near or difflib.get_close_matches(name, ordered, 1, 0.75)
    return f"; did you mean {near[0]}?" if near else ""


def variable(key: str) -> str:
    """Return the name of a setting's environment variable: FEDGPT2_ROUND__DEADLINE for `round.deadline`."""
    return f"{ENV_PREFIX}_{key.replace('.', '__').replace('-', '_').upper()}"


def flags_of(settings: "DataclassInstance", prefix: str = "") -> tuple[Flag, ...]:
    """Return the flags of `settings` and its groups, in field order; their defaults are the values in `settings`."""
    found: list[Flag] = []
    for field in dataclasses.fields(settings):
        key, value = _key(field, prefix), getattr(settings, field.name)
        many, is_group = isinstance(value, tuple), dataclasses.is_dataclass(value)
        if is_group:
            found += flags_of(value, f"{key}.")
        elif field.metadata:  # other fields are set by the program
            meta = {name: value for name, value in field.metadata.items() if name != "flag"}
            found.append(Flag(key, str if many else type(plain(value)), many, value, **meta))
    return tuple(found)


def changed_flags(settings: "DataclassInstance") -> list[str]:
    """Return `--name=value` for each setting that differs from the default of its class, or for each of its items."""
    usual = set(flags_of(type(settings)()))
    return [word for flag in flags_of(settings) if flag not in usual for word in flag.arguments]


def values_of(settings: "DataclassInstance", prefix: str = "") -> dict[str, Any]:
    """Return key -> value for each setting of `settings` and its groups."""
    values: dict[str, Any] = {}
    for field in dataclasses.fields(settings):
        value = getattr(settings, field.name)
        if dataclasses.is_dataclass(type(value)):
            values |= values_of(value, f"{_key(field, prefix)}.")
        elif field.metadata:
            values[_key(field, prefix)] = value
    return values


def replace_values(settings: S, values: Mapping[str, Any], prefix: str = "") -> S:
    """Return `settings` with new values; `values`: key of the flag -> value."""
    names = {key.removeprefix(prefix).partition(".")[0] for key in values if key.startswith(prefix)}
    if not names:
        return settings
    changes = {}
    for field in _named_fields(type(settings), frozenset(names)):
        key = _key(field, prefix)
        value = getattr(settings, field.name)
        is_group = dataclasses.is_dataclass(value)
        changes[field.name] = replace_values(value, values, f"{key}.") if is_group else values.get(key, value)
    return dataclasses.replace(settings, **changes)


@cache
def _named_fields(kind: "type[DataclassInstance]", names: frozenset[str]) -> tuple[dataclasses.Field[Any], ...]:
    """Return the fields whose keys begin with one of `names`. Resolving a run's defaults asks hundreds of times."""
    return tuple(field for field in dataclasses.fields(kind) if _key(field, "").partition(".")[0] in names)


@cache
def _key(field: dataclasses.Field[Any], prefix: str) -> str:
    """Return the key of a field: `prefix`, then `flag` from its metadata if set, else its name."""
    return prefix + str(field.metadata.get("flag", field.name))
