"""How settings are declared: fields of frozen dataclasses, whose metadata holds the text of `--help`."""

from dataclasses import dataclass, field, fields, is_dataclass, replace
from functools import cache
from pathlib import Path
from typing import Any, TypeVar

from fedgpt2.errors import UsageError

LARGEST_SEED = 2**53 - 1  # the largest integer that every JSON reader keeps exactly

T = TypeVar("T")
S = TypeVar("S", bound="Settings")


class Auto:
    """Marks a default that a run may replace by one that suits its model (`config.defaults`).

    It is otherwise a number or text like any other. A value that the user gives has no mark, even if it is equal.
    A marked value is only a placeholder until the run has resolved its settings. The sequence length, `epochs` and the
    batches of a small data set are resolved later still, because they depend on the data.
    """

    def __deepcopy__(self, _memo: object) -> object:
        return plain(self)  # so that `dataclasses.asdict` gives values that every encoder knows


class _AutoInt(Auto, int):
    pass


class _AutoFloat(Auto, float):
    pass


class _AutoStr(Auto, str):
    pass


_MARKED: dict[type, type] = {int: _AutoInt, float: _AutoFloat, str: _AutoStr}


def auto(value: int | float | str) -> Any:  # noqa: ANN401  (the type of `value`)
    """Return `value`, marked as `Auto`."""
    return _MARKED[type(value)](value)


def plain(value: T) -> T:
    """Return a value, or settings with all their values, without the mark `Auto`."""
    if is_dataclass(value) and not isinstance(value, type):
        return replace(value, **{each.name: plain(getattr(value, each.name)) for each in fields(value)})
    unmarked: T = type(value).__bases__[-1](value) if isinstance(value, Auto) else value
    return unmarked


def setting(default: Any, text: str, *, common: bool = False, note: str = "", **more: float | str) -> Any:  # noqa: ANN401
    """Return a dataclass field for a setting. `text` is its help text: one phrase of at most 90 characters.

    `--help` shows the `common` settings, `--help-all` all of them; `note` appears in docs/settings.md only. The command
    line checks the bounds (`least`, `most`); `flag` is the name of the flag, if it differs from the field's; with
    `suffixes`, a whole number may be written as 2.5B; with `paths`, the items of a list are never split;
    with `numeric`, a text may be given as a number.
    """
    return field(default=default, metadata={"help": text, "common": common, "note": note, **more})


def part_of(settings: S, kind: type[S]) -> S:
    """Return the settings of the class `kind` within `settings`, whose class is derived from it."""
    return kind(**{each.name: getattr(settings, each.name) for each in fields(kind)})


def path_of(flag: str, text: str) -> Path:
    """Return the path `text`, the value of the setting `flag`, with `~` expanded.

    Raises UsageError for an unknown home directory and for an empty path. Python would take an empty path for the
    current folder, but it usually comes from an unset shell variable.
    """
    if not text:
        raise UsageError(f"{flag} is empty: name a path, or leave it out")
    try:
        return Path(text).expanduser()
    except RuntimeError as error:
        raise UsageError(f"{flag} {text}: no such home directory") from error


@dataclass(frozen=True)
class Settings:
    """Base of all groups of settings. Raises UsageError if a value does not have the type of its default."""

    def __deepcopy__(self, _memo: object) -> "Settings":
        return self  # immutable; a copy would lose the marks of its defaults

    def __post_init__(self) -> None:
        group: type = type(self)
        for name, kind, default in _declared(group):
            value = getattr(self, name)
            if not isinstance(value, (int, float) if kind is float else kind):
                wanted = f"not of type {kind.__name__}, such as {default!r}"
                raise UsageError(f"{group.__name__}({name}={value!r}): {wanted}")


@cache
def _declared(group: type) -> tuple[tuple[str, type, object], ...]:
    """Return name, type and default of each setting. Resolving the defaults of a run builds hundreds of groups."""
    return tuple(
        (each.name, type(plain(each.default) if isinstance(each.default, Auto) else each.default), each.default)
        for each in fields(group)
    )
