"""How settings are declared: fields of frozen dataclasses, whose metadata holds the text of `--help`."""

import inspect
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, fields, is_dataclass, replace
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol, TypeVar

from fedgpt2.errors import UsageError

__all__ = [
    "FORMER_FORMS",
    "LARGEST_SEED",
    "Auto",
    "FormerForm",
    "Settings",
    "auto",
    "part_of",
    "path_of",
    "plain",
    "setting",
]

LARGEST_SEED = 2**53 - 1  # the largest integer that every JSON reader keeps exactly

T = TypeVar("T")
S = TypeVar("S", bound="Settings")


class Auto:
    """Marks a default that a run may replace by one that suits its model (`config.defaults`).

    It is otherwise a number or text like any other. A value that the user gives has no mark, even if it is equal.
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
    `suffixes`, a whole number may be written as 2.5B; with `paths`, the items of a list are never split.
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


class FormerForm(Protocol):
    """The arguments and attributes that a group of settings had in a released version."""

    def build(self, make: Callable[..., S], args: Sequence[object], given: Mapping[str, object]) -> S:
        """Return the group for arguments of either form. `make` takes today's."""

    def attribute(self, group: "Settings", name: str) -> object:
        """Return the value of a former attribute. Raises AttributeError for any other name."""


FORMER_FORMS: dict[type, FormerForm] = {}  # by the class of the group


class _Group(type):
    """Lets a group of settings also take the arguments of its entry in `FORMER_FORMS`."""

    if not TYPE_CHECKING:  # so that type checkers accept only today's form

        def __call__(cls, *args: object, **given: object) -> object:
            if cls in FORMER_FORMS:
                return FORMER_FORMS[cls].build(super().__call__, args, given)
            return super().__call__(*args, **given)

        def __getattr__(cls, name: str) -> object:
            if cls not in FORMER_FORMS or name.startswith("_"):
                raise AttributeError(f"type object {cls.__name__!r} has no attribute {name!r}")
            return FORMER_FORMS[cls].attribute(cls(), name)

        @property
        def __signature__(cls) -> inspect.Signature:
            return inspect.signature(cls.__init__.__get__(cls))  # `help` would show that of `__call__`


@dataclass(frozen=True)
class Settings(metaclass=_Group):
    """Base of all groups of settings. Raises UsageError if a value does not have the type of its default."""

    def __deepcopy__(self, _memo: object) -> "Settings":
        return self  # immutable; a copy would lose the marks of its defaults

    if not TYPE_CHECKING:

        def __getattr__(self, name: str) -> object:
            for kind in FORMER_FORMS.keys() & type(self).__mro__:
                return FORMER_FORMS[kind].attribute(self, name)
            return object.__getattribute__(self, name)  # raises Python's own error

    def __post_init__(self) -> None:
        for name, kind, default in _declared(type(self)):
            value = getattr(self, name)
            if not isinstance(value, (int, float) if kind is float else kind):
                wanted = f"not of type {kind.__name__}, such as {default!r}"
                raise UsageError(f"{type(self).__name__}({name}={value!r}): {wanted}")


@cache
def _declared(group: type) -> tuple[tuple[str, type, object], ...]:
    """Return name, type and default of each setting. Resolving the defaults of a run builds hundreds of groups."""
    return tuple(
        (each.name, type(plain(each.default) if isinstance(each.default, Auto) else each.default), each.default)
        for each in fields(group)
    )
